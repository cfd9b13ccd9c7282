"""Decides whether an error buffer survives when the script assigns its variable.

After a rollback, the error of an exploded gradient would destroy the restored weights, so an
assignment normally empties the buffer. But a script that clips or prunes its weights after every
step would then have no error feedback. It keeps its error for as long as that has its usual size.
"""

import collections
import statistics

# After this number of assignments in consecutive steps, they no longer count as rollbacks.
_MIN_CONSECUTIVE_STEPS = 10
_REMEMBERED_STEPS = 100
# An error counts as exploded if it exceeds the running median by this factor. The highest median
# counts, because errors shrink during training and return to their earlier size after a rollback.
_MAX_GROWTH = 10.0


class AssignmentHistory:
    """The assignments of one variable.

    Attributes:
        count: The number of steps before which the variable was assigned.
    """

    def __init__(self) -> None:
        self.count = 0
        self._last_step = -1
        self._highest_median = 0.0
        self._usual_norms: collections.deque[float] = collections.deque(maxlen=_REMEMBERED_STEPS)

    def record(self, step: int, error_norm: float) -> bool:
        """Records an assignment before `step`, and returns whether to keep the error buffer."""
        norms = self._usual_norms
        if step > self._last_step + 1:
            norms.clear()
            self._highest_median = 0.0
        is_regular = len(norms) >= _MIN_CONSECUTIVE_STEPS
        if is_regular:
            self._highest_median = max(self._highest_median, statistics.median(norms))
        keeps = is_regular and error_norm <= _MAX_GROWTH * self._highest_median
        if step != self._last_step:
            self.count += 1
            self._last_step = step
            if error_norm > 0 and (keeps or not is_regular):
                norms.append(error_norm)
        return keeps
