"""Records the latest `fit` in which a step used each variable.

A restarted worker skips the `fit` calls that the job has completed, so it lacks the variables that
only those calls used. Workers must not expect such variables of each other.
"""


class VariableUsage:
    """Maps variables, by `id`, to `fit` numbers. A custom loop counts toward the previous `fit`.

    Attributes:
        current: The variables that steps have used since the latest `fit` began.
    """

    def __init__(self) -> None:
        self.current: set[int] = set()
        self._fit = 0
        self._last_fits: dict[int, int] = {}
        self._recent: set[int] = set()
        self._recorded: set[int] | None = None

    def begin_fit(self) -> None:
        self._fit += 1
        self.current, self._recorded = set(), None

    def forget_steps(self) -> None:
        """Discards the steps of a failed `fit`, which some workers may never have begun."""
        self.current, self._recent, self._recorded = set(), set(), None

    def record(self, variables: set[int]) -> None:
        """Records a step. Consecutive steps usually pass the same set, which must not change."""
        if variables is not self._recorded:
            self._recorded = variables
            self._last_fits.update(dict.fromkeys(variables, self._fit))
            self._recent |= variables
            self.current |= variables

    def last_fit(self, variable: int) -> int:
        return self._last_fits.get(variable, self._fit)

    def take_recent(self) -> set[int]:
        """Returns the variables that steps have used since the previous call."""
        recent, self._recent, self._recorded = self._recent, set(), None
        return recent
