"""Validates the argument `worker_shares`."""

import dataclasses
import math
from collections.abc import Sequence
from fractions import Fraction
from numbers import Real
from typing import Any

import numpy as np

from tf_syncdist.balancing.proportions import Shares, in_lowest_terms
from tf_syncdist.step.step_capabilities import Capability

# Shares are rounded to whole numbers up to this one.
_RESOLUTION = 10_000


@dataclasses.dataclass(frozen=True)
class ShareOption:
    """The value of `worker_shares`. It is false if workers always get equal parts.

    Attributes:
        given: The argument.
        shares: The list in whole numbers; empty if it is "auto", or if all shares are equal.
    """

    given: str | list[float] | None = None
    shares: Shares = ()

    @classmethod
    def checked(cls, given: Any) -> ShareOption:
        if given is None or (isinstance(given, str) and given == "auto"):
            return cls(given)
        values = given.tolist() if isinstance(given, np.ndarray) else given
        is_list = isinstance(values, Sequence) and values and all(map(_is_positive, values))
        if not is_list or max(values) > _RESOLUTION * min(values):
            raise ValueError(
                '`worker_shares` must be "auto", or a list with one positive number for each '
                f"worker, within a factor of {_RESOLUTION:,} of each other. Received: "
                f"worker_shares={given!r:.200}. For example, [2, 1] gives worker 0 two thirds of "
                "each batch."
            )
        ratios = [Fraction(float(v / max(values))).limit_denominator(_RESOLUTION) for v in values]
        largest = min(math.lcm(*(ratio.denominator for ratio in ratios)), _RESOLUTION)
        return cls(list(values), in_lowest_terms([round(largest * ratio) for ratio in ratios]))

    @property
    def is_auto(self) -> bool:
        return self.given == "auto"

    def __bool__(self) -> bool:
        return self.is_auto or bool(self.shares)

    def in_cluster(self, num_workers: int) -> ShareOption:
        if num_workers == 1:
            # Users try a script in one process before they give it a cluster.
            return ShareOption()
        if isinstance(self.given, list) and len(self.given) != num_workers:
            raise ValueError(
                f"`worker_shares` must have one number for each of the {num_workers} workers. "
                f'Received: worker_shares={self.given}. Correct the list, or pass "auto".'
            )
        return self


def check_equal_parts(has_equal_parts: Capability, what: str) -> None:
    """Raises a `ValueError` if the job has shares, which `what` cannot follow."""
    if not has_equal_parts:
        raise ValueError(
            f"This job cannot train with {what}, because {has_equal_parts.why_not}. "
            f"{has_equal_parts.remedy}, or pass the global batches to the `fit` of a Keras 3 model."
        )


def _is_positive(value: Any) -> bool:
    return not isinstance(value, bool) and isinstance(value, Real) and 0 < float(value) < math.inf
