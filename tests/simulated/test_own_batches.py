"""Workers with unequal parts of the input agree on each step's size and on each epoch's end."""

import itertools

import pytest

from .faults import _split
from .job import Settings
from .own_batches import OwnBatchesJob, with_faults


def test_an_epoch_lasts_as_long_as_the_longest_part():
    job = OwnBatchesJob(0, Settings((), 0, workers=3, compute_seconds=0.01))
    assert not job.run().wrong
    for steps in job.steps.values():
        expected = [
            (epoch, index + 1, sum(sizes))
            for epoch in range(len(steps))
            for index, sizes in enumerate(
                itertools.zip_longest(*(job.pieces(w, epoch) for w in range(3)), fillvalue=0)
            )
        ]
        assert steps == expected[: len(steps)] and steps[-1][0] > 0


@pytest.mark.parametrize("seed", range(15))
def test_workers_stay_in_the_same_epoch_despite_faults(seed):
    assert not with_faults(seed).run().wrong


class SplitBrainJob(OwnBatchesJob):
    """Cuts off the coordinator's host when only its worker knows that its part is the longest."""

    is_cut = False

    def pieces(self, worker, epoch):
        return [1] * ((9 + self._seed % 3) if worker == 0 else 8)

    def read_input(self, host, program):
        super().read_input(host, program)
        if host.index == 0 and self.steps[host][-1][:2] == (0, 9) and not self.is_cut:
            self.is_cut = True
            _split(self, [0])

    def is_level(self):
        return min(host.run for host in self.hosts) > 50 and super().is_level()


@pytest.mark.parametrize("seed", [0, 1, 2, 8])
def test_a_worker_follows_the_end_that_the_majority_has_chosen(seed):
    assert not SplitBrainJob(seed, Settings((), 0, workers=3)).run().wrong
