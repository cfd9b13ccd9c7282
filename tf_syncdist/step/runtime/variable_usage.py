"""Records which variables the recent steps have used.

A restarted worker has not taken the steps of the `fit` calls that the job has completed. So workers
expect of each other only the variables of the current `fit`, or of the custom steps since its end.
"""


class VariableUsage:
    """Sets of variables, by `id`.

    Attributes:
        current: The variables that steps have used since a `fit` last began or ended.
        in_epoch: Those of them that steps have used since an epoch of `fit` last began. A worker
            that rejoins in this epoch has not seen the steps of callbacks in earlier ones.
    """

    def __init__(self) -> None:
        self.current: set[int] = set()
        self.in_epoch: set[int] = set()
        self._recent: set[int] = set()
        self._recorded: set[int] | None = None

    def clear(self) -> None:
        self.current, self._recent = set(), set()
        self.begin_epoch()

    def begin_epoch(self) -> None:
        self.in_epoch, self._recorded = set(), None

    def record(self, variables: set[int]) -> bool:
        """Records a step; returns whether it adds variables to `current`.

        Consecutive steps usually pass the same set, which must not change.
        """
        if variables is self._recorded:
            return False
        has_new = not variables <= self.current
        self._recorded = variables
        self._recent |= variables
        self.current |= variables
        self.in_epoch |= variables
        return has_new

    def forget(self, variable: int) -> None:
        """Removes a variable that has been freed, because a new one may get its `id`."""
        self.current.discard(variable)
        self.in_epoch.discard(variable)
        self._recent.discard(variable)

    def take_recent(self) -> set[int]:
        """Returns the variables that steps have used since the previous call."""
        recent, self._recent, self._recorded = self._recent, set(), None
        return recent
