"""Reads and restores what training has changed in the callbacks that lack `get_backup_state`.

The state of such a callback consists of its attributes, those of its class, and those of the
script's objects that it holds. If the callback changes training, the closures and global variables
of its functions count too. Those of other callbacks usually collect the output of one process, and
so do the lists of a callback that only stops training.
"""

import collections
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any, NamedTuple

import keras
import numpy as np

from tf_syncdist.checkpoints.state import fields
from tf_syncdist.checkpoints.state.changes import EDIT, FILL, Baseline, Change
from tf_syncdist.checkpoints.state.dataset_use import use_of_datasets
from tf_syncdist.checkpoints.state.encoding import CLOCKS, Encoder
from tf_syncdist.tf_internals.known_code import code_objects
from tf_syncdist.tf_internals.known_code.code_objects import is_function_of_script
from tf_syncdist.tf_internals.known_code.project_files import is_of_project

# The name of a callback's class, and how many callbacks of that class precede it.
CallbackKey = tuple[str, int]

# A traced step reads no Python values, so a callback changes it only through these.
_SETTINGS = {"learning_rate", "lr"}
_WRITERS = {"assign", "assign_add", "assign_sub", "load_weights", "set_value", "set_weights"}
_HOLD_FUNCTIONS = (keras.callbacks.LambdaCallback, keras.callbacks.LearningRateScheduler)


class _Watched(NamedTuple):
    """One callback.

    Attributes:
        baseline: Its content at the start of training.
        writes: Whether its code assigns a learning rate or another variable, or changes a dataset.
        stops: Whether its code assigns `stop_training`.
        is_of_script: Whether the user has written it. A library manages its own objects.
        conflicts: See `DatasetUse`.
    """

    baseline: Baseline
    writes: bool
    stops: bool
    is_of_script: bool
    conflicts: list[str]


class CallbackAttributes:
    """Create it after the callbacks' `on_train_begin`, which every start of the script repeats.

    Args:
        callbacks: All callbacks of a `fit`.
        restored_elsewhere: The IDs of the variables that a callback's state must leave out.
        is_initial_weight: Returns whether an array is a copy of one of the model's weights.
    """

    def __init__(
        self,
        callbacks: Iterable[Any] = (),
        restored_elsewhere: Collection[int] = (),
        is_initial_weight: Callable[[np.ndarray], bool] = lambda array: False,
    ) -> None:
        callbacks = list(callbacks)
        others = {*restored_elsewhere, *map(id, callbacks)}
        self._watched: dict[CallbackKey, _Watched] = {}
        seen: collections.Counter[str] = collections.Counter()
        for callback in filter(_may_have_attributes, callbacks):
            name = type(callback).__name__
            self._watched[name, seen[name]] = _watch(callback, others, is_initial_weight)
            seen[name] += 1

    @property
    def writers(self) -> set[CallbackKey]:
        """The callbacks that assign variables or change a dataset."""
        return {key for key, watched in self._watched.items() if watched.writes}

    @property
    def stoppers(self) -> set[CallbackKey]:
        """The callbacks whose only effect on training is to stop it."""
        return {key for key, watched in self._watched.items() if watched.stops} - self.writers

    @property
    def conflicts(self) -> list[str]:
        """The attributes of datasets that both a callback and the dataset's epoch hooks use."""
        return [name for watched in self._watched.values() for name in watched.conflicts]

    def read(self) -> tuple[dict[CallbackKey, Change | None], dict[CallbackKey, list[str]]]:
        """Returns each callback's change, and the names of the values that cannot be stored."""
        changes, lost = {}, {}
        for key, watched in self._watched.items():
            changes[key], names = watched.baseline.read()
            if names and watched.is_of_script:
                lost[key] = names
        return changes, lost

    def restore(
        self, changes: Mapping[CallbackKey, Change | None], has_all_steps: bool
    ) -> dict[CallbackKey, list[str]]:
        """Repeats the changes; returns the names of the values that do not fit the callbacks.

        Args:
            changes: The result of `read`.
            has_all_steps: Whether this process has called the hooks from the start of training. A
                callback that only stops training then keeps what it has counted on this worker.
        """
        misfits = {}
        for key, watched in self._watched.items():
            if key not in changes:
                continue
            # This process may have changed a value that has returned to its original one in the
            # other. A callback that only reports may instead keep values of its own on each worker.
            if watched.writes or (watched.stops and not has_all_steps):
                watched.baseline.undo()
            change = changes[key]
            if change is not None and (names := watched.baseline.apply(change)):
                misfits[key] = names
        return misfits


def from_format_4(
    stored: Mapping[CallbackKey, Mapping[str, Any]],
) -> dict[CallbackKey, Change | None]:
    """Converts the attributes in a result of checkpoint format 3 or 4, which are plain trees."""
    encode = Encoder().encode
    return {
        key: (EDIT, ({name: (FILL, encode(value)) for name, value in values.items()}, []))
        for key, values in stored.items()
    }


def _may_have_attributes(callback: Any) -> bool:
    if not isinstance(callback, keras.callbacks.Callback) or hasattr(callback, "get_backup_state"):
        return False
    is_builtin = type(callback).__module__.startswith(("keras.", "tf_syncdist."))
    return not is_builtin or isinstance(callback, _HOLD_FUNCTIONS)


def _watch(
    callback: keras.callbacks.Callback,
    others: Collection[int],
    is_initial_weight: Callable[[np.ndarray], bool],
) -> _Watched:
    reached = list(fields.Fields(others, follows_code=True).walk(callback))
    functions = [*filter(is_function_of_script, reached)]
    names = set().union(*(code_objects.names_in(function.__code__) for function in functions))
    assigned = fields.assigned_attributes(functions)
    is_scheduler = isinstance(callback, keras.callbacks.LearningRateScheduler)
    use = use_of_datasets(filter(fields.is_input, reached), names, assigned)
    writes = is_scheduler or bool(assigned & _SETTINGS or names & _WRITERS or use.changes)
    stops = "stop_training" in assigned
    reader = fields.Fields(others, writes or stops, use.attributes, omits_lists=not writes)
    encoder = Encoder({name: read() for name, read in CLOCKS.items() if name in names})
    baseline = Baseline(callback, type(callback).__name__, reader, encoder, is_initial_weight)
    is_of_script = bool(functions) or is_of_project(type(callback).__module__)
    return _Watched(baseline, writes, stops, is_of_script, use.conflicts)
