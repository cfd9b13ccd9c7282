"""Lets a retraced step reuse the update functions of its earlier traces."""

import dataclasses
import numbers
import weakref
from collections.abc import Callable, Hashable
from typing import Any


@dataclasses.dataclass(eq=False)
class TracedUpdate:
    """An optimizer's update of certain variables.

    Attributes:
        apply: Emits the update, given the reduced gradients, the learning rate and, optionally, the
            indices of the variables that these gradients are for.
        attributes: The optimizer's attributes, which are held so that their IDs stay unique.
        functions: The `tf.function`s that call `apply`, by the part of the update that they make.
    """

    apply: Callable
    attributes: tuple = ()
    functions: dict[Hashable, Any] = dataclasses.field(default_factory=dict)


class TracedUpdates:
    """The updates of all traced steps that are still in use."""

    def __init__(self) -> None:
        self._updates: weakref.WeakValueDictionary[Hashable, TracedUpdate]
        self._updates = weakref.WeakValueDictionary()

    def get(self, optimizer: Any, key: Hashable, apply: Callable) -> TracedUpdate:
        """Returns a stock optimizer's update that is equivalent to `apply`.

        `key` must identify all that `apply` depends on, other than the optimizer's attributes.
        """
        attributes = tuple(vars(optimizer).values())
        settings = tuple(one if isinstance(one, numbers.Number) else id(one) for one in attributes)
        return self._updates.setdefault((key, settings), TracedUpdate(apply, attributes))
