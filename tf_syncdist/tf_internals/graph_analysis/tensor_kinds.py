"""How a tensor in a traced function depends on the batch that the function is given."""

import dataclasses

import numpy as np


@dataclasses.dataclass(frozen=True)
class Invariant:
    """The tensor depends neither on the examples nor on their number."""


@dataclasses.dataclass(frozen=True)
class PerExample:
    """The tensor has one slice for each example, and each slice depends on that example only.

    A slice may also depend on invariant tensors and on random numbers that were drawn for it alone.
    """

    axis: int = 0


@dataclasses.dataclass(frozen=True, eq=False)
class Sizes:
    """The tensor is a shape, or a part of one, that contains the batch size.

    Attributes:
        is_batch: Has the shape of the tensor, and is true where the tensor holds the batch size.
    """

    is_batch: np.ndarray


@dataclasses.dataclass(frozen=True)
class RandomKey:
    """The tensor is the state of a random generator, or a key that was derived from it."""


@dataclasses.dataclass(frozen=True)
class Unknown:
    """Nothing is proven: the tensor may combine examples, or depend on their number or position."""


TensorKind = Invariant | PerExample | Sizes | RandomKey | Unknown
INVARIANT, RANDOM_KEY, UNKNOWN = Invariant(), RandomKey(), Unknown()
