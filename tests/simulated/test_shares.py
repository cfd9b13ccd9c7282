"""All workers switch to the same shares at the same step, whichever of them are lost or cut off."""

import pytest

from . import share_schedule
from .faults import _split, lose_host
from .job import Settings
from .shares import SharesJob, with_faults

HEALTHY = Settings((), 0, workers=3)


@pytest.mark.parametrize("seed", range(6))
def test_the_shares_follow_the_workers_despite_faults(seed):
    assert not with_faults(seed).run().wrong


@pytest.mark.parametrize("seed", range(8))
def test_scheduled_parts_cover_each_batch_once_despite_faults(seed):
    assert not share_schedule.run(seed).wrong


class ScriptedJob(SharesJob):
    """Has one fault, as soon as worker 0 has received the statuses for the third epoch."""

    def __init__(self, seed, fault):
        super().__init__(seed, HEALTHY)
        self._fault = fault

    def on_statuses(self, worker, epoch):
        if (worker, epoch) == (0, 2) and self._fault:
            fault, self._fault = self._fault, None
            fault(self)

    def is_level(self):
        return max(host.run for host in self.hosts) > 60 and super().is_level()

    def changes(self):
        """Returns the different shares of the last worker, in their order."""
        by_epoch = list(self.shares[self.hosts[2]].values())
        return [
            now for before, now in zip([None, *by_epoch], by_epoch, strict=False) if now != before
        ]


def test_a_lost_worker_keeps_a_share_of_zero():
    job = ScriptedJob(2, lambda job: lose_host(job, job.hosts[1]))
    assert not job.run().wrong
    assert job.changes() == [(3, 3, 1), (3, 0, 1)]


def test_a_worker_gets_its_share_back():
    def cut_off(job):
        job.world.at(8.0, job.network.cut([1], [0, 2]))

    job = ScriptedJob(2, cut_off)
    assert not job.run().wrong
    assert job.changes() == [(3, 3, 1), (3, 0, 1), (3, 3, 1)]


@pytest.mark.parametrize("seed", [2, 5, 8, 11])
def test_a_coordinator_is_cut_off_when_only_its_worker_has_the_statuses(seed):
    assert not ScriptedJob(seed, lambda job: _split(job, [0])).run().wrong
