"""Connects a worker to its job, and disconnects it when its script ends or is interrupted."""

import atexit
import contextlib
import functools
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable
from typing import Any, ClassVar

from tf_syncdist.cluster import departures, hung_process, terminal
from tf_syncdist.cluster.interrupts import InterruptWatcher, exit_now
from tf_syncdist.cluster.ports import machine_of
from tf_syncdist.cluster.roles import ClusterRole, mark_as_worker
from tf_syncdist.errors import (
    AggregatorUnreachableError,
    ServiceError,
    SyncDistError,
    WaitTimeoutError,
)
from tf_syncdist.observability import examples
from tf_syncdist.observability.lines import unfailing
from tf_syncdist.observability.reports import CutoffReport, Report, TimingReport, WorkerReport
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.session.session import Session, SessionConfig
from tf_syncdist.worker import refusal
from tf_syncdist.worker.fatal_errors import ExitCause, cause_of
from tf_syncdist.worker.leaving import Leaving, ScriptEnd
from tf_syncdist.worker.own_aggregator import OwnAggregator

# How long a worker waits before it asks whether the service of the job before has ended.
_PAUSE_SECONDS = 0.2
# How long a rejection may still come from the previous strategy's aggregator.
_HANDOVER_SECONDS = 30.0
# Worker 0 counts as waiting for the user if the launcher has seen it do so this recently.
_PROMPT_SECONDS = 1.0
# How long a worker keeps its coordinator after the job's end, so that the chief gets the report.
_REPORT_SECONDS = 3.0

# Why a worker leaves before its program is done, by the signal that it has received.
_REASONS = {None: pb.FAILED, signal.SIGTERM: pb.PREEMPTED, signal.SIGINT: pb.INTERRUPTED}

_log = logging.getLogger("tf_syncdist")


@unfailing
def say(text: str) -> None:
    """Logs a warning for the user, which appears on stderr by default."""
    _log.warning(text)


def _fields_of(message: Any, kind: Any) -> Any:
    """Returns what a message says as a named tuple."""
    return kind(*(getattr(message, name) for name in kind._fields))


class Interrupted(SyncDistError, StopIteration):
    """A wait was ended because the program is to end.

    TensorFlow writes no warning with a traceback for a StopIteration out of its graph. Nobody is
    to see this error: the main thread raises the signal's own exception in its place.
    """


class Membership:
    """A worker's connection to its job, with the aggregator that it may have to start.

    Attributes:
        leaving: After `close`, it says whether the chief has survived and whether a peer failed.
        on_error: Called with the exception that ends the script, before this worker leaves.
        failure: The exception with which the latest training call has ended, if it has failed.
    """

    _open: ClassVar[set[Membership]] = set()
    # The services of jobs that this process has left.
    _left: ClassVar[set[int]] = set()

    def __init__(
        self,
        role: ClusterRole,
        config: SessionConfig,
        print_report: bool,
        record_trace: str = "",
        status_port: int = 0,
    ) -> None:
        self.role, self._pid, self._print_report = role, os.getpid(), print_report
        self.on_error: Callable[[ExitCause], None] = lambda cause: None
        self.script_end: Callable[[], ScriptEnd] = lambda: ScriptEnd(self.is_chief)
        self.before_leaving: Callable[[], None] = lambda: None
        self.after_leaving = contextlib.ExitStack()
        if not role.aggregators:
            seconds = min(departures.restart_seconds(), config.timeout_seconds)
            config = config._replace(restart_seconds=seconds)
        self.failure: ExitCause | None = None
        self.attach(None)
        self.is_closed = self.is_exiting = self._has_joined = False
        self._aggregator = OwnAggregator(role, config, record_trace, status_port, say)
        self._goodbye, self._ending = threading.Lock(), threading.Lock()
        self._interrupts = InterruptWatcher(self._interrupted, announce=self._announce_sigterm)
        try:
            self._aggregator.start()
            self.session = self._join(config)
        except BaseException as e:
            self._aggregator.close()
            self._interrupts.close()
            departures.record(is_cut_off=cause_of(e).is_cut_off)
            if isinstance(e, AggregatorUnreachableError):
                # It is about another task, and nobody should have to look for that in a traceback.
                e.with_traceback(None)
            raise
        self.leaving, self._has_joined = Leaving(role, self.session, say), True
        departures.record_joining(needs_all_workers=config.has_rounds and not config.elastic)
        self.session.on_failed_aggregator(
            functools.partial(self._aggregator.take_over, self.session)
        )
        self.session.leave_when_evicted(self._exit_as_hung)
        hung_process.accept_hang_signal()
        self._open.add(self)
        mark_as_worker(True)
        atexit.register(self._close_at_exit)
        if machine_of(role.address) != machine_of(config.addresses[0]):
            # Else nothing is heard of it there until it is done.
            say(f"worker {role.task_index} has joined the job at {config.addresses[0]}")

    def _join(self, config: SessionConfig) -> Session:
        """Connects to the job, and not to the one before at the same addresses."""
        deadline = time.monotonic() + config.connect_timeout_seconds
        retry_until = min(deadline, time.monotonic() + _HANDOVER_SECONDS)
        while True:
            try:
                session = Session(config, self._tell, on_warning=say)
            except ServiceError as error:
                # The previous strategy's aggregator rejects other options until it has exited.
                if not (error.is_rejection and self._left) or time.monotonic() > retry_until:
                    raise
                time.sleep(_PAUSE_SECONDS)
                continue
            if not session.services & self._left:
                return session
            session.close()
            if time.monotonic() > deadline:
                raise AggregatorUnreachableError(
                    "The new strategy cannot connect: the aggregator of the previous "
                    f"strategy is still running at {config.addresses[0]}. Make sure that all "
                    "workers create the same number of strategies, in the same order."
                )
            time.sleep(_PAUSE_SECONDS)

    @property
    def is_chief(self) -> bool:
        return self.role.task_index == (self.session.chief if self._has_joined else 0)

    def _tell(self, text: str) -> None:
        # Reminders that the job is waiting would interrupt the user's typing in a debugger.
        is_expected = "waiting for" in text and terminal.seconds_since_prompt() < _PROMPT_SECONDS
        if self.is_chief and not is_expected:
            say(text)
        else:
            _log.info(text)

    @property
    def interrupted(self) -> signal.Signals | None:
        return self._interrupts.received

    def attach(
        self,
        controller: Any,
        report: Callable[[], object] | None = None,
        on_close: Callable[[], None] = lambda: None,
        on_interrupt: Callable[[], None] = lambda: None,
    ) -> None:
        """Names the controller whose runs this membership is about.

        At the end, what `report` returns is printed, by default the counts of rounds. If a signal
        is to end the program, `on_interrupt` ends waits that are not the session's, on another
        thread.
        """
        self._on_interrupt = on_interrupt
        self._on_close = on_close
        self._controller = controller
        self._final_report = report or self.report

    def _announce_sigterm(self) -> None:
        # A scheduler or the launcher may send SIGTERM to the aggregator too.
        self._aggregator.stop_restarting()
        if self._has_joined:
            # SIGTERM usually means a preemption, unless the launcher sends it after Ctrl-C.
            self._say_goodbye(_REASONS[self.interrupted or signal.SIGTERM])

    def _interrupted(self, number: signal.Signals) -> None:
        if not self._has_joined:
            # There the main thread can be interrupted.
            return
        self.session.cancel(Interrupted(f"The training step was interrupted by {number.name}."))
        self._on_interrupt()

    def _exit_as_hung(self, seconds: float) -> None:
        """Ends this process, because the coordinator has evicted it."""
        if not self._goodbye.acquire(blocking=False):
            return
        message = (
            f"worker {self.role.task_index} is evicted and exits, because it has hung for "
            f"{seconds:.0f} s. If the code below needs that long, increase `timeout_seconds`"
        )

        def end() -> None:
            # If the script wakes up, `close` must not end the aggregator before the handover.
            with self._ending:
                hung_process.exit_hung(message, self.session.leave_as_hung)

        threading.Thread(target=end, name="tf_syncdist_evicted").start()

    def _say_goodbye(self, reason: pb.Leave, fault: pb.Fault = pb.NO_FAULT) -> None:
        if self._goodbye.acquire(blocking=False):
            step = self._controller.run if self._controller is not None else 0
            may_have_failed = self.is_exiting and self.failure is None
            self.leaving.say_goodbye(self.script_end(), step, reason, fault, may_have_failed)

    def report(self) -> Report:
        reply, cutoff = self.session.report(), None
        if reply.HasField("cutoff"):
            # Some policies choose.
            cutoff = _fields_of(reply.cutoff, CutoffReport)
            if not reply.cutoff.HasField("expected_seconds"):
                cutoff = cutoff._replace(expected_seconds=None)
        return Report(
            reply.rounds,
            tuple(_fields_of(worker, WorkerReport) for worker in reply.workers),
            dict(reply.refused),
            cutoff,
            # Those that leave some of their work out know how much.
            getattr(self._controller, "used_work", tuple)(),
            self.session.idle_hosts,
            self.session.unreached,
            reply.inherited_rounds,
            _fields_of(reply.timing, TimingReport) if reply.HasField("timing") else None,
            self.session.late_hosts,
            self.session.config.waits_for_all,
            tuple(map(examples.ExampleCount.of, reply.examples)),
            self.session.config.elastic,
        )

    @classmethod
    def close_former(cls, role: ClusterRole) -> None:
        """Leaves the job of this process at the same addresses, as another one begins there."""
        for member in [m for m in cls._open if m.role.addresses == role.addresses]:
            member.close()

    def close(self, stays_for_chief: bool = False) -> None:
        """Says goodbye, stays for workers that are behind, and reports. May be called twice."""
        if os.getpid() != self._pid:
            # A forked child shares the worker's connections, and must not close them as it exits.
            return
        with self._ending:
            if self.is_closed:
                return
            self.is_closed = True
        self._open.discard(self)
        mark_as_worker(bool(self._open))
        atexit.unregister(self._close_at_exit)
        try:
            with contextlib.suppress(SyncDistError):
                self.before_leaving()
            self._leave(stays_for_chief)
        except Exception as e:  # noqa: BLE001 - the program is over; this must not hide its result
            _log.debug("while leaving the job: %s", e)
        finally:
            self._interrupts.close()
            self._on_close()
            self._left.update(self.session.services)
            self.session.close()
            self.after_leaving.close()
            self._aggregator.close(_REPORT_SECONDS if self._serves_report else 0.0)

    def _leave(self, stays_for_chief: bool) -> None:
        controller = self._controller
        # TensorFlow wraps the controller's error in one of its own.
        error = (controller and controller.error) or getattr(sys, "last_value", None)
        cause = self.failure if error is None else cause_of(error)
        if cause is not None and cause.is_clean_exit:
            cause = None
        if cause is not None and self.interrupted is None:
            departures.record(is_cut_off=cause.is_cut_off)
            self.on_error(cause)
            if cause.is_mismatch and self.script_end().ending is not departures.Ending.RETURNED:
                refusal.avoid_restarts(self.session)
        if controller is not None and cause is None:
            with contextlib.nullcontext() if self.interrupted else controller.up_to_date():
                if self.interrupted is not signal.SIGTERM:
                    self._finish(controller.run, stays_for_chief)
                    return
        reason = _REASONS[self.interrupted]
        has_timed_out = reason == pb.FAILED and isinstance(error, WaitTimeoutError)
        fault = cause.fault if cause is not None and reason == pb.FAILED else pb.NO_FAULT
        self._say_goodbye(pb.TIMED_OUT if has_timed_out else reason, fault)
        self.leaving.record_failure()

    def _finish(self, step: int, stays_for_chief: bool) -> None:
        is_chief = self.is_chief
        self._say_goodbye(pb.FINISHED)
        own = self._aggregator
        is_host = own.has_started and own.address in self.session.is_served_at
        answer_requests = self._controller.answer_state_requests
        self.leaving.stay(self.script_end(), is_host or stays_for_chief, answer_requests)
        self.leaving.record_outcome(self.script_end(), step, is_chief)
        if self._print_report and is_chief and step:
            print(self._final_report(), flush=True)

    @property
    def _serves_report(self) -> bool:
        """Whether another worker prints the final report, which this worker's aggregator has."""
        session, own = self.session, self._aggregator
        is_other_chief = session.has_resignation or not self.is_chief
        is_over = session.job_state.job_over is not None
        is_host = own.has_started and session.first.terms.address == own.address
        return is_over and is_other_chief and is_host

    def _close_at_exit(self) -> None:
        self.is_exiting = True
        try:
            self.close()
        except KeyboardInterrupt, SystemExit:
            # Python would print what is raised here, and end with the status it had before.
            exit_now(self.interrupted or signal.SIGINT)
