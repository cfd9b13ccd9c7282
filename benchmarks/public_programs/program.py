"""The description of a program under test, and of the `fit` call that its recipe prepares."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

# A phrase of a documented refusal.
OWN_LOOP = "must be computed and applied inside `strategy.run`"


@dataclasses.dataclass(frozen=True)
class Training:
    """A compiled model and the keyword arguments of its `fit` call."""

    model: Any
    arguments: dict[str, Any]


@dataclasses.dataclass(frozen=True)
class Source:
    """A file in a checkout.

    Attributes:
        checkout: Name of the flag that gives the checkout's directory.
        path: Relative to that directory.
    """

    checkout: str
    path: str


@dataclasses.dataclass(frozen=True)
class Program:
    """A program under test.

    Attributes:
        name: "CATEGORY/NAME".
        recipe: Returns the `Training`. Its argument is the `Example` of `source`, if there is one.
        source: The public example that the recipe shrinks.
        library: An optional module that the program imports.
        refusal: A phrase of the documented error with which the strategy may refuse the program.
            Every other error counts as a crash.
    """

    name: str
    recipe: Callable[..., Training]
    source: Source | None = None
    library: str | None = None
    refusal: str | None = None

    @property
    def category(self) -> str:
        return self.name.partition("/")[0]


class Category:
    """Collects the programs of one category, in the order of their definition."""

    def __init__(self, name: str) -> None:
        self._name = name
        self.programs: list[Program] = []

    def add(self, source: Source | None = None, **options: Any) -> Callable[[Callable], Callable]:
        """Returns a decorator that adds a recipe; `options` are attributes of its `Program`."""

        def decorator(recipe: Callable) -> Callable:
            name = f"{self._name}/{recipe.__name__}"
            self.programs.append(Program(name, recipe, source, **options))
            return recipe

        return decorator


def keras_core(name: str) -> Source:
    return Source("keras_core", f"examples/keras_io/{name}.py")


def keras_io(name: str) -> Source:
    return Source("keras_io", f"examples/{name}.py")


def keras_rs(name: str) -> Source:
    return Source("keras_rs", f"examples/{name}.py")
