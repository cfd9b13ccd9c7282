"""Do all workers train the same variables? Pure."""

import itertools
import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from tf_syncdist.hashing import stable_hash
from tf_syncdist.propagation.variable_names import renumbered
from tf_syncdist.proto import tf_syncdist_pb2 as pb

# Whatever a worker says, an error is to stay short.
_MOST_SHOWN = 200


class Variable(NamedTuple):
    name: str
    dtype: str
    shape: tuple[int, ...]

    @staticmethod
    def all_of(message: pb.Manifest | pb.CenterOpen) -> tuple[Variable, ...]:
        return tuple(Variable(v.name, v.dtype, tuple(v.shape)) for v in message.variables)

    def __str__(self) -> str:
        shape = str(list(self.shape[:_MOST_SHOWN]))
        return f"{self.name[:_MOST_SHOWN]} ({self.dtype[:_MOST_SHOWN]}, shape {shape})"

    @property
    def elements(self) -> int:
        """Number of elements; 0 if the shape cannot be."""
        return math.prod(max(0, d) for d in self.shape)

    @property
    def fingerprint(self) -> int:
        """64 bits of all three; the same in every process."""
        return stable_hash([(self.name, self.dtype, self.shape)])


def first_difference(manifests: Mapping[int, Sequence[Variable]], first: int = 0) -> str:
    """Names the first variable in which a worker differs from another one.

    Numbers in names may differ, since Keras counts the layers of a process.

    Args:
        manifests: For every worker, the variables that it is about to train, in its order.
        first: The worker with which the others are compared.

    Returns:
        A sentence, or an empty string if all agree.
    """
    reference = manifests[first]
    expected_names = renumbered(v.name for v in reference)
    for worker in sorted(manifests):
        variables = manifests[worker]
        names = renumbered(v.name for v in variables)
        pairs = itertools.zip_longest(reference, variables)
        for index, (expected, received) in enumerate(pairs):
            is_same = expected and received and expected[1:] == received[1:]
            if not is_same or names[index] != expected_names[index]:
                return (
                    "Expected every worker to train the same variables. Received: variable "
                    f"{index} is {expected or 'missing'} on worker {first} and "
                    f"{received or 'missing'} on worker {worker}. "
                    "Build the same model and use the same optimizer on every worker."
                )
    return ""
