"""Communication scheduling: how gradients are sliced, and in which order they are sent."""

from tf_syncdist.propagation.policies import FifoPropagation, PriorityPropagation

__all__ = ["FifoPropagation", "PriorityPropagation"]
