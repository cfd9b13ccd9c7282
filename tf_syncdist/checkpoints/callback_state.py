"""Saves and restores the state that Keras callbacks keep between epochs."""

import collections
import copy
from collections.abc import Iterable, Iterator, Mapping
from typing import Any

import keras

from tf_syncdist.checkpoints import state_tree
from tf_syncdist.tf_internals import saving_adapter

_ATTRIBUTES = {
    keras.callbacks.EarlyStopping: ("wait", "stopped_epoch", "best", "best_epoch", "best_weights"),
    keras.callbacks.ReduceLROnPlateau: ("wait", "best", "cooldown_counter"),
    keras.callbacks.ModelCheckpoint: ("best", *saving_adapter.CHECKPOINT_COUNTERS),
    keras.callbacks.SwapEMAWeights: (saving_adapter.IS_SWAPPED,),
    keras.callbacks.History: ("epoch", "history"),
}


def has_state(callbacks: Iterable[Any]) -> bool:
    return any(stateful(callbacks))


def read_states(callbacks: Iterable[Any], is_for_transfer: bool = False) -> dict[str, Any]:
    """Returns a snapshot of `get_backup_state`, and of what Keras' callbacks keep."""
    states = {}
    for key, callback in stateful(callbacks):
        # During validation, a transfer has the weights from before `SwapEMAWeights` has swapped.
        attributes = {
            name: _copy_of(name, value)
            for name, value in vars(callback).items()
            if name in _attributes_of(callback)
            and not (is_for_transfer and name == saving_adapter.IS_SWAPPED)
        }
        states[key] = {"attributes": attributes}
        if hasattr(callback, "get_backup_state"):
            states[key]["own"] = _own_state(callback)
    return states


def restore_states(callbacks: Iterable[Any], states: Mapping[str, Any]) -> None:
    """Restores each callback that has a state in `states`."""
    for key, callback in stateful(callbacks):
        state = states.get(key, {})
        for name, value in state.get("attributes", {}).items():
            if name in _attributes_of(callback):
                setattr(callback, name, copy.deepcopy(value))
        if "own" in state and hasattr(callback, "set_backup_state"):
            callback.set_backup_state(copy.deepcopy(state["own"]))


def storable(logs: Mapping[str, Any] | None) -> dict[str, Any]:
    """Returns the entries of some logs that a checkpoint can hold."""
    return {name: value for name, value in (logs or {}).items() if not _why_not_storable(value)}


def stateful(callbacks: Iterable[Any]) -> Iterator[tuple[str, Any]]:
    """Yields `(key, callback)` for each stateful callback; the key identifies it in a checkpoint.

    A key stays the same if callbacks of other classes or monitors are added or removed.
    """
    seen: collections.Counter[str] = collections.Counter()
    for callback in callbacks:
        if _attributes_of(callback) or hasattr(callback, "get_backup_state"):
            name = f"{type(callback).__name__} {getattr(callback, 'monitor', '')}"
            seen[name] += 1
            yield f"{name} {seen[name]}", callback


def _attributes_of(callback: Any) -> tuple[str, ...]:
    return next((names for kind, names in _ATTRIBUTES.items() if isinstance(callback, kind)), ())


def _copy_of(name: str, value: Any) -> Any:
    # Keras replaces the best weights, and only appends to the lists of the history.
    if name == "history":
        return {key: list(values) for key, values in storable(value).items()}
    return value if name == "best_weights" else copy.copy(value)


def _own_state(callback: Any) -> Any:
    state = callback.get_backup_state()
    if why_not := _why_not_storable(state):
        raise TypeError(
            f"`{type(callback).__name__}.get_backup_state` must return numbers, strings, arrays "
            f"or `None`, nested in lists, tuples and dicts. Received: {why_not}."
        )
    return state_tree.from_bytes(state_tree.to_bytes(state))


def _why_not_storable(value: Any) -> str:
    try:
        state_tree.check(value)
    except (TypeError, RecursionError) as error:
        return str(error)
    return ""
