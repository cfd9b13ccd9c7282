"""Sends the increments of a step's metrics with its gradients, and updates their totals.

`totals.py` has the arithmetic. The totals change only once a round is complete, so an attempt that
is discarded leaves no trace in them.
"""

import contextlib
import dataclasses
from collections.abc import Iterator, Sequence
from typing import Any

import numpy as np

from tf_syncdist.step.runtime.interfaces import Carried
from tf_syncdist.step.runtime.step_machine import Step
from tf_syncdist.step.runtime.totals import Total


@dataclasses.dataclass(eq=False)
class RoundTotals:
    """The totals after one step. The logs of that step keep this object, to be read at any time.

    Attributes:
        step: The step's number.
        carried: Its variables.
        totals: Their records.
        own: This worker's values of them when it sent the increments.
        values: Their values over all workers; `None` until the sums have arrived.
        logs: The means of the step's other logs, from then on.
    """

    step: int
    carried: Carried
    totals: Sequence[Total]
    own: Sequence[np.ndarray]
    values: list[np.ndarray] | None = None
    logs: dict[str, float] = dataclasses.field(default_factory=dict)


class Increments:
    """Follows the passes of a worker's steps. The controller calls the methods in their order.

    Attributes:
        latest: The last step that has sent increments.
        share: The fraction of the batch that the passes of the current attempt have computed.
        logs: The sum of their logs, each multiplied by its pass's fraction.
    """

    def __init__(self, worker: int) -> None:
        self.latest: RoundTotals | None = None
        self.share = 0.0
        self.logs: np.ndarray | float = 0.0
        self._worker = worker
        self._carried: Carried | None = None
        self._pass_share = 0.0
        # While a pass computes examples that must not count, the variables' values before it.
        self._before: list[np.ndarray] | None = None
        # Whether the metrics and the logs of the current pass are needed.
        self._needs_metrics = self._needs_logs = True
        # Whether the variables lack steps that their totals have.
        self._is_behind = False
        # `share` and `logs` as the latest step has sent them.
        self._sent: tuple[float, np.ndarray | float] = 0.0, 0.0

    @contextlib.contextmanager
    def in_call(self) -> Iterator[None]:
        """Returns the context of a Keras call, after which the enclosing one continues."""
        outer = self.latest, self._carried
        try:
            yield
        finally:
            self.latest, self._carried = outer

    @property
    def log_keys(self) -> Sequence[str]:
        return () if self._carried is None else self._carried.layout.log_keys

    def begin_step(self, carried: Carried | None) -> None:
        self._carried, self.share, self.logs = carried, 0.0, 0.0

    def begin_attempt(self, keeps_values: bool) -> None:
        """Starts a repetition, in which this worker may send its first attempt's values again."""
        self.share, self.logs = self._sent if keeps_values else (0.0, 0.0)

    @contextlib.contextmanager
    def of_earlier(self, needs_metrics: bool, needs_logs: bool) -> Iterator[None]:
        """Returns a context whose passes compute an earlier batch of an update again."""
        if needs_logs:
            self.begin_attempt(keeps_values=False)
        self._needs_metrics, self._needs_logs = needs_metrics, needs_logs
        try:
            yield
        finally:
            self._needs_metrics = self._needs_logs = True

    def begin_pass(self, step: Step, share: float) -> None:
        """Starts an execution of the graph with a fraction of the batch."""
        self._carried = carried = step.site.carried if step.site else None
        self._before = None
        if carried is None:
            return
        totals = carried.totals()
        if self._is_behind and step.previous is None and not step.attempt.is_repeat:
            self._catch_up(carried, totals)
        counts = step.computes and step.contributes and share > 0
        self._pass_share = share if counts and self._needs_logs else 0.0
        self.share += self._pass_share
        self._is_behind |= not counts
        if step.computes and not (counts and self._needs_metrics):
            self._before = carried.read()

    def add_logs(self, values: np.ndarray) -> None:
        if self._pass_share:
            self.logs = self.logs + values * self._pass_share

    def send(self, step: int, carried: Carried) -> np.ndarray:
        """Returns this worker's contribution. The graph must have completed its writes."""
        totals, own = carried.totals(), self._before or carried.read()
        if self.latest is None or self.latest.step != step:
            self.latest = RoundTotals(step, carried, totals, own)
        self.latest.carried, self.latest.totals, self.latest.own = carried, totals, own
        self._sent = self.share, self.logs
        return carried.layout.pack(totals, own, self._worker, *self._sent)

    def end_pass(self) -> None:
        if self._carried is not None and self._before is not None:
            self._carried.write(self._before)
        self._before = None

    def receive(self, step: int, sums: Any) -> None:
        if (latest := self.latest) is not None and latest.step == step:
            latest.values = latest.carried.layout.unpack(latest.totals, sums)
            latest.logs = latest.carried.layout.logs_of(sums)

    def commit(self, step: int) -> None:
        """Updates the totals, because all results of a step are complete."""
        latest = self.latest
        if latest is None or latest.step != step or latest.values is None:
            return
        for total, value, own in zip(latest.totals, latest.values, latest.own, strict=True):
            total.value, total.own = value, own

    def discard_uncounted(self, carried: Carried) -> None:
        """Drops what no round has carried yet, because other workers compute those examples."""
        carried.write([total.own for total in carried.totals()])

    def _catch_up(self, carried: Carried, totals: Sequence[Total]) -> None:
        """Gives the variables their totals, in case the step reads or overwrites them."""
        columns = zip(totals, carried.read(), carried.layout.columns, strict=True)
        carried.write([total.including(own, column.combination) for total, own, column in columns])
        for total in totals:
            total.own = total.value
        self._is_behind = False

    # State transfers.

    def read_for_peer(self) -> list[tuple[str, np.ndarray | None]]:
        if (carried := self._carried) is None:
            return []
        pairs = zip(carried.layout.columns, carried.known_totals(), strict=True)
        return [(column.name, None if total is None else total.value) for column, total in pairs]

    def restore(self, received: Sequence[tuple[str, np.ndarray | None]] | None) -> None:
        """Adopts a peer's totals, if they are those of the same model."""
        if (carried := self._carried) is None or not received:
            return
        columns = carried.layout.columns
        if [column.name for column in columns] != [name for name, _ in received]:
            return
        pairs = zip(carried.totals(), received, strict=True)
        values = [total.value if value is None else np.array(value) for total, (_, value) in pairs]
        if all(value.shape == column.shape for value, column in zip(values, columns, strict=True)):
            carried.write(values)
            for total, value in zip(carried.totals(), values, strict=True):
                total.value = total.own = value
