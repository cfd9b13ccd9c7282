"""Converts fingerprints by earlier hashing rules; the part of `migration.py` that needs the call.

A hash cannot be inverted. So the call is hashed again by the stored rules, and each stored hash
that matches is replaced by the current one.
"""

import re
import secrets
import types
from collections.abc import Callable, Mapping
from typing import Any

import tensorflow as tf

from tf_syncdist.checkpoints.fingerprints import pipeline_graphs
from tf_syncdist.checkpoints.fingerprints.python_values import ValueWalk
from tf_syncdist.checkpoints.run_fingerprint import RunFingerprint

_IGNORED_TEXT = re.compile(r"/|[_-]\d+$|^(?=.*\d).{13}")
# Replaces a hash that includes the bytecode of an older Python.
_OF_BYTECODE = 0
# An input up to version 2.
_MODEL_AS_DATA = "the argument `self`"

_HashCall = Callable[[type[ValueWalk]], RunFingerprint]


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


_WALKS = {1: _FirstRulesWalk, 2: _SecondRulesWalk, 3: _ThirdRulesWalk}


def convert(
    stored: Mapping[int, RunFingerprint], call: RunFingerprint, hash_call: _HashCall
) -> dict[int, RunFingerprint]:
    """Converts each training's fingerprint to the current rules, as far as it matches `call`."""
    old = {rules: _by_rules(rules, hash_call) for rules in {one.rules for one in stored.values()}}
    return {training: _converted(one, old[one.rules], call) for training, one in stored.items()}


def _by_rules(rules: int, hash_call: _HashCall) -> RunFingerprint:
    first, second = hash_call(_WALKS[rules]), hash_call(_WALKS[rules])
    inputs = {k: v if v == second.inputs[k] else _OF_BYTECODE for k, v in first.inputs.items()}
    values = {k: v if v == second.values[k] else _OF_BYTECODE for k, v in first.values.items()}
    return first._replace(inputs=inputs, values=values)


def _converted(stored: RunFingerprint, old: RunFingerprint, new: RunFingerprint) -> RunFingerprint:
    """`old` and `new` describe the running call, by the stored rules and by the current ones."""
    # Unchanged sources show that the code is the same.
    accepted = () if old.changed_sources(stored) else (_OF_BYTECODE,)

    def replaced(hashes: Mapping, by_old_rules: Mapping, current: Mapping) -> dict[str, int]:
        return {
            name: current.get(name, one) if by_old_rules.get(name) in (one, *accepted) else one
            for name, one in hashes.items()
        }

    inputs = {name: one for name, one in stored.inputs.items() if name != _MODEL_AS_DATA}
    own_token = [new.token] if old.token in stored.earlier_calls else []
    return stored._replace(
        sources=replaced(stored.sources, old.sources, new.sources),
        inputs=replaced(inputs, old.inputs, new.inputs),
        values=replaced(stored.values, old.values, new.values),
        earlier_calls=[*stored.earlier_calls, *own_token],
    )
