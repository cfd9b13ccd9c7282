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
from tf_syncdist.checkpoints.state.changes import UNDOABLE_BYTES, Baseline, Change
from tf_syncdist.checkpoints.state.dataset_use import DatasetUse, names_in, use_of_datasets
from tf_syncdist.checkpoints.state.selections import HookValues, ModelValues
from tf_syncdist.tf_internals.known_code.code_objects import is_function_of_script
from tf_syncdist.tf_internals.known_code.project_files import is_of_project

# The name of a callback's class, and how many callbacks of that class precede it.
CallbackKey = tuple[str, int]

# The keys of `ModelValues`, which are not the names of classes.
_MODEL, _TRACED = ("the model", 0), ("the traced model", 0)

# A traced step reads no Python values, so a callback changes it only through these.
_SETTINGS = {"learning_rate", "lr"}
_WRITERS = {"assign", "assign_add", "assign_sub", "load_weights", "set_value", "set_weights"}
_BATCH_HOOKS = ("on_batch_begin", "on_batch_end", "on_train_batch_begin", "on_train_batch_end")
_HOLD_FUNCTIONS = (keras.callbacks.LambdaCallback, keras.callbacks.LearningRateScheduler)


class Effects(NamedTuple):
    """What the code of one callback can do.

    Attributes:
        names: The names that it mentions.
        writes: Whether it assigns a learning rate or another variable, or changes a dataset.
        stops: Whether it assigns `stop_training`.
        has_batch_hooks: Whether it is called for each training batch.
        is_of_script: Whether the user has written it. A library manages its own objects.
        datasets: How it uses the datasets.
    """

    names: set[str]
    writes: bool
    stops: bool
    has_batch_hooks: bool
    is_of_script: bool
    datasets: DatasetUse


def effects_of(callback: Any, others: Collection[int] = ()) -> Effects:
    """Reads a callback's code, without following the objects whose IDs are in `others`."""
    reached = list(fields.Fields(others, follows_code=True).walk(callback))
    functions = [*filter(is_function_of_script, reached)]
    names, assigned = names_in(functions), fields.assigned_attributes(functions)
    is_scheduler = isinstance(callback, keras.callbacks.LearningRateScheduler)
    use = use_of_datasets(filter(fields.is_input, reached), functions)
    writes = is_scheduler or bool(assigned & _SETTINGS or names & _WRITERS or use.changes)
    is_of_script = bool(functions) or is_of_project(type(callback).__module__)
    hooks = (getattr(callback, name, None) for name in _BATCH_HOOKS)
    has_batch_hooks = any(not str(getattr(h, "__module__", "")).startswith("keras.") for h in hooks)
    return Effects(names, writes, "stop_training" in assigned, has_batch_hooks, is_of_script, use)


class CallbackAttributes:
    """Create it after the callbacks' `on_train_begin`, which every start of the script repeats.

    Args:
        callbacks: All callbacks of a `fit`.
        restored_elsewhere: The IDs of the variables that a callback's state must leave out.
        is_initial_weight: Returns whether an array is a copy of one of the model's weights.
        roots: The objects that are trained.

    Attributes:
        model: The values that the callbacks set on those.
    """

    def __init__(
        self,
        callbacks: Iterable[Any] = (),
        restored_elsewhere: Collection[int] = (),
        is_initial_weight: Callable[[np.ndarray], bool] = lambda array: False,
        roots: Iterable[Any] = (),
    ) -> None:
        callbacks = list(callbacks)
        others = {*restored_elsewhere, *map(id, callbacks)}
        self._effects: dict[CallbackKey, Effects] = {}
        self._baselines: dict[CallbackKey, Baseline] = {}
        seen: collections.Counter[str] = collections.Counter()
        for callback in filter(_may_have_attributes, callbacks):
            name = type(callback).__name__
            key, effects = (name, seen[name]), effects_of(callback, others)
            self._effects[key] = effects
            self._baselines[key] = _baseline_of(callback, effects, others, is_initial_weight)
            seen[name] += 1
        self._reader = fields.Fields(others, follows_code=False)
        names = set().union(*(effects.names for effects in self._effects.values()))
        self.model = ModelValues(roots, names, self._reader)
        self._of_hooks = [use for one in self._effects.values() for use in one.datasets.of_hooks]

    def hook_values(self, dataset: Any) -> HookValues | None:
        """Returns what a dataset needs to repeat its hooks, which then is no longer a conflict."""
        names = {name for data, names in self._of_hooks if data is dataset for name in names}
        self._of_hooks = [(data, names) for data, names in self._of_hooks if data is not dataset]
        return HookValues(dataset, names, self._reader) if names else None

    @property
    def writers(self) -> set[CallbackKey]:
        """The callbacks that assign variables or change a dataset."""
        return {key for key, effects in self._effects.items() if effects.writes}

    @property
    def writes_in_steps(self) -> bool:
        """Whether one of those callbacks has a hook for training batches."""
        return any(one.writes and one.has_batch_hooks for one in self._effects.values())

    @property
    def stoppers(self) -> set[CallbackKey]:
        """The callbacks whose only effect on training is to stop it."""
        return {key for key, effects in self._effects.items() if effects.stops} - self.writers

    @property
    def conflicts(self) -> list[str]:
        """The attributes of datasets that both a callback and the dataset's epoch hooks use."""
        return [f"{type(data).__name__}.{name}" for data, names in self._of_hooks for name in names]

    def read(self) -> tuple[dict[CallbackKey, Change | None], dict[CallbackKey, list[str]]]:
        """Returns each callback's change, and the names of the values that cannot be stored."""
        changes, lost = {_TRACED: self.model.traced}, {}
        for key, baseline in (self._baselines | {_MODEL: self.model.baseline}).items():
            changes[key], names = baseline.read()
            if names and (key == _MODEL or self._effects[key].is_of_script):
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
        # This process may have changed a value that has returned to its original one in the other.
        # A callback that only reports may instead keep values of its own on each worker.
        reset = {_MODEL, *self.writers, *(() if has_all_steps else self.stoppers)}
        misfits = {}
        for key, baseline in (self._baselines | {_MODEL: self.model.baseline}).items():
            change = changes.get(key)
            if key in reset and key in changes:
                misfits[key] = baseline.reset_to(change)
            elif change is not None:
                misfits[key] = baseline.apply(change)
        if _TRACED in changes:
            self.model.restore_traced(changes[_TRACED])
        return {key: names for key, names in misfits.items() if names}


def _may_have_attributes(callback: Any) -> bool:
    if not isinstance(callback, keras.callbacks.Callback) or hasattr(callback, "get_backup_state"):
        return False
    is_builtin = type(callback).__module__.startswith(("keras.", "tf_syncdist."))
    return not is_builtin or isinstance(callback, _HOLD_FUNCTIONS)


def _baseline_of(
    callback: keras.callbacks.Callback,
    effects: Effects,
    others: Collection[int],
    is_initial_weight: Callable[[np.ndarray], bool],
) -> Baseline:
    acts = effects.writes or effects.stops
    reader = fields.Fields(others, acts, effects.datasets.attributes, not effects.writes)
    # The changes of a callback that only reports are never undone.
    max_bytes = UNDOABLE_BYTES if acts else 0
    return Baseline(callback, type(callback).__name__, reader, max_bytes, is_initial_weight)
