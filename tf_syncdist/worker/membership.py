"""How a worker's part in a job begins and ends."""

import atexit
import contextlib
import logging
import os
import signal
import sys
import threading
import time
from collections.abc import Callable, Collection
from typing import Any, ClassVar, NamedTuple

from tf_syncdist.cluster import departures, failed_tasks, hung_process, terminal
from tf_syncdist.cluster.interrupts import InterruptWatcher, exit_now
from tf_syncdist.cluster.job_secrets import is_printed, link_key, status_link
from tf_syncdist.cluster.ports import STATUS_PORT_VARIABLE, STATUS_PROXY_VARIABLE, machine_of
from tf_syncdist.cluster.roles import ClusterRole, mark_as_worker
from tf_syncdist.cluster.service_process import ChildAggregator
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
from tf_syncdist.transport.connection.scout import Scout
from tf_syncdist.transport.session.session import Session, SessionConfig
from tf_syncdist.worker import job_status, refusal
from tf_syncdist.worker.fatal_errors import ExitCause, cause_of
from tf_syncdist.worker.script_ending import last_line

# How long a worker that is done stays for those that are behind it. Worker 0 stays longer where
# the service is its child, since the others cannot do without it.
_STAY_SECONDS = 60.0

# For so long a worker waits for the service that it starts before it joins. Most often that is
# there at the same time as worker 0's, for which all have to wait.
_STANDBY_SECONDS = 10.0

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


class ScriptEnd(NamedTuple):
    """How the script is ending on a worker.

    Attributes:
        is_chief: See `Departure`.
        ending: What is known of its outcome.
        has_results: Whether a restarted worker could restore results from this one.
        exited_fit: The `fit` in or before which it has called `sys.exit`, if the other workers
            must exit there too; else 0.
    """

    is_chief: bool
    ending: departures.Ending = departures.Ending.INTERRUPTED
    has_results: bool = False
    exited_fit: int = 0


class Membership:
    """Connects a worker to its job, starting the service where that is this worker's duty."""

    _open: ClassVar[set[Membership]] = set()
    # The services of jobs that this process has left.
    _left: ClassVar[set[int]] = set()
    # `None` while this worker is connecting.
    session: Session | None = None

    def __init__(
        self,
        role: ClusterRole,
        config: SessionConfig,
        print_report: bool,
        record_trace: str = "",
        status_port: int = 0,
    ) -> None:
        self.role = role
        self._pid = os.getpid()
        # Is called with the exception that ends the script, before this worker leaves the job.
        self.on_error: Callable[[ExitCause], None] = lambda cause: None
        self.script_end: Callable[[], ScriptEnd] = lambda: ScriptEnd(self.is_chief)
        self.before_leaving: Callable[[], None] = lambda: None
        self.after_leaving = contextlib.ExitStack()
        self._final_members: list[str] = []
        self._record_trace = record_trace
        self._status_port = status_port
        if not role.aggregators:
            seconds = min(departures.restart_seconds(), config.timeout_seconds)
            config = config._replace(restart_seconds=seconds)
        self._config = config
        # The exception with which the latest training call has ended, if it has failed.
        self.failure: ExitCause | None = None
        self._print_report = print_report
        self.attach(None)
        self.is_closed = self.is_exiting = False
        # Whether worker 0 had finished its script, or was still running it, when this worker left.
        self.has_chief_survived = False
        # Whether a worker that took part in the last step has not finished its script.
        self.has_failed_peer = False
        self._child: ChildAggregator | None = None
        self._goodbye = threading.Lock()
        self._ending = threading.Lock()
        self._interrupts = InterruptWatcher(self._interrupted)
        try:
            if not role.aggregators and role.task_index == 0:
                self._child = self._start_first_service()
                if status_port and STATUS_PROXY_VARIABLE not in os.environ:
                    host = role.address.rpartition(":")[0]
                    link = status_link(host, status_port, link_key(), config.credentials.uses_tls)
                    if not is_printed(link):
                        say(f"the status page is at {link}")
            elif role.address in (standby.address for standby in config.standbys):
                self._standby = threading.Thread(
                    target=self._stand_by, name="tf_syncdist_standby", daemon=True
                )
                self._standby.start()
                if not role.aggregators and config.has_rounds:
                    # When all workers are there, they choose the services that add up gradients.
                    self._standby.join(_STANDBY_SECONDS)
            self.session = self._join(config)
        except BaseException as e:
            if self._child is not None:
                self._child.close()
            self._interrupts.close()
            departures.record(is_cut_off=cause_of(e).is_cut_off)
            if isinstance(e, AggregatorUnreachableError):
                # It is about another task, and nobody should have to look for that in a traceback.
                e.with_traceback(None)
            raise
        departures.retract()
        self.session.on_evicted = self._exit_as_hung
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
        return self.role.task_index == (0 if self.session is None else self.session.chief)

    def _tell(self, text: str) -> None:
        # Reminders that the job is waiting would interrupt the user's typing in a debugger.
        is_expected = "waiting for" in text and terminal.seconds_since_prompt() < _PROMPT_SECONDS
        if self.is_chief and not is_expected:
            say(text)
        else:
            _log.info(text)

    def _stand_by(self) -> None:
        """Starts a service that can take the job over if the machine is lost that has it."""
        try:
            # A worker needs no certificate, and nobody has asked for a service that misses one.
            self._config.credentials.tls_context(serves=True)
            child = self._start_service(_log.info)
        except (SyncDistError, OSError) as e:
            tell = say if isinstance(e, AggregatorUnreachableError) else _log.info
            tell(f"continuing without an aggregator on this machine: {e}")
            return
        with self._ending:
            if not self.is_closed:
                self._child = child
                return
        child.close()

    def _start_first_service(self) -> ChildAggregator:
        """Starts worker 0's service; if a job has its port, the error says which."""
        try:
            return self._start_service(say)
        except AggregatorUnreachableError:
            address = self.role.address
            refusal = Scout(self._config).refusal_at(address)
            if not refusal:
                raise
        raise AggregatorUnreachableError(f"The port of {address} is in use. {refusal}")

    def _start_service(self, on_event: Callable[[str], None]) -> ChildAggregator:
        credentials = self._config.credentials
        return ChildAggregator(
            self.role.address,
            credentials.insecure,
            self._config.connect_timeout_seconds,
            tls=credentials.uses_tls,
            variables={**credentials.variables(), STATUS_PORT_VARIABLE: str(self._status_port)},
            # Another machine may see the same file.
            record_trace=self._record_trace if self.role.task_index == 0 else "",
            cluster=self.role.addresses,
            on_event=on_event,
        )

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

    def _interrupted(self, number: signal.Signals) -> None:
        if number == signal.SIGTERM and self._child is not None:
            # Whoever ends a job may send the signal to the service as well.
            self._child.stop_restarting()
        if self.session is None:
            # There the main thread can be interrupted.
            return
        if number == signal.SIGTERM:
            # A warning, most often: the machine is needed for something else.
            # After Ctrl-C, it comes from the launcher instead.
            self._say_goodbye(_REASONS[self.interrupted or number])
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

    def _say_goodbye(self, reason: int, fault: pb.Fault = pb.NO_FAULT) -> None:
        if self._goodbye.acquire(blocking=False):
            run = self._controller.run if self._controller is not None else 0
            end = self.script_end()
            has_succeeded = end.is_chief and end.ending is departures.Ending.RETURNED
            if end.ending is departures.Ending.RETURNED:
                fault = pb.NO_FAULT
            elif reason == pb.FINISHED and self.is_exiting and self.failure is None:
                fault = last_line.fault
            elif fault == pb.FAILING_EXIT:
                why = "a restart would skip its `sys.exit` in `fit`" * departures.will_restart()
                departures.record(exit_of=self.role.task_index, refusal=why)
            self.session.goodbye(
                reason, run, ends_script=has_succeeded, exited_fit=end.exited_fit, fault=fault
            )
            self._final_members = self._addresses(self.session.final_members())
            left_at = self.session.left_at.copy()
            departures.record(
                step=run,
                final_members=self._final_members,
                is_chief=end.is_chief,
                has_finished=reason == pb.FINISHED,
                missed_workers=[] if self.session.config.elastic else None,
                left_at={a: left_at[w] for w, a in enumerate(self.role.workers) if w in left_at},
            )

    def _record_examples(self) -> None:
        """Passes the job's count of examples to the launcher."""
        if counts := self.session.report().examples:
            left_out = examples.describe(map(examples.ExampleCount.of, counts))
            departures.record_examples(left_out, sorted(self._missed_workers(counts)))

    def _missed_workers(self, counts: Collection[pb.ExampleCount]) -> set[int]:
        """Returns the workers whose absence has left examples out, or may have without a count."""
        if not (counts or self.session.config.elastic):
            return set(range(self.role.num_workers))
        return {worker for count in counts for worker in count.absent_workers}

    def _addresses(self, workers: Collection[int]) -> list[str]:
        return [address for worker, address in enumerate(self.role.workers) if worker in workers]

    def _stay(self, for_chief: bool) -> None:
        """Serves the workers that are behind or being restarted, until the job has ended."""
        session, began_at = self.session, time.monotonic()
        serves_restarts = self.script_end().has_results and departures.job_has_restarts()
        # The launcher reports a failure if one of these does not finish its script.
        final_members = session.final_members()

        def restarting() -> set[int]:
            is_recent = time.monotonic() - began_at < _STAY_SECONDS
            # A refused worker 0 will not return, and its aggregator exits with it.
            chief = set() if session.has_resignation else {0}
            awaited = chief.union(final_members if is_recent else ()) - {self.role.task_index}
            return {
                worker
                for worker, address in enumerate(self.role.workers if serves_restarts else ())
                if worker in awaited and not failed_tasks.how_it_failed(address)
            }

        is_host = self._child is not None and self.role.address in session.is_served_at
        seconds = _STAY_SECONDS
        if is_host or serves_restarts or for_chief:
            seconds = max(seconds, session.config.timeout_seconds)
        if session.wait_all_gone(seconds, self._controller.answer_state_requests, restarting):
            departures.record(absent=self._addresses(session.absent_at_end))
            self.has_chief_survived = 0 not in session.absent_at_end
            self.has_failed_peer = not final_members.isdisjoint(session.absent_at_end)
            session.dismiss()
        elif not session.has_failed:
            self.has_chief_survived = 0 in session.job_state.members
            say(
                f"some workers had not finished {seconds:g} s after this worker; leaving the job "
                "without waiting for them"
            )

    def _judge_job(self) -> None:
        """Fails worker 0 if the launcher would fail the job, because schedulers judge by it."""
        job, counts = self.session.job_state, ()
        # The job must fail even if the aggregator has exited.
        with contextlib.suppress(ServiceError):
            counts = self.session.report().examples if job.faults else ()
        needed = self.session.final_members() | self._missed_workers(counts)
        is_cut_short = getattr(self._controller, "is_cut_short", False)
        causes = job_status.failures(job, needed, is_cut_short)
        # A status that the script has chosen tells more.
        if causes and last_line.fault != pb.SCRIPT_ERROR:
            say(f"the job has failed: {'; '.join(causes)}. Check that worker's log")
            self.has_failed_peer = True
            job_status.fail_at_exit()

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
            controller = self._controller
            # TensorFlow wraps the controller's error in one of its own.
            error = (controller and controller.error) or getattr(sys, "last_value", None)
            cause = self.failure if error is None else cause_of(error)
            if cause is not None and cause.is_clean_exit:
                cause = None
            failed = controller is None or cause is not None
            if cause is not None and self.interrupted is None:
                departures.record(is_cut_off=cause.is_cut_off)
                self.on_error(cause)
                if cause.is_mismatch and self.script_end().ending is not departures.Ending.RETURNED:
                    refusal.avoid_restarts(self.session)
            if not failed and self.interrupted is None:
                controller.settle()
            run = controller.run if controller is not None else 0
            failed = failed or self.interrupted is signal.SIGTERM
            is_chief = self.is_chief
            reason = _REASONS[self.interrupted] if failed else pb.FINISHED
            has_timed_out = reason == pb.FAILED and isinstance(error, WaitTimeoutError)
            fault = cause.fault if cause is not None and reason == pb.FAILED else pb.NO_FAULT
            self._say_goodbye(pb.TIMED_OUT if has_timed_out else reason, fault)
            if failed:
                # If the script exits with 0 nevertheless, a restart would find no job.
                members = self._final_members
                absent = [a for a in self.role.workers if members and a not in members]
                departures.record(absent=absent)
            else:
                self._stay(stays_for_chief)
                exited_fit = self.script_end().exited_fit
                has_job_begun = 0 < exited_fit <= self.session.job_state.latest_fit
                if has_job_begun and departures.will_restart():
                    departures.record(refusal="its exit has ended the other workers' scripts")
                if departures.is_collected():
                    if is_chief and run:
                        self._record_examples()
                elif self.role.task_index == 0 and (run or self.session.job_state.epoch.fit):
                    self._judge_job()
                if self._print_report and is_chief and run:
                    print(self._final_report(), flush=True)
        except Exception as e:  # noqa: BLE001 - the program is over; this must not hide its result
            _log.debug("while leaving the job: %s", e)
        finally:
            self._interrupts.close()
            self._on_close()
            self._left.update(self.session.services)
            self.session.close()
            self.after_leaving.close()
            if self._child is not None:
                self._child.close(_REPORT_SECONDS if self._serves_report else 0.0)

    @property
    def _serves_report(self) -> bool:
        """Whether another worker prints the final report, which this worker's aggregator has."""
        session = self.session
        is_other_chief = session.has_resignation or not self.is_chief
        is_over = session.job_state.job_over is not None
        return is_over and is_other_chief and session.first.terms.address == self.role.address

    def _close_at_exit(self) -> None:
        self.is_exiting = True
        try:
            self.close()
        except KeyboardInterrupt, SystemExit:
            # Python would print what is raised here, and end with the status it had before.
            exit_now(self.interrupted or signal.SIGINT)
