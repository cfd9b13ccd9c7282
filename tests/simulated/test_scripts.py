"""Fails each worker, and the whole job, at each transition of a script with three `fit` calls.

The second call trains a new model whose gradients depend on the first call's result, as a student
depends on its teacher. The third call continues that model after the script has changed it. All
workers compute the same gradient, so a missing worker does not change the expected values.
"""

import itertools

import numpy as np
import pytest

from tf_syncdist.checkpoints.backup_matching import BackupOwner, CallIdentity, match
from tf_syncdist.checkpoints.checkpoint_team import RESTORING
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.worker.fit_lifecycle import StartKind
from tf_syncdist.worker.result_file import BUDGET_VARIABLE

from .fits import FitHost, FitJob, FitProgram
from .job import Settings

STEPS = 3
TRANSITIONS = ("called", "begun", "epoch begun", "step 1", f"step {STEPS}", "trained", "returned")
POINTS = list(itertools.product((1, 2, 3), TRANSITIONS))
JOBS = {
    "hosts": Settings((), workers=3, compute_seconds=0.4),
    "one host": Settings((), workers=2, compute_seconds=0.4, can_move=False),
    "ps and backup worker": Settings((), workers=3, b=1, ps=1, compute_seconds=0.4),
}


def expected_results(settings):
    per_fit = STEPS * (settings.workers - settings.b)
    teacher = per_fit
    student = per_fit * teacher
    return [teacher, student, 2 * student + per_fit]


class ScriptProgram(FitProgram):
    steps_per_fit = STEPS

    def new_model(self, worker):
        # Only the checked element is the same on all workers, so a broadcast is necessary.
        self.weights = np.full_like(self.weights, worker)
        self.weights[1] = 0
        self._is_common = self.synchronized = False


class ScriptHost(FitHost):
    def _train(self):
        self._join()
        job, say = self.job, self._world.printer(self.worker)
        self.session = session = job.open_session(self, say)
        self.program = program = ScriptProgram(session, say, self._world.monotonic)
        self.outcomes, self._closed = [], set()
        self._finished_at_start = set(job.saved) - {3} if job.skips_finished else set()
        program.reach = self._reach
        program.new_model(self.index)
        teacher = self._fit(gradient=1)
        program.new_model(self.index)
        self._fit(gradient=teacher)
        program.weights = 2 * program.weights
        self._fit(gradient=1)
        session.goodbye(pb.FINISHED, program.controller.run)
        self.runs_done = program.controller.run
        restarting = [host.index for host in job.hosts if not host.is_lost]
        session.wait_all_gone(120, program.controller.answer_state_requests, lambda: restarting)

    def _fit(self, gradient):
        def compute():
            self.job.compute()
            return gradient

        self.program.label = len(self.outcomes) + 1
        if self.program.label in self._finished_at_start:
            self.program.restore(self.job.disk[self.program.label][1])
            self.outcomes.append(float(self.program.weights[1]))
            return self.outcomes[-1]
        self._reach("called")
        self.program.fit(compute, lambda step: self._reach(f"step {step}"))
        self.job.saved.add(self.program.label)
        self._reach("returned")
        self.outcomes.append(float(self.program.weights[1]))
        return self.outcomes[-1]

    def _reach(self, transition):
        job, number, fit = self.job, len(self.outcomes) + 1, self.program.lifecycle.current
        self.run = self.program.controller.run
        owner = BackupOwner(CallIdentity(statements=number), number - 1, is_closed=True)
        if transition == "begun":
            stored = {n: of for n, (of, _) in job.found_on_disk.items() if n not in self._closed}
            for training in match(owner, stored).own:
                self._closed.add(training)
                fit.result = job.found_on_disk[training][1]
        elif transition == "trained" and not self.program.controller.step.is_ahead:
            job.disk[number] = (owner, self.program.capture())
        if fault := job.faults_at.pop((self.index, number, transition), None):
            self._world.at(0.0, lambda: fault(self))
            self._world.sleep(0.001)


class ScriptJob(FitJob):
    host_type = ScriptHost
    skips_finished = False

    def __init__(self, seed, settings, faults_at, disk=()):
        super().__init__(seed, settings, None)
        self.faults_at, self.found_on_disk, self.disk = faults_at, dict(disk), dict(disk)
        self.saved = set()

    def config(self, host):
        return super().config(host)._replace(history_rounds=1, history_bytes=0)

    def _direct(self):
        while any(host.runs_done is None and not host.is_lost for host in self.hosts):
            assert self.world.now < 120, f"stuck after {[host.outcomes for host in self.hosts]}"
            self.world.sleep(0.25)
        self.world.stop()

    def check(self):
        case, result = (self._seed, *self.faults_at), self.run()
        assert not result.wrong and not self.faults_at, (case, result.wrong)
        finishers = [host for host in self.hosts if not host.is_lost]
        for host in finishers:
            assert host.outcomes == pytest.approx(expected_results(self.settings)), case
        assert len({host.program.weights.tobytes() for host in finishers}) == 1, case


def suspend(host):
    host.worker.suspended_until = host.job.world.now + 8


FAULTS = {"restarted": FitHost.kill_worker, "suspended": suspend, "lost": FitHost.lose}
CASES = [
    (job, fault, worker)
    for job, settings in JOBS.items()
    for fault in FAULTS
    for worker in range(settings.workers)
    # The only aggregator ends with that worker.
    if (job, fault, worker) != ("one host", "lost", 0)
]


@pytest.mark.parametrize(("job", "fault", "worker"), CASES)
def test_every_worker_ends_with_the_results_of_an_uninterrupted_script(job, fault, worker):
    for seed, point in enumerate(POINTS):
        # A job does not start without all of its workers.
        if (fault, point) != ("lost", POINTS[0]):
            ScriptJob(seed, JOBS[job], {(worker, *point): FAULTS[fault]}).check()


@pytest.mark.parametrize("job", JOBS)
def test_a_restarted_job_repeats_no_completed_fit(job):
    for seed, point in enumerate(POINTS):
        killed = ScriptJob(seed, JOBS[job], {(0, *point): lambda host: host.job.world.stop()})
        killed.run()
        assert len(killed.disk) >= point[0] - 1
        # A worker of the resumed job fails at the same point, if that job gets there.
        is_reached = point[0] not in killed.disk or point[1] in ("trained", "returned")
        faults = {(1, *point): FitHost.kill_worker} if is_reached else {}
        resumed = ScriptJob(seed, JOBS[job], faults, killed.disk)
        resumed.check()
        assert resumed.hosts[0].runs_done == STEPS * (3 - len(killed.disk))


@pytest.mark.parametrize("worker", [0, 1])
def test_a_restarted_script_may_skip_finished_calls(worker):
    for seed, point in enumerate(POINTS):
        job = ScriptJob(seed, JOBS["one host"], {(worker, *point): FitHost.kill_worker})
        job.skips_finished = True
        job.check()


@pytest.mark.parametrize("worker", [0, 1])
@pytest.mark.parametrize("job", ["one host", "ps and backup worker"])
def test_a_new_model_trains_while_a_worker_is_suspended(job, worker):
    def suspend_for_long(host):
        peer, world = host.job.hosts[1 - worker], host.job.world
        host.worker.suspended_until = world.now + 60
        world.at(59.0, lambda: completed.append(len(peer.outcomes)))

    for seed, point in enumerate([(1, "step 1"), (1, "returned"), (2, "epoch begun")]):
        completed = []
        ScriptJob(seed, JOBS[job], {(worker, *point): suspend_for_long}).check()
        assert completed == [3], point


@pytest.mark.parametrize("worker", [0, 1])
def test_a_fit_does_not_begin_with_fewer_than_min_workers(worker):
    class NeedsBoth(ScriptJob):
        def config(self, host):
            return super().config(host)._replace(min_workers=2)

    def record_start(host):
        starts.append(host.program.lifecycle.current.start.kind)

    starts = []
    for seed in range(10):
        faults = {(worker, 2, "returned"): FitHost.kill_worker, (worker, 3, "begun"): record_start}
        NeedsBoth(seed, JOBS["one host"], faults).check()
    assert starts == 10 * [StartKind.FRESH]


@pytest.mark.parametrize("worker", [0, 1])
def test_the_search_for_checkpoints_awaits_a_worker_that_rejoined_after_the_last_step(worker):
    class Searching(ScriptHost):
        def _reach(self, transition):
            fit = self.program.lifecycle.current
            if transition == "trained" and self.index != worker:
                self._world.sleep(10)
            if transition == "begun" and fit.number == 3:
                self._world.sleep(float(self.index == worker))
                search = RESTORING.at(self.program.controller.run, fit.number)
                searchers.append(set(self.session.collectives.barrier(search)))
            super()._reach(transition)

    class SearchingJob(ScriptJob):
        host_type = Searching

    searchers = []
    for seed in range(5):
        faults = {(worker, 2, f"step {STEPS}"): FitHost.kill_worker}
        SearchingJob(seed, JOBS["one host"], faults).check()
    assert searchers == 10 * [{0, 1}]


def test_a_worker_raises_if_a_result_is_gone(monkeypatch):
    monkeypatch.setenv(BUDGET_VARIABLE, "0")
    job = ScriptJob(0, JOBS["hosts"], {(1, 2, "step 1"): FitHost.kill_worker})
    assert "ResultUnavailableError: Worker 1 has missed" in job.run().wrong
    assert job.hosts[1].outcomes == []
