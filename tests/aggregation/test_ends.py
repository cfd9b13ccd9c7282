"""Where an input pass of unknown length ends."""

import pytest

from tf_syncdist import cutoff
from tf_syncdist.aggregation.coordination.ends import Ends
from tf_syncdist.aggregation.rounds.rounds import Outcome, Rounds
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.worker import job_status

from .contributing import send, shard_with, told


class Job:
    """Workers that have done some runs without an exchange, and are in the next one."""

    def __init__(self, num_workers: int, needed: int, run: int = 5) -> None:
        self.rounds = Rounds(num_workers, cutoff.BackupWorkers(num_workers - needed))
        self.shard = shard_with(self.rounds)
        self.ends = Ends(self.shard)
        for done in range(run):
            for worker in range(num_workers):
                self.rounds.finish(worker, done, 0, Outcome.CONTRIBUTED)

    @property
    def ended(self) -> dict[int, int]:
        """Where passes end, by their names."""
        decided = self.rounds.quorum.state.message.decided
        return {end.about: end.step for end in decided if end.kind == pb.PASS_ENDS}

    def lack(self, worker: int, run: int, input_pass: int = 0, is_common: bool = False) -> int:
        """Lets a worker have no input from a run on; returns how many slices that closes."""
        said = pb.EnterPass(input_pass=input_pass, end=run, is_common=is_common)
        return len(self.ends._on_enter_pass(worker, said))

    def leave(self, worker: int) -> None:
        """Lets a worker leave the job."""
        self.rounds.roster.leave(worker)
        self.ends.decide()


def test_who_computes_with_its_last_batch_ends_the_pass_before_the_next_run() -> None:
    job = Job(3, needed=3)
    job.lack(1, 6, is_common=True)
    assert job.ended == {0: 6}
    for worker in range(3):
        closed = send(job.rounds, worker, run=5).closed
    assert len(closed[0].contributors) == 3


def test_where_the_end_is_found_late_the_run_that_others_may_be_in_is_the_last_one() -> None:
    job = Job(3, needed=3)
    send(job.rounds, 1, run=5)
    job.lack(0, 5, is_common=True)
    assert job.ended == {0: 6}
    assert job.lack(2, 5, is_common=True) == 1, "the round waits for nobody else"
    assert job.ended == {0: 6}


def test_a_run_for_which_nobody_has_input_does_not_take_place() -> None:
    job = Job(3, needed=3)
    for worker in range(3):
        job.lack(worker, 5)
    assert job.ended == {0: 5}


def test_own_inputs_end_with_the_longest() -> None:
    job = Job(4, needed=4)
    for worker, end in [(3, 5), (0, 6), (1, 6)]:
        job.lack(worker, end)
    assert not job.ended
    job.lack(2, 9)
    assert job.ended == {0: 9}


@pytest.mark.parametrize(("needed", "zeros"), [(4, 2), (3, 1), (2, 0)])
def test_finished_workers_of_a_custom_loop_count_as_zeros(needed: int, zeros: int) -> None:
    job = Job(4, needed)
    for worker in (0, 1):
        job.ends._on_enter_pass(worker, pb.EnterPass(end=5, counts_as_zeros=True))
    send(job.rounds, 2, run=5)
    assert [closed.zeros for closed in send(job.rounds, 3, run=5).closed] == [zeros]
    # A finished worker may compute the closed step, as to trace it. It still has no input.
    send(job.rounds, 0, run=5)
    assert job.rounds.to_come(6) == {2, 3}


def test_where_all_read_the_same_the_first_end_is_that_of_all() -> None:
    job = Job(4, needed=2)
    job.lack(3, 6, is_common=True)
    assert job.ended == {0: 6}
    job.ends._on_enter_pass(0, pb.EnterPass(input_pass=6))
    # What was known of the last pass says nothing about the next one.
    job.lack(3, 8, input_pass=6)
    assert job.ended == {0: 6}


def test_a_pass_ends_when_the_last_worker_with_input_leaves() -> None:
    job = Job(4, needed=2)
    job.lack(0, 5)
    job.lack(1, 5)
    job.leave(2)
    assert not job.ended
    job.leave(3)
    assert job.ended == {0: 5}, "whoever had input for run 5 is gone"
    assert job.lack(3, 5) == 0


def test_a_pass_ends_before_a_run_that_nobody_is_left_to_finish() -> None:
    job = Job(2, needed=1)
    job.lack(0, 5)
    assert send(job.rounds, 1, run=5).closed
    job.leave(1)
    assert job.ended == {0: 5}


def test_who_waits_in_a_pass_that_others_have_left_is_released() -> None:
    job = Job(4, needed=2)
    job.lack(0, 5)
    job.ends._on_enter_pass(1, pb.EnterPass(input_pass=3))
    assert job.ended == {0: 5}
    assert job.rounds.to_come(5) == {0, 1, 2, 3}
    job.lack(2, 6, input_pass=1)
    assert job.ended == {0: 5, 1: 6}, "it comes late to where the others have left"


@pytest.mark.parametrize("reports_first", [True, False])
def test_a_pass_includes_the_steps_of_a_worker_that_leaves_it_early(reports_first: bool) -> None:
    """A straggler has a batch left, and Keras ends its epoch at the length of the first one."""
    job = Job(3, needed=1)
    if reports_first:
        job.lack(0, 5)
    assert send(job.rounds, 2, run=5).closed
    job.rounds.finish(2, 5, 1, Outcome.CONTRIBUTED)
    job.ends._on_enter_pass(2, pb.EnterPass(input_pass=1))
    job.ends._on_enter_pass(2, pb.EnterPass(input_pass=6))
    job.lack(1, 5)
    assert job.ended[0] == 6


def test_who_has_no_input_is_told_of_runs_without_an_exchange() -> None:
    """It cannot compute them, and the next exchange may be one of the next pass."""
    job = Job(2, needed=2)
    job.rounds.finish(1, 5, 0, Outcome.CONTRIBUTED)
    job.lack(0, 5)
    job.lack(1, 6)
    assert job.ended == {0: 6}
    job.ends._on_enter_pass(1, pb.EnterPass(input_pass=6))
    job.ends.let_pass()
    (over,) = (
        m.step_over for m in told(job.shard.streams[0]) if m.WhichOneof("body") == "step_over"
    )
    assert (over.step, over.all_reduces, over.sent) == (5, 0, True)
    job.rounds.finish(0, 5, 0, Outcome.CONTRIBUTED)
    job.rounds.finish(1, 6, 0, Outcome.CONTRIBUTED)
    job.ends.let_pass()
    assert not told(job.shard.streams[0]), "it has input for run 6, in the next pass"


@pytest.mark.parametrize(
    "finished, over",
    [([(1, 3), (2, 5)], (3, 1)), ([(1, 5), (2, 3)], (3, 2)), ([(1, 0), (2, 4)], (4, 2))],
)
def test_the_job_is_over_where_the_shortest_program_ended(
    finished: list[tuple[int, int]], over: tuple[int, int]
) -> None:
    """A program without any run says nothing; who ended the job is told along."""
    job = Job(3, needed=1, run=0)
    for worker, run in finished:
        job.ends.finished(worker, run)
    state = job.rounds.quorum.state
    assert (state.job_over.step, state.job_over.worker) == over


def goodbye(fault: pb.Fault, step: int = 5, exited_fit: int = 0) -> pb.Goodbye:
    reason = pb.FINISHED if fault in (pb.NO_FAULT, pb.UNKNOWN_STATUS) else pb.FAILED
    return pb.Goodbye(reason=reason, step=step, exited_fit=exited_fit, fault=fault)


ERROR, EXIT, SUCCESS = map(goodbye, (pb.SCRIPT_ERROR, pb.FAILING_EXIT, pb.NO_FAULT))
KNOWN_ERROR = pb.Goodbye(reason=pb.FINISHED, step=5, exited_fit=3, fault=pb.SCRIPT_ERROR)
# Worker 1's goodbyes in the job's second `fit`; whether they fail it, and an elastic job.
GOODBYES = {
    "success": ([SUCCESS], False, False),
    "error": ([ERROR], True, False),
    "error, replaced": ([ERROR, SUCCESS], False, False),
    "failing exit, skipped by a restart": ([EXIT, SUCCESS], True, True),
    "exit after the last fit": ([goodbye(pb.UNKNOWN_STATUS, exited_fit=3)], False, False),
    "exit between fits": ([goodbye(pb.UNKNOWN_STATUS, exited_fit=2), SUCCESS], True, True),
    "clean exit in fit": ([goodbye(pb.NO_FAULT, exited_fit=2)], False, False),
    "known error after the last fit": ([KNOWN_ERROR], True, False),
    "known error after the last fit, replaced": ([KNOWN_ERROR, SUCCESS], False, False),
    "exit before training": ([goodbye(pb.UNKNOWN_STATUS, step=0)], True, False),
}


@pytest.mark.parametrize(("goodbyes", "fails", "fails_elastic"), GOODBYES.values(), ids=GOODBYES)
def test_the_goodbyes_decide_the_status_of_worker_0(
    goodbyes: list[pb.Goodbye], fails: bool, fails_elastic: bool
) -> None:
    job = Job(2, needed=2)
    job.ends._on_epoch_begun(0, pb.EpochBegun(fit=2))
    for one in goodbyes:
        job.ends.left(1, one)
    state = job.rounds.quorum.state
    assert bool(job_status.failures(state, needed={0, 1}, is_cut_short=False)) == fails
    assert bool(job_status.failures(state, needed=(), is_cut_short=False)) == fails_elastic


@pytest.mark.parametrize("fault", [pb.NO_FAULT, pb.UNKNOWN_STATUS, pb.SCRIPT_ERROR])
@pytest.mark.parametrize("is_cut_short", [False, True])
def test_an_exit_fails_the_custom_loop_that_it_ends(fault: pb.Fault, is_cut_short: bool) -> None:
    job = Job(2, needed=2)
    job.ends.finished(1, 5, fault)
    causes = job_status.failures(job.rounds.quorum.state, (), is_cut_short)
    assert bool(causes) == (is_cut_short and fault != pb.NO_FAULT)


def test_only_a_late_worker_that_a_scheduler_would_restart_idles() -> None:
    assert job_status.must_idle(is_restarted=True, has_launcher=False, is_late=True)
    assert not job_status.must_idle(is_restarted=False, has_launcher=False, is_late=True)
    assert not job_status.must_idle(is_restarted=True, has_launcher=True, is_late=True)
    assert not job_status.must_idle(is_restarted=True, has_launcher=False, is_late=False)
