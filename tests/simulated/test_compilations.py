"""Jobs with an adaptive cutoff, whose workers compile for new shapes at different steps."""

import itertools
import math
from unittest import mock

import pytest

from tf_syncdist.cutoff import LearnedCutoff, OrderStatistics
from tf_syncdist.propagation.schedule_choice import ScheduleChooser
from tf_syncdist.step.runtime.compilations import StepFunction

from . import hosts
from .drawn import with_cutoff
from .job import Job
from .layered import alternate
from .test_cutoffs import STEP_SECONDS, SteadyJob, by_layers, nothing  # noqa: F401
from .test_scenarios import cut

COMPILE_SECONDS = 2.0
# The least that a worker asks the job to wait for a new shape.
BOUND_SECONDS = 10.0
POLICIES = pytest.mark.parametrize("policy", [LearnedCutoff(), OrderStatistics()], ids=str)

pytestmark = pytest.mark.usefixtures("by_layers")


class Compiling:
    """Makes the workers of a job compile in both passes, as XLA does for a step in segments."""

    def __init__(self, *args, **kwargs):
        super().__init__(*args, **kwargs)
        self.shapes, self.functions, self.compilations = {}, {}, {}

    def read_input(self, host, program):
        super().read_input(host, program)
        compilations = self.compilations[host.worker] = program.controller.measurements.compilations
        function = self.functions.setdefault(host.worker, StepFunction(uses_xla=True))
        compilations.expect(function, [self.shape_of(host)])

    def shape_of(self, host):
        return self.shapes.get(host.index)

    def compute(self):
        self._compile()
        return super().compute()

    def compute_backward(self):
        self._compile()
        super().compute_backward()

    def _compile(self):
        if self.compilations[self.world.process].is_compiling:
            self.world.sleep(COMPILE_SECONDS / 2)
            self.hang_if_due("compilation")


class CompilingJob(Compiling, SteadyJob):
    def run(self):
        # The end of an epoch would wait for every worker, whatever the cutoff.
        with mock.patch.object(hosts, "_EPOCH_RUNS", 10**6):
            return super().run()

    def used_everything(self, since=0.0):
        rounds = zip(self.updated_at, self.contributors, strict=True)
        return {w for at, slices in rounds if at > since for w in slices} == {"0123"}

    def steps_after(self, since):
        pairs = itertools.pairwise(self.updated_at)
        return sorted((end - start for start, end in pairs if end > since), reverse=True)


class DrawnJob(Compiling, Job):
    def shape_of(self, host):
        return int(math.log2(1 / self.world.random.uniform(1e-3, 1)))


def new_shape(worker, hangs=0.0):
    def change(job):
        job.shapes[worker] = job.world.now
        if hangs:
            job.hosts[worker].hang("compilation", hangs)

    return change


@POLICIES
def test_all_shards_wait_for_a_compilation_and_the_planner_ignores_it(policy):
    shapes = [(3.0 if n else 8.0, new_shape(n % 4)) for n in range(6)]
    job = CompilingJob(*shapes, (3.0, nothing), policy=policy)
    assert not job.run().wrong
    assert job.used_everything()
    assert job.steps_after(8.0)[5] > COMPILE_SECONDS
    assert job.report.cutoff.expected_seconds < 1.2 * STEP_SECONDS
    for compilations in job.compilations.values():
        assert compilations.compile_seconds == pytest.approx(COMPILE_SECONDS, abs=0.05)


def test_a_pause_right_after_many_compilations_is_still_hidden():
    shapes = [(2.3 if n else 8.0, new_shape(n % 4)) for n in range(8)]
    pause = (6.0, lambda job: job.hosts[2].hang("compute", 3.0))
    job = CompilingJob(*shapes, pause, (5.0, nothing), policy=LearnedCutoff())
    assert not job.run().wrong
    assert job.longest_step(since=30.1) < 2.5 * STEP_SECONDS


def test_a_compilation_does_not_make_the_job_wait_for_a_paused_worker():
    pause = (8.0, lambda job: job.hosts[2].hang("compute", 12.0))
    job = CompilingJob(pause, (2.0, new_shape(3)), (12.0, nothing), policy=LearnedCutoff())
    assert not job.run().wrong
    assert COMPILE_SECONDS < job.steps_after(8.0)[0] < COMPILE_SECONDS + 2 * STEP_SECONDS


@POLICIES
def test_a_compilation_that_hangs_delays_the_job_once_and_within_the_bound(policy):
    job = CompilingJob((8.0, new_shape(2, hangs=30.0)), (40.0, nothing), policy=policy)
    assert not job.run().wrong
    longest, second = job.steps_after(8.0)[:2]
    assert longest == pytest.approx(BOUND_SECONDS, abs=2 * STEP_SECONDS)
    assert second < 2.5 * STEP_SECONDS
    assert job.used_everything(since=45.0)


@POLICIES
def test_the_job_waits_neither_for_a_worker_that_dies_compiling_nor_for_its_restart(policy):
    kill = (1.0, lambda job: job.hosts[2].kill_worker())
    steps = (8.0, new_shape(2, hangs=30.0)), kill, (15.0, new_shape(2)), (8.0, nothing)
    job = CompilingJob(*steps, policy=policy)
    assert not job.run().wrong
    assert job.steps_after(8.0)[0] < BOUND_SECONDS / 2
    assert job.steps_after(13.0)[0] < COMPILE_SECONDS / 2
    assert len(job.functions[job.hosts[2].worker].compiled) == 2
    assert job.used_everything(since=30.0)


def test_full_sync_does_not_wait_for_the_first_compilation_of_a_restarted_worker():
    job = CompilingJob((8.0, lambda job: job.hosts[2].kill_worker()), (15.0, nothing))
    result = job.run()
    assert not result.wrong
    # The failover of that host's shard does delay a step, before the worker is back.
    restored_at = next(at for at, _, text in result.log if "restored its training state" in text)
    assert job.steps_after(restored_at)[0] < COMPILE_SECONDS / 2
    assert job.used_everything(since=20.0)


def test_a_new_coordinator_learns_of_a_compilation_in_progress():
    steps = (8.0, new_shape(2, hangs=40.0)), (1.0, cut([0], 2.0)), (45.0, nothing)
    job = CompilingJob(*steps, policy=LearnedCutoff())
    assert not job.run().wrong
    assert job.report.inherited_rounds
    # Without a plan, it would wait until the worker wakes up.
    assert BOUND_SECONDS < job.steps_after(8.0)[0] < 2 * BOUND_SECONDS


def test_backup_workers_do_not_wait():
    job = CompilingJob((8.0, new_shape(2)), (5.0, nothing), b=1)
    assert not job.run().wrong
    assert job.longest_step(since=8.0) < 2.5 * STEP_SECONDS


def run_drawn(seed):
    settings = with_cutoff(seed)._replace(
        b=0, policy=OrderStatistics() if seed % 2 else LearnedCutoff()
    )
    with mock.patch.object(ScheduleChooser, "changes", alternate):
        return DrawnJob(seed, settings).run()


@pytest.mark.parametrize("seed", range(4))
def test_jobs_that_compile_survive_partitions_and_failovers(seed):
    assert not run_drawn(seed).wrong
