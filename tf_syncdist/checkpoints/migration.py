"""Reads a checkpoint file of any format as the fields of the current one. No other I/O.

    format  lacks, besides what the later ones lack
    1       all but the epoch and the variables
    2       the owner, so the first call that names the directory resumes it
    3       the owner's fingerprint, and the saves of `ModelCheckpoint` during a `fit`
    4       the attributes of callbacks and the outside variables, except in a result
    5       the experiment, the logs of the epochs, and the fingerprint if no result is kept
    6       the job's seed, and hashes that compare with today's; see `_converted_fingerprint`

A missing field gets its default, which means "unknown". The conversions depend on the content
instead of the number, because earlier releases have copied old checkpoints into newer files.
"""

from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from tf_syncdist.checkpoints import state_tree
from tf_syncdist.checkpoints.experiment import DATA, LEARNING_RATE, Data, Examples, Experiment
from tf_syncdist.checkpoints.run_fingerprint import RunFingerprint
from tf_syncdist.hashing import stable_hash

_FORMATS = [f"tf_syncdist backup {number}" for number in range(1, 8)]
CURRENT_FORMAT = _FORMATS[-1]
# The fields of a fingerprint up to format 6. Earlier files lack some of the last ones.
_OLD_FIELDS = (
    *("sources", "inputs", "values", "weights", "weight_seeds", "loaded", "earlier_calls"),
    *("follows_result", "follows_training", "is_in_loop", "unchecked", "rules", "run"),
    *("data_outline", "locations", "experiment"),
)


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
    if owner := fields.get("owner"):
        fields["owner"] = converted_owner(owner)
    return fields


def converted_owner(owner: Sequence) -> Sequence:
    """Returns the current fields of a `BackupOwner` from a checkpoint or a marker."""
    if len(owner) <= 3 or (owner[3] is not None and isinstance(owner[3][0], int)):
        return owner
    return (*owner[:3], _converted_fingerprint(owner[3]), *owner[4:])


def _converted_fingerprint(stored: Sequence | None) -> RunFingerprint:
    """Keeps the hashes whose formulas are unchanged: sources, weights, rates and examples."""
    if stored is None:
        return RunFingerprint()
    # The first files of format 4 have ten fields, without `loaded`. All later ones were appended.
    values = (*stored[:5], (), *stored[5:]) if len(stored) == 10 else stored
    old: dict[str, Any] = {"rules": 1} | dict(zip(_OLD_FIELDS, values, strict=False))
    kept: dict[str, Any] = {name: old[name] for name in RunFingerprint._fields if name in old}
    named = sorted(item for item in old["values"].items() if "seed of dataset" not in item[0])
    kept["token"] = stable_hash([sorted(old["inputs"].items()), named])
    kept["experiment"] = Experiment()
    if old.get("experiment"):
        settings, batching, _, replicas, examples, *_ = old["experiment"]
        kept["experiment"] = Experiment(
            tuning={LEARNING_RATE: settings[LEARNING_RATE]},
            batching={k: v for k, v in batching.items() if k.startswith("the argument")},
            data={DATA: Data(Examples(*examples))},
            replicas=replicas,
        )
    return RunFingerprint(**kept)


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
