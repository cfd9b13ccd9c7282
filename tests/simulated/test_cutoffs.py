"""Jobs on several hosts whose slices close on their own, with deferred updates."""

import itertools

import pytest

from tf_syncdist.cutoff import Deadline, LearnedCutoff
from tf_syncdist.propagation.schedule_choice import ScheduleChange, ScheduleChooser

from .command import run_with_cutoff
from .job import Job, Settings
from .test_scenarios import Script, cut

STEP_SECONDS = 0.3
POLICIES = [{"b": 1}, {"policy": LearnedCutoff()}, {"policy": Deadline(0.2)}]


class SteadyJob(Job):
    """Four equally fast workers, which spend half of a step between their two buckets."""

    def __init__(self, *steps, **cutoff):
        super().__init__(0, Settings((), layered=True, staggered=True, **cutoff))
        self.faults = Script(self, steps)
        self.updated_at, self.contributors, self.report = [], [], None

    def compute(self):
        self._work("compute")
        return self.world.random.random()

    def compute_backward(self):
        self._work("backward")

    def _work(self, place):
        self.hang_if_due(place)
        self.world.sleep(self.world.random.uniform(0.49, 0.51) * STEP_SECONDS)

    def ran(self, host, program):
        super().ran(host, program)
        if host.index == 1 and program.result is not None:
            self.updated_at.append(self.world.now)
            self.contributors.append(program.contributors(4 - self.settings.b))

    def ended(self, host, program):
        super().ended(host, program)
        self.report = host.session.report()

    def longest_step(self, since):
        pairs = itertools.pairwise(self.updated_at)
        return max(end - start for start, end in pairs if since < end < since + 3.0)


@pytest.fixture
def by_layers(monkeypatch):
    def changes(_, latest, first_step):
        return [] if latest.is_layered else [ScheduleChange(first_step, True)]

    monkeypatch.setattr(ScheduleChooser, "changes", changes)


def nothing(job):
    pass


@pytest.mark.parametrize("place", ["compute", "backward"])
@pytest.mark.parametrize("worker", [0, 2])
@pytest.mark.parametrize("cutoff", POLICIES, ids=str)
def test_a_pause_in_either_pass_does_not_stall_the_others(by_layers, cutoff, worker, place):
    job = SteadyJob((5.0, lambda job: job.hosts[worker].hang(place, 3.0)), (5.0, nothing), **cutoff)
    assert not job.run().wrong
    assert job.longest_step(since=5.0) < 2.5 * STEP_SECONDS
    if place == "backward" and "policy" in cutoff:
        assert any(len(set(slices)) > 1 for slices in job.contributors)


def test_a_new_coordinator_plans_for_all_shards(by_layers):
    steps = (4.0, cut([0], 2.0)), (8.0, lambda job: job.hosts[2].hang("backward", 3.0))
    job = SteadyJob(*steps, (5.0, nothing), policy=LearnedCutoff())
    assert not job.run().wrong
    assert job.report.inherited_rounds and job.longest_step(since=12.0) < 2.5 * STEP_SECONDS


def test_a_learned_cutoff_drops_nothing_on_healthy_hosts(by_layers):
    job = SteadyJob((8.0, nothing), policy=LearnedCutoff())
    assert not job.run().wrong
    assert {workers for slices in job.contributors for workers in slices} == {"0123"}


def test_the_report_counts_a_worker_by_its_used_slices(by_layers):
    job = SteadyJob((8.0, nothing), b=1)
    assert not job.run().wrong
    assert any(counts.partly_used for counts in job.report.workers)
    for counts in job.report.workers:
        name = str(counts.worker)
        used = sum(sum(name in s for s in slices) / len(slices) for slices in job.contributors)
        # The report may lack the last step, and rounds the sum.
        assert counts.contributed == pytest.approx(used, abs=1.5)


# In 179 and 397, a shard that is cut off closes slices for its own worker. In 521, a lagging worker
# acknowledged a step whose results it lacked, and so let the chief save a step that was recomputed.
# In 673, a recovering shard reported the results of a step as lost, although it had no slice in it.
# In 396, a restarted worker never found the coordinator, which had no quorum without it.
# In 7131, a lagging worker mixed the results of a lost coordinator with its successor's.
@pytest.mark.parametrize("seed", [*range(6), 179, 396, 397, 521, 673, 7131])
def test_jobs_survive_partitions_and_failovers(seed):
    assert not run_with_cutoff(seed).wrong
