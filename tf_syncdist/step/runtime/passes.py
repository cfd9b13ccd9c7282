"""Computes a part of a batch in several passes, and adds their sums on the host. No TensorFlow.

Each pass executes the step's whole graph. In all but the last, the all-reduces only collect their
values and return zeros, and the update that the graph computes from those is undone.

If the step rules out passes, the worker refuses its part, and the round is repeated with the usual
shares. That needs all workers.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NoReturn

from tf_syncdist.errors import MissingExamplesError
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime.interfaces import Snapshot, StepRecord
from tf_syncdist.step.runtime.step_driver import StepDriver
from tf_syncdist.step.runtime.step_exchanges import Refusal, StepExchanges
from tf_syncdist.step.runtime.step_machine import Computed, Phase


class Passes:
    """Continues one step in several executions of its graph."""

    def __init__(self, driver: StepDriver, exchanges: StepExchanges) -> None:
        self._driver, self._exchanges = driver, exchanges
        self._saves_all = False
        self._saved: Snapshot | None = None

    @contextlib.contextmanager
    def saving_all(self) -> Iterator[None]:
        """Returns a context whose step first copies all that it writes to the host."""
        # A step that fails while it applies a deferred update could not be continued.
        with self._driver.up_to_date():
            self._saves_all = True
        try:
            yield
        finally:
            self._saves_all, self._saved = False, None

    def begin(self, site: StepRecord) -> None:
        """Called by the controller, once the variables have the values for a step."""
        if self._saves_all and self._saved is None:
            self._saved = site.variables_to_undo.snapshot_of_all()

    def retry(self, number: int) -> bool:
        """Undoes a failed execution of a step; returns whether another one can continue that step.

        The buckets that it has sent remain this worker's contribution.
        """
        step = self._driver.step
        if self._driver.error is not None or step.number != number or step.site is None:
            return False
        if step.phase is Phase.IDLE:
            return True
        snapshot = self._saved or step.attempt.snapshot
        if snapshot is None or not (step.computes and step.has_not_updated):
            return False
        snapshot.restore()
        self._exchanges.retry()
        self._driver.handle(step.attempt._replace(continues=True))
        return True

    @property
    def are_possible(self) -> bool:
        """Whether the step can be computed in passes, also after `retry`."""
        step = self._driver.step
        if step.site is None or not step.site.allows_passes:
            return False
        if not step.attempt.continues:
            return True
        lacks_accumulators = step.site.variables_to_undo.accumulations and self._saved is None
        return not (lacks_accumulators or step.sums.all_reduces > step.attempt.first_all_reduce)

    def refuse(self, take_pass: Callable[[], Any]) -> Any:
        """Makes the round incomplete. `take_pass` executes the graph on examples that fit."""
        driver, attempt = self._driver, self._driver.step.attempt
        if attempt.batch is None or (attempt.continues and attempt.on_absence != pb.REPEAT):
            self.give_up()
        done = driver.step.sums.all_reduces - attempt.first_all_reduce
        self._exchanges.refusal = refusal = Refusal(done if attempt.continues else 0)
        try:
            result = take_pass()
        finally:
            self._exchanges.refusal = None
        step = driver.step
        if step.contributes and not (refusal.is_sent or step.is_ahead):
            self.give_up()
        return result

    def give_up(self) -> NoReturn:
        """Raises the error for a part that fits neither into one pass nor into several."""
        raise MissingExamplesError(
            "A part of the batch that includes another worker's examples does not fit into memory, "
            "and this step can neither compute it in several passes nor be repeated. Run the job "
            "again with all workers; with `BackupAndRestore`, it resumes from the last backup. To "
            "survive the loss of a worker, use a smaller batch size."
        )

    def take(self, passes: Sequence[Callable[[], Any]], share: float) -> Any:
        """Executes the passes, whose shares add up to `share`; returns the last one's result."""
        driver = self._driver
        with self.saving_all():
            for take_pass in passes[:-1]:
                driver.handle(driver.step.attempt._replace(is_partial=True))
                try:
                    result = take_pass()
                finally:
                    driver.handle(driver.step.attempt._replace(is_partial=False))
                if not driver.step.attempt.continues:
                    # The round has closed, so the first pass has replayed the step.
                    return result
                assert self._saved is not None
                self._saved.restore_all_but_sums()
                driver.handle(Computed(share))
            return passes[-1]()
