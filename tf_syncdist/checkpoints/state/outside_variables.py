"""Reads and restores the variables that a step uses, but that Keras does not list for the model.

Examples are a plain `tf.Variable` that weights a loss, and a global target network. They must be
restored before any step is traced, so they are found by following the references of the model's
code. A variable that only the traced step reveals is identified by its name.
"""

import collections
import weakref
from collections.abc import Collection, Mapping, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.checkpoints.state import encoding
from tf_syncdist.checkpoints.state.lookup_tables import LookupTables
from tf_syncdist.propagation.variable_names import unnumbered
from tf_syncdist.tf_internals import variables
from tf_syncdist.tf_internals.known_code.references import references_of
from tf_syncdist.worker.worker import Worker

# Marks the variables of this package, which a step creates when it needs them.
_PRIVATE = "tf_syncdist"

# A name and a value, for each variable of that name and shape. An unchanged one has only its shape.
ByName = Sequence[tuple[str, np.ndarray | tuple[int, ...]]]


class ReferencedVariables:
    """The variables and mutable tables that the model's code refers to. Create it before training.

    Args:
        roots: The model and its step.
        known: The IDs of the model's own variables.

    Attributes:
        by_key: The variables, by a key that is the same in every start of an unchanged script.
    """

    def __init__(self, roots: Sequence[Any] = (), known: Collection[int] = ()) -> None:
        namesakes = collections.defaultdict(list)
        references = references_of(*roots)
        self._tables = LookupTables(references.tables)
        for variable in references.variables:
            if id(variable) not in known and _is_of_script(variable):
                namesakes[f"{unnumbered(_name_of(variable))} {_type_of(variable)}"].append(variable)
        # With the count in the key, an edit that adds a variable cannot mix up their values.
        self.by_key: dict[str, tf.Variable] = {
            f"{name} ({number} of {len(found)})": variable
            for name, found in namesakes.items()
            for number, variable in enumerate(found, start=1)
        }
        # `WorkerState` saves the others, which belong to each worker.
        common = set(map(id, variables.synchronized(self.by_key.values(), accumulators=True)))
        self._common = {key: v for key, v in self.by_key.items() if id(v) in common}
        self._hashes = {key: variables.fingerprint(v) for key, v in self._common.items()}
        self._scalars = {k: _read(v) for k, v in self._common.items() if not v.shape.rank}

    def read(self) -> dict[str, np.ndarray]:
        """Returns the values of the variables that training has changed, and the tables."""
        return self._tables.read() | {
            key: _read(variable)
            for key, variable in self._common.items()
            if variables.fingerprint(variable) != self._hashes.get(key)
        }

    def restore(self, values: Mapping[str, np.ndarray], own: Collection[int]) -> list[str]:
        """Assigns the result of `read`; returns the keys that this process has no variable for.

        Args:
            values: That result. Any other scalar returns to its value at the start of training.
            own: The IDs of the model's own variables, which an optimizer joins when it is built.
        """
        values = self._tables.restore(values)
        for key, variable in self._common.items():
            if id(variable) in own:
                continue
            if key in values:
                encoding.assign(variable, values[key])
                # A retry in this process may have started with the value that is restored.
                self._hashes.pop(key, None)
            elif key in self._scalars and not np.array_equal(_read(variable), self._scalars[key]):
                encoding.assign(variable, self._scalars[key])
        return [key for key in values if key not in self._common]


class TracedVariables:
    """The remaining variables that a synchronous job's steps change. Create it before the steps."""

    def __init__(self, worker: Worker) -> None:
        self._worker = worker
        alive = worker.registry.alive()
        self._existing = weakref.WeakValueDictionary({id(v): v for v in alive})
        scalars = (v for v in variables.synchronized(alive) if not v.shape.rank)
        self._scalars = {id(variable): _read(variable) for variable in scalars}

    def read(self, own: Collection[int], known: Collection[int]) -> tuple[ByName, list[str]]:
        """Returns their values, and the names of those that another start cannot find in time.

        Args:
            own: The IDs of the model's own variables.
            known: The IDs of those and of the referenced ones.
        """
        if not self._worker.has_rounds:
            return [], []
        used = variables.synchronized(self._worker.common_state.changed_in_fit.values())
        changed = {id(v): v for v in used if id(v) not in known and self._has_changed(v)}
        groups = {(variable.name, _type_of(variable)) for variable in changed.values()}
        values = [
            (v.name, _read(v) if id(v) in changed else tuple(v.shape.as_list()))
            for v in self._candidates(own)
            if (v.name, _type_of(v)) in groups
        ]
        return values, [_name_of(v) for v in changed.values() if id(v) not in self._existing]

    def _has_changed(self, variable: tf.Variable) -> bool:
        if not _is_of_script(variable) or variables.is_recurrent_state(variable):
            return False
        first = self._scalars.get(id(variable)) if id(variable) in self._existing else None
        return first is None or not np.array_equal(first, _read(variable))

    def restore(self, stored: ByName, own: Collection[int]) -> list[str]:
        """Assigns the values from `read`; returns the names that are missing or ambiguous here."""
        groups = collections.defaultdict(list)
        for name, value in stored:
            groups[name, value if isinstance(value, tuple) else value.shape].append(value)
        candidates, misfits = self._candidates(own) if groups else [], []
        for (name, shape), values in groups.items():
            found = [v for v in candidates if v.name == name and v.shape == shape]
            if len(found) != len(values):
                # The unchanged ones may belong to a model that this process has already freed.
                values = [value for value in values if not isinstance(value, tuple)]
            if len(found) != len(values):
                misfits.append(name.split(":")[0])
                continue
            for variable, value in zip(found, values, strict=True):
                if not isinstance(value, tuple):
                    variables.assign([variable], [value])
        return misfits

    def _candidates(self, own: Collection[int]) -> list[tf.Variable]:
        alive = variables.synchronized(self._worker.registry.alive())
        return [v for v in alive if id(v) not in own and not variables.is_recurrent_state(v)]


def _name_of(variable: tf.Variable) -> str:
    return str(variable.name).split(":")[0]


def _type_of(variable: tf.Variable) -> str:
    return f"{variable.dtype.name}{variable.shape.as_list() if variable.shape.rank else ''}"


def _is_of_script(variable: tf.Variable) -> bool:
    is_numeric = variable.dtype not in (tf.string, tf.variant, tf.resource)
    return is_numeric and variable.shape.is_fully_defined() and _PRIVATE not in variable.name


def _read(variable: tf.Variable) -> np.ndarray:
    return np.asarray(variables.read([variable])[0])
