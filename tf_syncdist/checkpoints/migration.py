"""Reads a checkpoint file of any format as the fields of the current one. No other I/O.

    format  lacks, besides what the later ones lack
    1       all but the epoch and the variables
    2       the owner, so the first call that names the directory resumes it
    3       the owner's fingerprint, and the saves of `ModelCheckpoint` during a `fit`
    4       the attributes of callbacks and the outside variables, except in a result
    5       the experiment, the logs of the epochs, and the fingerprint if no result is kept

A missing field gets its default, which means "unknown". The conversions depend on the content
instead of the number, because earlier releases have copied old checkpoints into newer files.
Hashes can be converted only with the running script; see `fingerprints/older_rules.py`.
"""

from collections.abc import Mapping
from typing import Any

import numpy as np

from tf_syncdist.checkpoints import state_tree
from tf_syncdist.checkpoints.run_fingerprint import UNKNOWN_FINGERPRINT

_FORMATS = [f"tf_syncdist backup {number}" for number in range(1, 7)]
CURRENT_FORMAT = _FORMATS[-1]


def read_fields(archive: Mapping[str, np.ndarray]) -> dict[str, Any]:
    """Returns the arguments of a `Checkpoint`; raises a `ValueError` for an unknown format."""
    document = state_tree.document_of(archive)
    if document.get("format") == _FORMATS[0]:
        variables = [
            (path, archive[f"variable_{index}"].view(dtype).reshape(shape))
            for index, (path, dtype, shape) in enumerate(document["variables"])
        ]
        return {"epoch": int(document["epoch"]), "variables": variables}
    fields = _converted(state_tree.read(archive) if "dict" in document else {})
    if (result := fields.get("result")) and "script" not in result["callbacks"]:
        _convert_result(result)
    return fields


def read_fields_without_arrays(archive: Mapping[str, np.ndarray]) -> dict[str, Any]:
    """Like `read_fields`, for the position and the owner. It does not import TensorFlow."""
    document = state_tree.document_of(archive)
    if document.get("format") == _FORMATS[0]:
        return {"epoch": int(document["epoch"])}
    return _converted(state_tree.read_without_arrays(archive) if "dict" in document else {})


def _converted(fields: dict[str, Any]) -> dict[str, Any]:
    if fields.pop("format", None) not in _FORMATS:
        raise ValueError("it has an unknown format")
    # These checksums served only for a warning, which the owner's fingerprint has replaced.
    fields.pop("data_sums", None)
    if "callbacks" in fields:
        fields["script"] = {"callbacks": fields.pop("callbacks")}
    if (owner := fields.get("owner")) and len(owner) > 3:
        fields["owner"] = (*owner[:3], _converted_fingerprint(owner[3]), *owner[4:])
    return fields


def _converted_fingerprint(stored: tuple | None) -> tuple:
    if stored is None:
        return UNKNOWN_FINGERPRINT
    # The first files of format 4 have ten fields, without `loaded`. All later ones were appended.
    return (*stored[:5], (), *stored[5:]) if len(stored) == 10 else stored


def _convert_result(result: dict[str, Any]) -> None:
    """Converts a result of format 3 or 4, whose callback attributes are plain trees."""
    # These import TensorFlow, without which the launcher cleans up backups.
    from tf_syncdist.checkpoints.state.changes import EDIT, FILL
    from tf_syncdist.checkpoints.state.encoding import Encoder

    callbacks = result["callbacks"]
    attributes: dict[tuple, tuple] = {}
    for key, values in callbacks.pop("attributes").items():
        changes = {name: (FILL, Encoder().encode(value)) for name, value in values.items()}
        attributes[key] = EDIT, (changes, [])
    callbacks["script"] = {
        "callbacks": callbacks.pop("states"),
        "attributes": attributes,
        "traced": result.pop("other_variables"),
    }
    result.setdefault("calls", [])
    result.setdefault("earlier_backups", [])
    result.setdefault("python_states", {})
    if "earlier_files" in result:
        # Format 3 has a file in place of a save, if a resumed `fit` has not saved again.
        for key, content in result.pop("earlier_files").items():
            callbacks["saves"].setdefault(key, (-1, None, {}, content))
        result["spares_files"] = True
