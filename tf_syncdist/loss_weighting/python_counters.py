"""Keeps the analysis from advancing the counters that a step keeps in Python.

The analysis calls a step several times more than one process does, so a step that reads such a
counter would train differently. A number's first change may be part of an initialization, and
stays. A number that changes again is a counter, and those changes are undone. One process also
traces a step a second time if its first trace creates variables, so the counts often agree.
"""

import contextlib
import dataclasses
import weakref
from collections.abc import Hashable, Iterator

import keras

from tf_syncdist.loss_weighting.assigned_numbers import assigned_by
from tf_syncdist.tf_internals import layer_adapter

# For each model, the numbers whose first change by the analysis has stayed.
_changed: weakref.WeakKeyDictionary[keras.Model, set[Hashable]] = weakref.WeakKeyDictionary()


@dataclasses.dataclass
class SideEffects:
    """The Python values that may differ from those of one process, because of the analysis.

    Attributes:
        counters: The name of each counter that is one call ahead, with the undone value.
        flags: The names of the booleans that this call has changed.
    """

    counters: dict[str, float] = dataclasses.field(default_factory=dict)
    flags: list[str] = dataclasses.field(default_factory=list)


@contextlib.contextmanager
def undoing_changes(model: keras.Model, is_eager: bool) -> Iterator[SideEffects]:
    """Surrounds one call of a model's step that serves only the analysis.

    Args:
        model: The model.
        is_eager: Whether the call stands for an eager step. Even the first change of a built
            layer's attribute is then undone, because the real step will repeat it.

    Yields:
        An object that is filled on exit.
    """
    owners = [*layer_adapter.all_layers(model), *keras.tree.flatten(model.loss)]
    before = [(number, number.read()) for number in assigned_by(owners)]
    attributes = _numeric_attributes(model) if is_eager else []
    changed, effects = _changed.setdefault(model, set()), SideEffects()
    try:
        yield effects
    finally:
        changes = [(number, old, number.read()) for number, old in before]
        for layer, name, value in attributes:
            if name in vars(layer):
                vars(layer)[name] = value
        for number, old, new in changes:
            if type(new) not in (bool, int, float) or new == old:
                continue
            if type(new) is bool:
                effects.flags.append(number.name)
            elif number.key in changed:
                number.write(old)
                effects.counters[number.name] = new
            elif number.read() != old:
                changed.add(number.key)


def _numeric_attributes(model: keras.Model) -> list[tuple[keras.Layer, str, float]]:
    return [
        (layer, name, value)
        for layer in layer_adapter.all_layers(model)
        if layer.built
        for name, value in (vars(type(layer)) | vars(layer)).items()
        if type(value) in (int, float) and not name.startswith("__")
    ]


def about_counter(name: str, is_eager: bool) -> str:
    difference = "counts traces instead of steps, and workers do not trace as often as one process"
    if is_eager:
        difference = "also counts one call that only analyzes the step"
    return (
        f"the step changes the Python number `{name}`, which {difference}. The result may differ "
        "from that of one process if the step computes with that number. Use a `keras.Variable` or "
        "`optimizer.iterations` instead"
    )


def about_flag(name: str) -> str:
    return (
        f"the step has changed the Python flag `{name}` during the loss analysis, which calls "
        "the step without executing its tensor operations. If that flag guards the initialization "
        "of a variable, that initialization is lost, and the result differs from that of one "
        "process. Initialize the variable before `fit`, or in `build`"
    )
