"""Keeps the analysis from advancing the counters that a step keeps in Python.

The analysis calls a step several times more than one process does, so a step that reads such a
counter would train differently. A number's first change may be an initialization that must stay.
A number that changes again is a counter, and those changes are undone.
"""

import contextlib
import weakref
from collections.abc import Hashable, Iterator

import keras

from tf_syncdist.training.losses.assigned_numbers import assigned_by, is_number
from tf_syncdist.training.tf_internals import adapter

# For each model, the numbers that its analysis has changed. Each has its first change as
# `(old, new)`, or `None` after a second one.
_history: weakref.WeakKeyDictionary[keras.Model, dict[Hashable, tuple[float, float] | None]]
_history = weakref.WeakKeyDictionary()


@contextlib.contextmanager
def undoing_changes(model: keras.Model, is_eager: bool) -> Iterator[dict[str, float]]:
    """Surrounds one call of a model's step that serves only the analysis.

    Args:
        model: The model.
        is_eager: Whether the call stands for an eager step. A counter then counts steps, and gets
            its original value back. Otherwise it counts traces, and its first change stays: one
            process also traces a second time if the first trace creates variables.

    Yields:
        A dictionary that is filled on exit, with the name and undone value of each counter.
    """
    numbers = assigned_by([*adapter.all_layers(model), *keras.tree.flatten(model.loss)])
    before = [(number, number.read()) for number in numbers]
    attributes = _numeric_attributes(model) if is_eager else []
    history = _history.setdefault(model, {})
    undone: dict[str, float] = {}
    try:
        yield undone
    finally:
        changes = [(number, old, number.read()) for number, old in before]
        for layer, name, value in attributes:
            if name in vars(layer):
                vars(layer)[name] = value
        for number, old, new in changes:
            if not is_number(new) or new == old:
                continue
            if number.key not in history:
                history[number.key] = (old, new)
                continue
            first, history[number.key] = history[number.key], None
            if is_eager and first is not None and first[1] == old:
                number.write(first[0])
            else:
                number.write(old)
            undone[number.name] = new


def _numeric_attributes(model: keras.Model) -> list[tuple[keras.Layer, str, float]]:
    """Returns the numbers of built layers, whose first change is no initialization either."""
    return [
        (layer, name, value)
        for layer in adapter.all_layers(model)
        if layer.built
        for name, value in (vars(type(layer)) | vars(layer)).items()
        if is_number(value) and not name.startswith("__")
    ]
