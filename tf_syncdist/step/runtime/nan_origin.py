"""Names the worker that first sends NaN, before the all-reduce has spread it to all the others.

Scanning all gradients would slow every step down, so this reads only the start of the first and
last few tensors: NaN in a forward pass reaches the last layer, and in a backward pass the first.
Checkpoints do not rely on it; see `checkpoints/finite_weights.py`.
"""

from collections.abc import Mapping, Sequence

import numpy as np

from tf_syncdist.step.runtime.interfaces import StepRecord

_TENSORS_AT_EACH_END = 3
_ELEMENTS = 1024


class NanOrigin:
    """Watches what one worker sends and receives."""

    def __init__(self, worker: int) -> None:
        self._worker = worker
        # The first step in which a non-finite value no longer follows from an earlier one.
        self._is_clean_from = 0
        self._has_warned_of: set[str] = set()

    def on_result(self, step: int, results: Sequence[object], tensors: Sequence[int]) -> None:
        """Records the arrival of some `tensors` of an all-reduce."""
        sampled = (number for number in _sampled(len(results)) if number in tensors)
        if not all(_starts_finite(results[number]) for number in sampled):
            self._is_clean_from = step + 2

    def on_sent(
        self, step: int, site: StepRecord, all_reduce: int, sent: Mapping[int, object], count: int
    ) -> str:
        """Returns a warning if this worker introduces NaN; `sent` has some of `count` tensors."""
        if step < self._is_clean_from:
            return ""
        number = next((n for n in _sampled(count) if not _starts_finite(sent.get(n))), None)
        # With loss scaling, overflows are normal, and the optimizer skips their steps.
        if number is None or site.scales_loss:
            return ""
        self._is_clean_from = step + 2
        name = site.name_of(all_reduce, number)
        if name in self._has_warned_of:
            return ""
        self._has_warned_of.add(name)
        place = f"the gradient of {name!r}" if name else "a value that all workers sum"
        if getattr(sent[number], "dtype", None) == np.float16:
            return (
                f"worker {self._worker} has computed NaN or Inf in {place} in step {step}. It is "
                'sent as float16, which overflows above 65,504; use compression="bfloat16". If '
                "that does not help, check the data and the learning rate"
            )
        return (
            f"worker {self._worker} has computed NaN or Inf in {place} in step {step}. If no "
            "other worker reports that, check its input and its hardware; otherwise the data and "
            "the learning rate"
        )


def _sampled(count: int) -> Sequence[int]:
    if count <= 2 * _TENSORS_AT_EACH_END:
        return range(count)
    return [*range(_TENSORS_AT_EACH_END), *range(count - _TENSORS_AT_EACH_END, count)]


def _starts_finite(tensor: object) -> bool:
    """Sparse tensors count as finite."""
    return not isinstance(tensor, np.ndarray) or bool(np.isfinite(tensor.ravel()[:_ELEMENTS]).all())
