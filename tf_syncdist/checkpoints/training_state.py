"""The one definition of the training state, for checkpoints, state transfers and `fit` results.

    part                                      defined by
    the model's and optimizers' variables     `Trainee.variables`
    other variables that the step uses        `state/outside_variables.py`
    Keras' callbacks, and `get_backup_state`  `callback_state.py`
    the attributes of other callbacks         `state/callback_attributes.py`
    the position in the input                 `InputOrder`

The first part is large, and the last is kept by the job, so each of the three carries those in its
own way. All three carry the rest as one `ScriptState`.
"""

from collections.abc import Mapping
from typing import Any, NamedTuple

import numpy as np
import tensorflow as tf

from tf_syncdist.checkpoints import callback_state
from tf_syncdist.checkpoints.state.callback_attributes import CallbackAttributes, CallbackKey
from tf_syncdist.checkpoints.state.changes import Change
from tf_syncdist.checkpoints.state.outside_variables import (
    ByName,
    ReferencedVariables,
    TracedVariables,
)
from tf_syncdist.checkpoints.trainee import Setting, Trainee
from tf_syncdist.tf_internals import variables
from tf_syncdist.transport.session.state_transfer import fingerprint

# A message lists at most this many values.
_MAX_NAMES = 8
_CALLBACK_REMEDY = (
    "If a callback needs such a value, pass the callback on all workers, and give it "
    "`get_backup_state` and `set_backup_state`"
)
_VARIABLE_REMEDY = "Create such a variable before `fit`, with `add_weight` in a layer of the model"
_HISTORY_REMEDY = (
    "A resumed dataset repeats its epoch hooks, so let those derive such a value from its "
    "own count of epochs, or read it only in `__getitem__`"
)

# The names in the warnings of this process, which may call `fit` many times with one callback.
_reported: set[str] = set()


class ScriptState(NamedTuple):
    """The values that training has changed in the script's callbacks and outside variables.

    Attributes:
        callbacks: The result of `callback_state.read_states`.
        attributes: For each other callback, what has changed in it.
        referenced: The values of `ReferencedVariables`; `None` if they are unknown.
        traced: The values of `TracedVariables`.
        lost_attributes: By callback, the names of the changed values that cannot be stored.
        lost_variables: The names of the variables that are not restored before the first step.
        lost_histories: The attributes of datasets whose earlier values a resume would need.
    """

    callbacks: Mapping[str, Any] = {}
    attributes: Mapping[CallbackKey, Change | None] = {}
    referenced: Mapping[str, np.ndarray] | None = None
    traced: ByName = ()
    lost_attributes: Mapping[CallbackKey, list[str]] = {}
    lost_variables: list[str] = []
    lost_histories: list[str] = []

    @property
    def gaps(self) -> Gaps:
        """What no process will be able to restore."""
        return Gaps(dict(self.lost_attributes), self.lost_variables, self.lost_histories)


class Gaps(NamedTuple):
    """The names of the values that are missing from a restored state."""

    attributes: dict[CallbackKey, list[str]]
    variables: list[str]
    histories: list[str]

    def __bool__(self) -> bool:
        return bool(self._names)

    @property
    def _names(self) -> list[str]:
        names = sorted({f"`{name}`" for names in self.attributes.values() for name in names})
        names += [f"the variable {name!r}" for name in sorted(set(self.variables))]
        return names + [f"the earlier values of `{name}`" for name in sorted(set(self.histories))]

    def record_if_new(self) -> bool:
        """Returns whether it has a value of which this process has not warned yet."""
        is_new = not _reported.issuperset(self._names)
        _reported.update(self._names)
        return is_new

    def describe(self) -> str:
        """Returns the names and the remedies, for a message."""
        names = self._names
        more = f" and {len(names) - _MAX_NAMES} more" if len(names) > _MAX_NAMES else ""
        remedies = [_CALLBACK_REMEDY] if self.attributes else []
        remedies += [_VARIABLE_REMEDY] if self.variables else []
        remedies += [_HISTORY_REMEDY] if self.histories else []
        return f"{', '.join(names[:_MAX_NAMES])}{more}. {'. '.join(remedies)}"


class TrainingState:
    """Reads and restores the `ScriptState` of one `fit` or custom loop.

    Attributes:
        trainee: What is trained.
        attributes: Tracks the attributes of the script's callbacks, from `begin` on.
    """

    def __init__(self, setting: Setting, trainee: Trainee) -> None:
        self._setting, self.trainee = setting, trainee
        self.attributes, self._referenced = CallbackAttributes(), ReferencedVariables()
        self._traced: TracedVariables | None = None
        self._has_begun = False

    def begin(self) -> None:
        """Records the values from which training starts. Later calls do nothing.

        Call it after the script's `on_train_begin`, and before anything is restored.
        """
        if self._has_begun:
            return
        self._has_begun, worker = True, self._setting.worker
        self._referenced = ReferencedVariables(self.trainee.roots(), self._own_ids())
        self.attributes = CallbackAttributes(
            self.trainee.callbacks(),
            self._known_ids(),
            _WeightHashes(self.trainee.existing_variables()).contains,
            self.trainee.roots(),
        )
        if worker is not None and self._setting.is_data_parallel:
            self._traced = TracedVariables(worker)

    @property
    def outside_variables(self) -> Mapping[str, tf.Variable]:
        """By key, the variables that the model's code refers to, other than its own."""
        return self._referenced.by_key

    def _own_ids(self) -> set[int]:
        trainee = self.trainee
        own = [*trainee.existing_variables(), *trainee.metric_variables()]
        return {*(id(variable.value) for variable in own), *map(id, trainee.recurrent_states())}

    def _known_ids(self) -> set[int]:
        return self._own_ids() | set(map(id, self.outside_variables.values()))

    def read(self, is_for_transfer: bool = False, includes_stoppers: bool = True) -> ScriptState:
        """Returns a copy of the current state.

        Args:
            is_for_transfer: Whether it accompanies a state transfer. That already has the traced
                variables.
            includes_stoppers: Whether to include the callbacks that only stop training.
        """
        attributes, lost_attributes = self.attributes.read()
        for key in () if includes_stoppers else self.attributes.stoppers:
            attributes[key] = None
        traced: ByName = []
        lost_variables: list[str] = []
        if self._traced is not None and not is_for_transfer:
            traced, lost_variables = self._traced.read(self._own_ids(), self._known_ids())
        return ScriptState(
            callback_state.read_states(self.trainee.callbacks(), is_for_transfer),
            attributes,
            self._referenced.read(),
            traced,
            lost_attributes,
            lost_variables,
            self.attributes.conflicts,
        )

    def restore(self, state: ScriptState, has_all_steps: bool = False) -> Gaps:
        """Adopts the state of another process; returns the values that it has not restored."""
        missing = self.restore_variables(state)
        misfits = self.attributes.restore(state.attributes, has_all_steps)
        callback_state.restore_states(self.trainee.callbacks(), state.callbacks)
        return Gaps(misfits | dict(state.lost_attributes), missing, state.lost_histories)

    def restore_variables(self, state: ScriptState) -> list[str]:
        """Assigns only the outside variables; returns the names of those that it has not found."""
        own, missing = self._own_ids(), []
        if state.referenced is not None:
            missing += self._referenced.restore(state.referenced, own)
        if self._traced is not None:
            missing += self._traced.restore(state.traced, own)
        return missing

    @property
    def writers(self) -> set[str]:
        """The names of the script's callbacks that assign variables or change the input."""
        return {name for name, _ in self.attributes.writers}

    def affects_training(self, gaps: Gaps) -> bool:
        """Returns whether a process with these gaps may assign other values than its peers."""
        return not self.attributes.writers.isdisjoint(gaps.attributes)

    def unknown_writers(self, state: ScriptState) -> dict[CallbackKey, list[str]]:
        """Returns the callbacks that assign variables, have state, and are not in `state`."""
        absent = self.attributes.writers - state.attributes.keys()
        changes = self.attributes.read()[0] if absent else {}
        return {key: [key[0]] for key in absent if changes[key] is not None}


class _WeightHashes:
    """Recognizes copies of the initial weights, which an unseeded script draws in each start."""

    def __init__(self, weights: list[Any]) -> None:
        self._weights = weights
        self._by_shape: dict[tuple[int, ...], set[int]] = {}

    def contains(self, array: np.ndarray) -> bool:
        if array.size < 2 or array.dtype.kind != "f":
            return False
        if array.shape not in self._by_shape:
            alike = (weight.value for weight in self._weights if tuple(weight.shape) == array.shape)
            self._by_shape[array.shape] = {fingerprint(variables.read([v])[0]) for v in alike}
        hashes = self._by_shape[array.shape]
        return bool(hashes) and fingerprint(array) in hashes and np.ptp(array) > 0
