"""Decides whether a worker that ends as the chief can vouch for all chief-only code. No I/O.

A script skips `if strategy.is_chief: model.save(...)` on the other workers. If the chief is lost
before it gets there, its successor finishes the script, and yet no worker has saved that model.
"""

from collections.abc import Collection


class ChiefDuty:
    """Tracks the chiefs to which this worker has left code that they may not have run."""

    def __init__(self) -> None:
        self._unconfirmed: set[int] = set()
        # The chief and the step when the script last read `is_chief` as false, outside of `fit`.
        self._latest: tuple[int, int] | None = None

    def leave_to(self, chief: int, step: int) -> None:
        if self._latest is None or self._latest[1] != step:
            self._latest = (chief, step)

    def end_section(self, step: int) -> None:
        """Records that a `fit` begins or that the script ends, after `step` steps."""
        latest, self._latest = self._latest, None
        # A read between the steps of a custom loop guards logs, which the successor continues.
        if latest is not None and latest[1] == step:
            self._unconfirmed.add(latest[0])

    def confirm(self, workers: Collection[int]) -> None:
        """Records that these workers have run the script up to this point."""
        self._unconfirmed -= set(workers)

    @property
    def is_fulfilled(self) -> bool:
        return not self._unconfirmed
