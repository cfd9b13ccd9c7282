"""Detects that a cutoff drops large examples more often than others. No I/O or clocks."""

import collections
import statistics

# A step is unusual if its examples, or its time, exceed the worker's recent median by this factor.
_LARGE, _SLOW, _RECENT_STEPS = 1.25, 1.5, 32
# A busy host causes shorter delays.
_MIN_DELAY_SECONDS = 0.02
# A finding needs this many late steps, and a rate of lateness this many times that of the others.
_MIN_LATE, _RATIO = 8, 3
# Equal shapes can hide unequal work. Pauses of a host look the same, but rarely hit so many steps.
_MIN_SLOW_FRACTION = 0.02


class BiasedDrops:
    """Compares each computed step with its own worker's, so that a slow host is no finding."""

    def __init__(self) -> None:
        self._recent: dict[int, collections.deque[tuple[float, float]]] = collections.defaultdict(
            lambda: collections.deque(maxlen=_RECENT_STEPS)
        )
        # By whether the examples were large, and whether they were late.
        self._steps = collections.Counter[tuple[bool, bool]]()
        self._slow_and_late = 0

    def add(self, worker: int, example_size: float, seconds: float, is_late: bool) -> str:
        """Records a computed step; returns the finding, if any."""
        recent, steps = self._recent[worker], self._steps
        recent.append((example_size, seconds))
        usual_size, usual = (statistics.median_low(v) for v in zip(*recent, strict=True))
        steps[example_size > _LARGE * usual_size, is_late] += 1
        if not is_late:
            return ""
        self._slow_and_late += seconds > max(_SLOW * usual, usual + _MIN_DELAY_SECONDS)
        large, others = (self._late_rate(is_large) for is_large in (True, False))
        if steps[True, True] >= _MIN_LATE and large > _RATIO * others:
            return (
                "the dropped examples are not a random sample: the cutoff has dropped "
                f"{100 * large:.0f} % of the parts with long examples, and {100 * others:.0f} % of "
                "the others"
            )
        is_frequent = self._slow_and_late >= max(_MIN_LATE, _MIN_SLOW_FRACTION * steps.total())
        if is_frequent and not (steps[True, True] or steps[True, False]):
            return (
                f"the cutoff has dropped {self._slow_and_late} of {steps.total()} parts of batches "
                "that took much longer than usual on the same worker. If their examples cause "
                "that, as long sequences do, the model is trained less on those"
            )
        return ""

    def _late_rate(self, is_large: bool) -> float:
        late = self._steps[is_large, True]
        return late / max(late + self._steps[is_large, False], 1)
