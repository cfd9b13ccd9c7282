"""Communication scheduling: how gradients are sliced, and in which order they are sent."""

from tf_syncdist.propagation.policies import (
    AutoPropagation,
    FifoPropagation,
    PriorityPropagation,
    Propagation,
    serialize,
)

__all__ = [
    "AutoPropagation",
    "FifoPropagation",
    "PriorityPropagation",
    "Propagation",
    "serialize",
]
