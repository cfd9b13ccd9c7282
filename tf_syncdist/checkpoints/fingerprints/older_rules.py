"""Earlier versions of the hashing rules, used only to check the backups that they described."""

import re
import secrets
import types
from collections.abc import Mapping
from typing import Any

import tensorflow as tf

from tf_syncdist.checkpoints.fingerprints import pipeline_graphs
from tf_syncdist.checkpoints.fingerprints.python_values import ValueWalk

_IGNORED_TEXT = re.compile(r"/|[_-]\d+$|^(?=.*\d).{13}")


class _ThirdRulesWalk(ValueWalk):
    """Also hashes a pipeline's `prefetch` and `num_parallel_calls`."""

    skips_tuning = False

    def _of_code(self, code: types.CodeType, outer: Mapping[str, Any], own: Mapping) -> object:
        """An older Python has hashed other bytecode. Two walks reveal which hashes that affects."""
        super()._of_code(code, outer, own)
        return secrets.randbits(64)


class _SecondRulesWalk(_ThirdRulesWalk):
    """Also hashes the model as if it were data, with the seeds that Keras has drawn."""

    skipped_arguments = ()

    def _drawn(self, value: Any) -> set[str]:
        return set()


class _FirstRulesWalk(_SecondRulesWalk):
    """Ignores strings by form instead of by role, and hashes shuffled lists as they are."""

    def _of_text(self, text: str) -> str | None:
        return repr(text) if self._is_data or not _IGNORED_TEXT.search(text) else None

    def _of_dataset(self, dataset: tf.data.Dataset) -> int:
        return pipeline_graphs.digest(dataset, self.digest)

    def _output_arguments(self, value: Any) -> set[str]:
        return set()

    def _unread_text_fields(self) -> set[str]:
        return set()


WALKS_BY_VERSION: dict[int, type[ValueWalk]] = {
    1: _FirstRulesWalk,
    2: _SecondRulesWalk,
    3: _ThirdRulesWalk,
}
