"""Reports the end of a worker's script to the job and the launcher, and waits for the peers."""

import contextlib
import time
from collections.abc import Callable, Collection
from typing import NamedTuple

from tf_syncdist.cluster import departures, failed_tasks
from tf_syncdist.cluster.roles import ClusterRole
from tf_syncdist.errors import ServiceError
from tf_syncdist.observability import examples
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.session.session import Session
from tf_syncdist.worker import job_status
from tf_syncdist.worker.script_ending import last_line

# How long a worker that has finished stays for those that are behind it. It stays longer if they
# need its aggregator or its results.
_STAY_SECONDS = 60.0


class ScriptEnd(NamedTuple):
    """How the script is ending on a worker.

    Attributes:
        is_chief: See `Departure`.
        ending: What is known of its outcome.
        has_results: Whether a restarted worker could restore results from this one.
        exited_fit: The `fit` in or before which it has called `sys.exit`, if the other workers
            must exit there too; else 0.
        is_cut_short: Whether a step has done nothing, because another worker's script had ended.
    """

    is_chief: bool
    ending: departures.Ending = departures.Ending.INTERRUPTED
    has_results: bool = False
    exited_fit: int = 0
    is_cut_short: bool = False


class Leaving:
    """The steps by which a worker leaves its job, in their order. `warn` logs for the user.

    Attributes:
        has_chief_survived: Whether worker 0 had finished its script, or was still running it.
        has_failed_peer: Whether a worker of the last step has not finished its script.
        lacks_examples: Whether the job has failed because a lost worker's examples are missing.
    """

    def __init__(self, role: ClusterRole, session: Session, warn: Callable[[str], None]) -> None:
        self.has_chief_survived = self.has_failed_peer = self.lacks_examples = False
        self._role, self._session, self._warn = role, session, warn
        self._final_members: list[str] = []

    def say_goodbye(
        self, end: ScriptEnd, step: int, reason: pb.Leave, fault: pb.Fault, may_have_failed: bool
    ) -> None:
        """With `may_have_failed`, the process is exiting for a cause that `fit` has not seen."""
        session, has_returned = self._session, end.ending is departures.Ending.RETURNED
        if has_returned:
            fault = pb.NO_FAULT
        elif reason == pb.FINISHED and may_have_failed:
            fault = last_line.fault
        elif fault == pb.FAILING_EXIT:
            why = "a restart would skip its `sys.exit` in `fit`" * departures.will_restart()
            departures.record(exit_of=self._role.task_index, refusal=why)
        ends_script = end.is_chief and has_returned
        session.goodbye(
            reason, step, ends_script=ends_script, exited_fit=end.exited_fit, fault=fault
        )
        self._final_members = self._addresses(session.final_members())
        left_at = session.left_at.copy()
        departures.record(
            step=step,
            final_members=self._final_members,
            is_chief=end.is_chief,
            has_finished=reason == pb.FINISHED,
            missed_workers=[] if session.config.elastic else None,
            left_at={a: left_at[w] for w, a in enumerate(self._role.workers) if w in left_at},
        )

    def record_failure(self) -> None:
        """If the script exits with 0 nevertheless, a restart would find no job."""
        members = self._final_members
        departures.record(absent=[a for a in self._role.workers if members and a not in members])

    def stay(self, end: ScriptEnd, is_needed: bool, answer_requests: Callable[[], None]) -> None:
        """Serves the workers that are behind or being restarted, until the job has ended."""
        session, began_at = self._session, time.monotonic()
        serves_restarts = end.has_results and departures.job_has_restarts()
        # The launcher reports a failure if one of these does not finish its script.
        final_members = session.final_members()

        def restarting() -> set[int]:
            is_recent = time.monotonic() - began_at < _STAY_SECONDS
            # A refused worker 0 will not return, and its aggregator exits with it.
            chief = set() if session.has_resignation else {0}
            awaited = chief.union(final_members if is_recent else ()) - {self._role.task_index}
            # When the chief exits, the launcher gives up the hosts that are down.
            has_chief_finished = end.is_chief or session.job_state.has_script_ended
            return {
                worker
                for worker, address in enumerate(self._role.workers if serves_restarts else ())
                if worker in awaited
                and not failed_tasks.how_it_failed(address)
                and not (has_chief_finished and failed_tasks.is_host_down(address))
            }

        seconds = _STAY_SECONDS
        if is_needed or serves_restarts:
            seconds = max(seconds, session.config.timeout_seconds)
        if session.wait_all_gone(seconds, answer_requests, restarting):
            absent = self._addresses(session.absent_at_end)
            finished = [address for address in self._role.workers if address not in absent]
            departures.record(absent=absent, finished=finished)
            self.has_chief_survived = 0 not in session.absent_at_end
            self.has_failed_peer = not final_members.isdisjoint(session.absent_at_end)
            session.dismiss()
        elif not session.has_failed:
            self.has_chief_survived = 0 in session.job_state.members
            self._warn(
                f"some workers had not finished {seconds:g} s after this worker; leaving the job "
                "without waiting for them"
            )

    def record_outcome(self, end: ScriptEnd, step: int, is_chief: bool) -> None:
        """Gives the launcher what it needs to judge the job, or else judges it on worker 0."""
        job = self._session.job_state
        if 0 < end.exited_fit <= job.latest_fit and departures.will_restart():
            departures.record(refusal="its exit has ended the other workers' scripts")
        if not departures.is_collected():
            if self._role.task_index == 0 and (step or job.epoch.fit):
                self._judge_job(end.is_cut_short)
            elif self._role.task_index and self._strands_worker_0:
                self._fail_job("worker 0 has failed, and no restart has finished its script")
        elif is_chief and step and (counts := self._session.report().examples):
            left_out = examples.describe(map(examples.ExampleCount.of, counts))
            departures.record_examples(left_out, sorted(self._missed_workers(counts)))

    def _judge_job(self, is_cut_short: bool) -> None:
        """Fails worker 0 if the launcher would fail the job, because schedulers judge by it."""
        job = self._session.job_state
        counts: Collection[pb.ExampleCount] = ()
        # The job must fail even if the aggregator has exited.
        with contextlib.suppress(ServiceError):
            counts = self._session.report().examples if job.faults else ()
        missed = self._missed_workers(counts)
        causes = job_status.failures(job, self._session.final_members() | missed, is_cut_short)
        self.lacks_examples = bool(causes and (missed or is_cut_short))
        # A status that the script has chosen tells more, unless it would cause restarts.
        if causes and last_line.fault != pb.SCRIPT_ERROR:
            self._fail_job("; ".join(causes))
        elif last_line.fault == pb.SCRIPT_ERROR and departures.will_restart():
            self._warn(
                "the job has failed: worker 0 has called `sys.exit` with an error. It exits with "
                f"{job_status.JOB_FAILED_STATUS} instead, because a restart would find no job"
            )
            job_status.fail_at_exit()

    @property
    def _strands_worker_0(self) -> bool:
        """Whether a scheduler would keep restarting a failed worker 0 after this one has left."""
        has_failed = 0 in self._session.job_state.faults and not self.has_chief_survived
        # A refused worker 0 idles, and then reports the job's status itself.
        return has_failed and departures.will_restart() and not self._session.has_resignation

    def _fail_job(self, cause: str) -> None:
        self._warn(f"the job has failed: {cause}. Check that worker's log")
        self.has_failed_peer = True
        job_status.fail_at_exit()

    def _missed_workers(self, counts: Collection[pb.ExampleCount]) -> set[int]:
        """Returns the workers whose absence has left examples out, or may have without a count."""
        if not (counts or self._session.config.elastic):
            return set(range(self._role.num_workers))
        return {worker for count in counts for worker in count.absent_workers}

    def _addresses(self, workers: Collection[int]) -> list[str]:
        return [address for worker, address in enumerate(self._role.workers) if worker in workers]
