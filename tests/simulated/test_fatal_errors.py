"""Scripted jobs in which a worker dies of an error, or waits for a file that the chief writes."""

import pytest

from tf_syncdist.errors import RemoteError, ServiceError
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.collectives.description import Collective, Yields
from tf_syncdist.worker import fatal_errors, job_status
from tf_syncdist.worker.fatal_errors import FIRST_STEPS, WorkerFailure

from .fits import STEPS, CallbackError, FitHost, FitJob
from .job import Settings

SEEDS = range(3)
SETTINGS = pytest.mark.parametrize(
    "settings",
    [Settings((), b=b, ps=ps, compute_seconds=0.3) for b, ps in ((0, 0), (1, 0), (0, 2))],
    ids=["all workers", "backup worker", "ps tasks"],
)


class ExitingHost(FitHost):
    """Runs one `fit` and catches nothing, so an error ends its worker as `Membership` does."""

    def _train(self):
        self._join()
        job, say = self.job, self._world.printer(self.worker)
        self.session = session = job.open_session(self, say)
        self.program = program = job.program_type(session, say, self._world.monotonic)
        session.check_in_waits(lambda: fatal_errors.check(session))
        try:
            self.outcome = program.fit(job.compute, lambda step: job.on_batch_end(self, 1, step))
            session.goodbye(pb.FINISHED, program.controller.run)
            session.wait_all_gone(60, program.controller.answer_state_requests)
            self.verdict = job_status.failures(session.job_state, range(4), is_cut_short=False)
        except (CallbackError, RemoteError, ServiceError) as error:
            self.outcome = error
            cause = fatal_errors.cause_of(error)
            fatal_errors.report_if_fatal(session, cause, program.controller.run)
            session.goodbye(pb.FAILED, program.controller.run, fault=cause.fault)
        self.runs_done = program.controller.run
        session.close()
        self.worker.end()


class ExitingJob(FitJob):
    host_type = ExitingHost

    def _direct(self):
        while any(host.runs_done is None for host in self.hosts):
            assert self.world.now < 120, "workers are stuck"
            self.world.sleep(0.25)
        self.world.stop()


def run_with(seed, settings, step, act):
    """Lets worker 2 `act` after a step; returns the other workers' hosts."""

    def on_batch_end(host, fit, done):
        if (host.index, done) == (2, step):
            act(host)

    job = ExitingJob(seed, settings, on_batch_end)
    result = job.run()
    assert not result.wrong, (seed, result.wrong)
    return [host for host in job.hosts if host.index != 2]


def outcomes_of_others(seed, settings, step, act):
    """Returns the steps or the error of each other worker."""
    return [host.outcome for host in run_with(seed, settings, step, act)]


def fail(host):
    raise CallbackError("no such column")


def send_invalid_message(host):
    host.session.collectives.barrier(Collective("logs").at(10**6))


@SETTINGS
@pytest.mark.parametrize("seed", SEEDS)
def test_an_error_in_the_first_steps_ends_all_workers(seed, settings):
    for outcome in outcomes_of_others(seed, settings, 2, fail):
        assert isinstance(outcome, RemoteError) and "CallbackError: no such column" in str(outcome)


@SETTINGS
def test_the_others_continue_after_a_later_error(settings):
    assert outcomes_of_others(0, settings, FIRST_STEPS, fail) == [STEPS] * 3


def idle_as_refused(host):
    host.session.resign()
    assert host.session.wait_all_gone(100, lambda: None)
    raise CallbackError("refused")


@SETTINGS
@pytest.mark.parametrize("act", [fail, idle_as_refused, lambda host: None])
def test_worker_0_learns_of_an_error_or_a_refusal_that_the_job_outlives(settings, act):
    first, *_ = run_with(0, settings, FIRST_STEPS, act)
    assert first.outcome == STEPS
    expected = ["worker 2"] if act in (fail, idle_as_refused) else []
    assert [cause.partition(" has ")[0] for cause in first.verdict] == expected


@SETTINGS
def test_the_others_continue_if_the_worker_will_be_restarted(settings, monkeypatch):
    monkeypatch.setenv("TF_SYNCDIST_RESTARTS_LEFT", "1")
    assert outcomes_of_others(0, settings, 2, fail) == [STEPS] * 3


@SETTINGS
@pytest.mark.parametrize("seed", SEEDS)
def test_a_worker_whose_stream_was_rejected_can_still_end_the_job(seed, settings):
    for outcome in outcomes_of_others(seed, settings, 2, send_invalid_message):
        assert isinstance(outcome, RemoteError) and "Invalid part of a collective" in str(outcome)


@pytest.mark.parametrize(
    ("failure", "ends_job"),
    [
        (WorkerFailure(500, True, False, False), True),
        (WorkerFailure(500, False, False, False), False),
        (WorkerFailure(0, True, True, False), False),
        (WorkerFailure(0, True, False, True), False),
    ],
)
def test_a_rejection_is_fatal_at_any_step_unless_it_would_cost_progress(failure, ends_job):
    assert failure.ends_job == ends_job


@SETTINGS
@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("chief", ["writes", "has no such callback", "is killed"])
def test_readers_wait_for_the_chief_only_while_it_can_still_write(seed, settings, chief):
    events = []

    def on_batch_end(host, fit, step):
        if (fit, step) != (1, 3):
            return
        if host.index == 0:
            if "written" in events or "killed" in events:
                return
            host.job.world.sleep(2.0)
            events.append("killed" if chief == "is killed" else "written")
            if chief == "is killed":
                host.job.world.at(0.001, host.kill_worker)
                host.job.world.sleep(1.0)
            if chief != "writes":
                return
        written = Collective("written file", pb.WAIT_FOR_LOWEST, Yields.FIRST)
        host.session.collectives.barrier(written.at(host.program.controller.run))
        events.append("read")

    result = FitJob(seed, settings, on_batch_end).run()
    assert not result.wrong, (seed, result.wrong)
    assert events[0] != "read" and events.count("read") == 3 + (chief == "writes")
