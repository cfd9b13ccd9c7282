"""The public option for low-rank compression, and the tensors to which it applies."""

import dataclasses
import math
from collections.abc import Sequence

import numpy as np

# The dtype in which factors are sent. They are rounded to at most 10 bits anyway, and float16 could
# overflow.
FACTOR_DTYPE = "bfloat16"
# A higher rank would leave the factors fewer than 8 bits; see `power_sgd.for_exact_product`.
_MAX_RANK = 256
# A tensor is sent whole unless its factors are at least this many times smaller.
_MIN_SAVING = 2


@dataclasses.dataclass(frozen=True)
class LowRankCompression:
    """Sends each large gradient as two thin matrices (PowerSGD), for training on a slow network.

    An n x m gradient takes `rank * (n + m)` 16-bit values. Each worker adds the part that was left
    out to its next gradient (error feedback). The compression is lossy, so the result differs from
    that of one process. See docs/networks.md.

    Args:
        rank: The number of columns of the two factors, from 1 to 256. Increase it if the model
            learns more slowly per step than without compression. Default: 8.

    Raises:
        ValueError: If `rank` is out of range.

    Examples:
        >>> import tf_syncdist
        >>> strategy = tf_syncdist.SyncReplicasStrategy(compression=LowRankCompression(rank=4))

    References:
        Vogels et al.: PowerSGD, arXiv 1905.13727.
    """

    rank: int = 8

    def __post_init__(self) -> None:
        is_integer = np.issubdtype(type(self.rank), np.integer)
        if not (is_integer and 1 <= self.rank <= _MAX_RANK):
            raise ValueError(
                f"`rank` must be an integer from 1 to {_MAX_RANK}. Received: rank={self.rank!r}. "
                "Omit it to use the default."
            )


def matrix_shape(shape: Sequence[int], rank: int) -> tuple[int, int] | None:
    """Returns the matrix as which a tensor is factorized, or `None` if it is sent whole.

    Of all ways to split the axes in two, the one closest to a square has the smallest factors.
    """
    splits = [(math.prod(shape[:axis]), math.prod(shape[axis:])) for axis in range(1, len(shape))]
    best = min(splits, key=sum, default=None)
    if best is None or not 0 < _MIN_SAVING * rank * sum(best) <= math.prod(shape):
        return None
    return best
