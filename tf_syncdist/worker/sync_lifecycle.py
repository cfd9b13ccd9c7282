"""The life cycle of a worker in a synchronous job; see `fit_lifecycle.py`.

A worker never returns from a `fit` with anything but the job's result. One that was restarted, has
joined late or has fallen behind *lacks the state*, and proceeds by where the job is:

| the job | the worker |
|---|---|
| has completed the `fit` | restores its result from a peer, or raises `ResultUnavailableError` |
| is in the `fit` | starts at the job's epoch, and restores a peer's live state in its first step |
| has not begun it | starts with the others, which then broadcast all variables again |

A `fit` that a callback calls is *nested*. A late worker rejoins only the outermost `fit`, and
restores the result of each nested one until it reaches one together with its peers.
"""

import contextlib
import dataclasses
import time
from collections.abc import Callable, Collection, Iterator
from typing import NamedTuple, Protocol

from tf_syncdist.control import fit_progress
from tf_syncdist.errors import (
    AggregatorUnreachableError,
    ResultUnavailableError,
    ServiceError,
    SyncDistError,
    WaitTimeoutError,
)
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime.controller import RunController
from tf_syncdist.step.runtime.step_machine import Jump, Lag, Signal
from tf_syncdist.transport.collectives import value_trees
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.collectives.reductions import Combination
from tf_syncdist.transport.session.agreements import FIT_END
from tf_syncdist.transport.session.session import Session
from tf_syncdist.worker.decisions import JobDecisions
from tf_syncdist.worker.failures import FitFailures, describe, rebuild
from tf_syncdist.worker.fit_lifecycle import Fit, FitResult, FitStart, JobLifecycle, StartKind
from tf_syncdist.worker.interrupted_steps import OwnVariables
from tf_syncdist.worker.result_file import BUDGET_VARIABLE, ResultFile, budget_bytes
from tf_syncdist.worker.script_collectives import ScriptCollectives

_ARRIVAL = Collective("arrival at fit", pb.WAIT_FOR_CUTOFF_AND_WORKER_0)
_RESUMED = Collective("resumed workers", pb.WAIT_FOR_LIVE)

# After a failover, the coordinator may need this long to learn that a `fit` has ended.
_END_SECONDS = 5.0
# After a failover, a shard waits for a worker that stands aside until that worker says so again.
_REMINDER_SECONDS = 2.0


class LifecycleObserver(Protocol):
    """The parts of a worker that keep state for each `fit`."""

    def on_fit_begin(self, fit: int) -> None: ...

    def on_fit_end(self) -> None: ...

    def on_steps_skipped(self) -> None:
        """Called after a restored `fit`, whose steps no later reduction may include."""

    def on_fit_failed(self) -> None:
        """The same for a failed `fit`, whose steps some workers may never have begun."""

    def variables_after_failure(self) -> OwnVariables:
        """Returns what the workers compare after a failed `fit`, before their next step."""

    def on_workers_met(self, workers: Collection[int]) -> None:
        """Called with the workers that are known to have reached this point of the script."""


class _Ending(NamedTuple):
    """How a `fit` ended on one worker.

    Attributes:
        result: Its result; `None` if it failed before the model was built.
        step: The number of steps that the job had completed.
        last_number: The number of the last `fit` that its callbacks called, or else its own.
        error: The serialized `RaisedError` if it failed.
        worker: The index of that worker.
        trained_number: The value of `last_number` before the script's code for the end of training.
    """

    result: FitResult | None
    step: int
    last_number: int
    error: bytes | None
    worker: int
    trained_number: int


class SyncLifecycle(JobLifecycle):
    """Finds the start of each `fit`, shares its failure, and keeps or restores its result.

    Args:
        session: The worker's session.
        controller: Its step controller.
        observer: Is notified of the transitions.
        may_restart: Whether a failed worker may be restarted.
        warn: Logs a message for the user.
    """

    def __init__(
        self,
        session: Session,
        controller: RunController,
        observer: LifecycleObserver,
        may_restart: bool,
        warn: Callable[[str], None],
    ) -> None:
        script = ScriptCollectives(session, lambda: controller.run, self._before_collective, warn)
        super().__init__(session, controller, script)
        self.failures = FitFailures(
            session, controller, observer.on_fit_failed, observer.variables_after_failure
        )
        self.results = ResultFile(budget_bytes(), self._warn_of_lost_results)
        session.fit_results.serve(self.results)
        self._controller, self._state = controller, controller.state
        self._observer, self._warn = observer, warn
        self._worker = session.config.worker
        self._expects_new_processes = may_restart or session.config.elastic
        # The label of the latest call, and whether the script has skipped calls just before it.
        self._label, self._is_renumbered = 0, False
        # Whether the peers have synchronized variables that this worker has not.
        self._has_skipped_fits = False
        # Whether it has left a failed `fit` with weights that are older than the job's.
        self._has_stale_weights = False
        # The number and last step of a loop that the script has left early.
        self._abandoned: tuple[int, int] | None = None
        # `trained_number` and `last_number` of each open `fit`, as far as they are known.
        self._numbers: dict[int, tuple[int, int]] = {}

    def recover(self) -> None:
        self.failures.recover()

    def before_step(self) -> None:
        self.recover()
        if (fit := self.current) is None:
            return
        if fit.start.is_late and fit.begun is None:
            raise _step_outside_epochs(self._worker, fit.number)
        fit.decisions.before_step()

    @property
    def _lag(self) -> Lag:
        return self._controller.step.lag

    def _before_collective(self) -> None:
        self.recover()
        with self._controller.up_to_date():
            self._state.before_meeting()

    def _next_number(self, label: Callable[[], int]) -> int:
        with self._controller.up_to_date():
            if self.current is None:
                return self._outermost_number(label)
            # The peers may wait for a worker that first needs their state.
            self._state.before_meeting()
            self._label, self._is_renumbered = 0, False
            return self.number + 1

    def _outermost_number(self, label: Callable[[], int]) -> int:
        """Also recognizes a restarted script that skips calls, such as its finished folds."""
        expected = self.number + 1
        self._check_state(expected)
        # A reduction represents 53 bits exactly.
        self._label = label() % 2**53 if self._expects_new_processes else 0
        job, number = self._session.job_state, expected
        while self._is_other_call(number) and self._ends_soon(number):
            number += 1
        self._is_renumbered = number > expected
        if self._is_renumbered:
            # Its calls of `broadcast` would have returned the values for a skipped `fit`.
            if self.script.has_received_values or self._is_other_call(number):
                raise _other_call(self._worker, expected)
            self._controller.start_at(job.step_of(pb.FIT_COMPLETES, number - 1) or 0)
            self._observer.on_steps_skipped()
        return number

    def _is_other_call(self, fit: int) -> bool:
        """Returns whether the job's call of this number is not the one that this worker makes."""
        if not (self._lag.lacks_state and self._label):
            return False
        return self._session.job_state.labels.get(fit, 0) not in (0, self._label)

    def _ends_soon(self, fit: int) -> bool:
        session = self._session
        with session.changed:
            return session.changed.wait_for(lambda: session.job_state.has_ended(fit), _END_SECONDS)

    def _new_decisions(self) -> JobDecisions:
        return JobDecisions(self._session, self._controller, self.number)

    @contextlib.contextmanager
    def _running(self, fit: Fit) -> Iterator[None]:
        if self._abandoned is not None:
            self._session.ends.complete_fit(*self._abandoned)
            self._abandoned = None
        self._observer.on_fit_begin(fit.number)
        try:
            with (
                self._state.inside(fit.number),
                self._in_sections(fit),
                self.results.computing(fit.number),
                self._restoring(fit) if self._must_restore(fit) else self._training(fit),
            ):
                yield
        finally:
            self._skip_to_fit(self._numbers.pop(fit.number, (0, 0))[1])
            self._controller.handle(Signal.RELEASE)
            self._observer.on_fit_end()

    def _check_state(self, fit: int) -> None:
        """Finds out whether this worker lacks the job's training state."""
        session = self._session
        has_joined_late = session.wait_started().in_progress and fit == 1
        # A job completes a `fit` without a step if it restores the result from a checkpoint.
        is_completed = session.job_state.step_of(pb.FIT_COMPLETES, fit) is not None
        is_new = (has_joined_late or is_completed) and not session.exchanges.finished
        if is_new or self._controller.step.is_ahead:
            self._state.mark_missing()
        self._has_skipped_fits |= has_joined_late or self._lag.lacks_state

    def _skip_to_fit(self, number: int) -> None:
        if number > self.number:
            self._has_skipped_fits = True
            self._state.miss_fits()
        super()._skip_to_fit(number)

    def _must_restore(self, fit: Fit) -> bool:
        """Returns whether this worker does not train in a `fit`. Meets the peers in a nested one.

        A worker that is not level with its peers may have derived that call's data from other
        weights than theirs. It may also have built fewer models, so that its names differ.
        """
        state, job = self._state, self._session.job_state
        has_ended = job.has_ended(fit.number)
        if fit.outer is None:
            return self._lag.lacks_state and has_ended
        is_ahead = self._controller.step.is_ahead
        has_begun = has_ended or job.latest_fit >= fit.number
        if not (has_begun and (is_ahead or self._has_skipped_fits)):
            if is_ahead:
                state.mark_missing()
            self._meet_peers(fit)
            if not self._lag.lacks_state:
                return False
        self._has_skipped_fits = True
        end, lag = job.step_of(pb.FIT_COMPLETES, fit.number), self._lag
        # The restored state must also include the callbacks' state after this call.
        is_restored = end is not None and (end < lag.resume_at or lag.awaited is not None)
        if not (is_restored or (lag.lacks_state and has_ended)):
            state.stand_aside()
        return True

    # A `fit` that the job has completed.

    @contextlib.contextmanager
    def _restoring(self, fit: Fit) -> Iterator[None]:
        fit.start = FitStart(StartKind.COMPLETED)
        ending = self._fetch(fit, is_required=False)
        failure = self._session.job_state.failure_of(fit.number)
        if ending is None and failure is None:
            raise _result_is_gone(self._worker, fit.number)
        self._has_stale_weights |= ending is None
        with self.failures.shared(fit.number, listens=False):
            yield
            fit.apply_result()
            # The script must take the branch that it took on the other workers.
            if failure is not None:
                raise rebuild(failure.error, failure.worker)
            if ending is not None and ending.error is not None:
                raise rebuild(pb.RaisedError.FromString(ending.error), ending.worker)

    def _fetch(self, fit: Fit, is_required: bool) -> _Ending | None:
        """Sets `fit.result` to a peer's, and skips to the end of that `fit`."""
        # Two late workers must not wait for each other.
        self.results.stop_computing(fit.number)
        if fit.outer is None:
            data = self._session.fit_results.fetch(fit.number)
        else:
            data = self._await_nested(fit)
        if data is None:
            if is_required:
                raise _result_is_gone(self._worker, fit.number)
            return None
        ending = _Ending(*value_trees.from_buffer(memoryview(data)))
        fit.result = ending.result
        self._numbers[fit.number] = ending.trained_number, ending.last_number
        if fit.outer is not None:
            # The calls in `on_train_begin` precede the epoch in which this worker rejoins.
            self._controller.start_at(ending.step)
            self._controller.input.forget_passes()
        elif self._lag.lacks_state:
            self._controller.handle(Jump(ending.step))
            self._controller.input.forget_passes()
        self._observer.on_steps_skipped()
        if self._expects_new_processes:
            self.results.add(fit.number, [memoryview(data)])
        self._warn(
            f"worker {self._worker} restores the result of `fit` call {fit.number} from a peer, "
            "because the job has already completed that call"
        )
        return ending

    def _await_nested(self, fit: Fit) -> bytearray | None:
        """Fetches the result of a nested `fit`. Each of its epochs renews the deadline."""
        session, epoch, deadline = self._session, None, 0.0
        while True:
            began = time.monotonic()
            if epoch != session.job_state.epoch:
                epoch, deadline = session.job_state.epoch, began + session.config.timeout_seconds
            data = session.fit_results.fetch(fit.number, max_seconds=_REMINDER_SECONDS)
            # An earlier return means that no peer is computing the result.
            if data is not None or not began + _REMINDER_SECONDS <= time.monotonic() < deadline:
                return data
            if self._lag.lacks_state and not session.job_state.has_ended(fit.number):
                self._state.stand_aside()

    # A `fit` in which this worker trains.

    @contextlib.contextmanager
    def _training(self, fit: Fit) -> Iterator[None]:
        try:
            with self.failures.shared(fit.number):
                if fit.outer is None:
                    self._find_start(fit)
                yield
                is_complete = self._finish(fit)
        except Exception as error:
            self._end_with_error(fit, error)
            raise
        except GeneratorExit:
            self._abandon(fit)
            raise
        if not is_complete and fit.result is None:
            self._fetch_missed_part(fit)
        fit.apply_result()

    def _find_start(self, fit: Fit) -> None:
        epoch = fit_progress.epoch_of(self._session.job_state.epoch, fit.number)
        if self._lag.lacks_state and epoch is not None:
            fit.start = FitStart.rejoining(epoch)
            self._controller.start_at(epoch.step)
            # The epoch may have no step, if all of its examples are this worker's.
            self._observer.on_steps_skipped()
            self._controller.input.forget_passes()
        else:
            self._meet_peers(fit)

    def _meet_peers(self, fit: Fit) -> None:
        """Waits for the others at the start of a `fit`, and admits those that have skipped one."""
        session, controller, state = self._session, self._controller, self._state
        if not self._lag.lacks_state and 0 < self._lag.resume_at == controller.run:
            # It has restored the state after the previous call's last step. The job would not wait
            # for it until its next step, which is too late for the search for checkpoints.
            state.join_level(session.exchanges.lineage, state.rounds)
        position = (controller.run, session.exchanges.lineage, state.rounds)
        terms = [(Combination.LARGEST, self._has_skipped_fits), (Combination.ONE, position)]
        # The label is common if its maximum and its minimum among up-to-date workers are equal.
        extremes = [0, -(2**53)] if self._lag.lacks_state else [self._label, -self._label]
        terms.append((Combination.LARGEST, extremes))
        weight = float(not self._lag.lacks_state)
        met = session.collectives.reduce(self._arrival(fit), terms, weight)
        has_any_skipped, (step, lineage, rounds), (highest, negated_lowest) = met.values
        if self._label and not self._lag.lacks_state:
            session.ends.label_fit(fit.number, self._label if highest == -negated_lowest else 0)
        if self._is_renumbered and self._label != highest:
            raise _other_call(self._worker, fit.number)
        fit.leader = min(met.workers)
        controller.notices.follow(fit.leader)
        self._observer.on_workers_met(met.workers)
        is_level = self._worker in met.workers and step == controller.run
        has_job_begun = session.job_state.latest_fit >= fit.number
        if self._has_skipped_fits and (has_job_begun or not is_level):
            state.mark_missing()
            controller.start_at(step)
        if not has_any_skipped:
            return
        session.spread()
        state.reset()
        controller.input.restart(controller.run)
        if fit.outer is None:
            is_too_late = has_job_begun or self._has_stale_weights
            joins = self._lag.lacks_state and is_level and not is_too_late
        else:
            # The broadcast of a nested `fit` is no substitute for the state of the outer one.
            joins = self._has_skipped_fits and not self._lag.lacks_state
        if joins:
            state.join_level(lineage, rounds)
        self._has_skipped_fits = self._lag.lacks_state
        # The following collectives and rounds wait only for workers that have resumed.
        resumed = dataclasses.replace(_RESUMED, among=met.workers)
        session.collectives.barrier(resumed.at(controller.run, fit.number))

    def _arrival(self, fit: Fit) -> Collective:
        config, collective = self._session.config, _ARRIVAL.at(self._controller.run, fit.number)
        if config.elastic or not config.waits_for_all:
            return collective
        # No other worker would train on the examples of one that is restoring earlier results.
        patience = config.timeout_seconds / 2
        return dataclasses.replace(collective, wait=pb.WAIT_FOR_LIVE, patience_seconds=patience)

    def begin_epoch(self, fit: Fit, epoch: int) -> None:
        # Not earlier, so that the driver can name a setting that differs.
        if fit.start.is_late and self._is_other_call(fit.number):
            raise _other_call(self._worker, fit.number)
        super().begin_epoch(fit, epoch)

    def end_training(self, fit: Fit) -> None:
        # Until the peers have returned from `fit`, their callbacks may wait for this worker's.
        is_available = self._session.job_state.step_of(pb.FIT_COMPLETES, fit.number) is not None
        if fit.result is None and is_available and self._needs_result(fit):
            self._fetch_missed_part(fit)
        trained_number, _ = self._numbers.setdefault(fit.number, (self.number, 0))
        self._skip_to_fit(trained_number)
        super().end_training(fit)

    def _needs_result(self, fit: Fit) -> bool:
        return self._controller.step.is_ahead or fit.owner.has_missed_epochs

    def _fetch_missed_part(self, fit: Fit) -> None:
        if self._controller.step.is_ahead:
            self._state.mark_missing()
        self._fetch(fit, is_required=True)

    def _finish(self, fit: Fit) -> bool:
        """Waits while another worker can still fail the `fit`, and keeps its result if necessary.

        Returns:
            Whether this worker has computed the whole result itself, or has it from a checkpoint.
        """
        session, step, is_complete = (
            self._session,
            self._controller.run,
            not self._needs_result(fit),
        )
        terms = [(Combination.LARGEST, not is_complete), (Combination.ONE, fit.attachment)]
        is_needed = self._expects_new_processes
        # A wait with its own timeout evicts no worker; the chief may be exporting the model.
        fit_end = dataclasses.replace(FIT_END, timeout_seconds=session.config.timeout_seconds)
        # Training is complete, whatever happens to the job now.
        with contextlib.suppress(AggregatorUnreachableError, ServiceError, WaitTimeoutError):
            met = session.collectives.reduce(fit_end.at(step, fit.number), terms)
            is_any_incomplete, fit.attachment = met.values
            is_needed |= bool(is_any_incomplete) or len(met.workers) < session.config.num_workers
            is_chief_late = fit.leader != 0 or (self._worker == 0 and fit.start.is_late)
            has_job_moved_on = session.job_state.latest_fit > self.number
            fit.is_staggered |= is_chief_late or has_job_moved_on
            self._observer.on_workers_met(met.workers)
        if is_complete:
            if is_needed:
                self._keep(fit)
            session.ends.complete_fit(fit.number, step)
        return is_complete

    def _end_with_error(self, fit: Fit, error: Exception) -> None:
        """Keeps the state after an exception, which the script may catch as a search does."""
        if self._lag.lacks_state:
            self._has_stale_weights = True
            if self._session.job_state.failure_of(fit.number) is not None:
                self._has_stale_weights = self._fetch(fit, is_required=False) is None
                fit.apply_result()
        elif self._expects_new_processes and not isinstance(error, SyncDistError):
            self._keep(fit, describe(error).SerializeToString())

    def _abandon(self, fit: Fit) -> None:
        """Keeps the result of a custom loop that the script has left early.

        A `break` and an exception look the same here. So the job learns of the end only when the
        script trains again.
        """
        is_healthy = self._controller.error is None and not self._session.has_failed
        if is_healthy and self.number == fit.number and not self._needs_result(fit):
            if self._expects_new_processes or not self._session.config.waits_for_all:
                with self._controller.up_to_date():
                    self._keep(fit)
            self._abandoned = (fit.number, self._controller.run)

    def _keep(self, fit: Fit, error: bytes | None = None) -> None:
        trained_number, _ = self._numbers.get(fit.number, (self.number, 0))
        ending = _Ending(
            None, self._controller.run, self.number, error, self._worker, trained_number
        )
        try:
            result = fit.result or fit.owner.capture()
            buffers = value_trees.to_buffers(ending._replace(result=result))
        except Exception as cause:  # noqa: BLE001 - this worker's own training must not suffer
            if error is None:
                self._controller.notices.say_once(
                    f"the result of a `fit` call cannot be kept ({cause}). Training is not "
                    "affected, but a worker that needs it after a restart will fail"
                )
                return
            buffers = value_trees.to_buffers(ending)
        self.results.add(fit.number, buffers)

    def _warn_of_lost_results(self, why: str) -> None:
        self._controller.notices.say_once(
            f"not all results of `fit` calls are kept, because {why}. Training is not "
            "affected, but a worker that needs one after a restart will fail. Raise "
            f"{BUDGET_VARIABLE}, or set TMPDIR to a larger disk"
        )


def _other_call(worker: int, fit: int) -> ResultUnavailableError:
    return ResultUnavailableError(
        f"Worker {worker} cannot rejoin the job: its `fit` call {fit} has another model or other "
        "loop variables than the job's. If the script skips finished work when it restarts, remove "
        "that check, because completed calls return their results. Otherwise restart the whole job."
    )


def _step_outside_epochs(worker: int, fit: int) -> ResultUnavailableError:
    return ResultUnavailableError(
        f"Worker {worker} cannot rejoin the job: a callback of `fit` call {fit} takes a training "
        "step in `on_train_begin` or `on_train_end`, which the job has passed. Restart the whole "
        "job. To allow restarts, call `fit` there instead of `train_on_batch`."
    )


def _result_is_gone(worker: int, fit: int) -> ResultUnavailableError:
    return ResultUnavailableError(
        f"Worker {worker} has missed all or part of `fit` call {fit}, and no connected worker has "
        "that call's result. Restart the whole job; with tf_syncdist.callbacks.BackupAndRestore, "
        f"it resumes from its backups. If results were dropped for lack of space, raise "
        f"{BUDGET_VARIABLE}."
    )
