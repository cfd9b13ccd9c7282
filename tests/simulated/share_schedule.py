"""Simulated workers that are slow, pause, fail or are cut off, and follow the schedule of shares.

python -m tests.simulated.share_schedule FIRST COUNT
"""

import collections
import itertools
import sys
from unittest import mock

from tf_syncdist.balancing.proportions import fractions, holders, in_whole_units
from tf_syncdist.option_table import Trait
from tf_syncdist.propagation.schedule_choice import ScheduleChooser
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.strategies.replica_input.share_follower import ShareFollower

from .faults import KINDS
from .job import Job, Settings
from .layered import alternate
from .shares import SharesJob

BATCH = 96
# A lost worker may keep its share for this many rounds.
MAX_ROUNDS_WITHOUT = 10


class ScheduleJob(SharesJob):
    """Requires that the workers' parts cover each batch once, and that the shares end up right.

    Args:
        slow: The worker that is three times slower, if any.

    Attributes:
        shares: For each host, its shares in each step that it has computed.
    """

    def __init__(self, seed, settings, slow=None, pauses=0.05):
        super().__init__(seed, settings)
        self._slow, self._pauses, self._followers = slow, pauses, {}
        # For each step, the rows that each worker has taken for its own, and for the others'.
        self._rows = {}
        self._steps_without = collections.defaultdict(set)

    def config(self, host):
        # Unlike model averaging, gradient accumulation does not announce its period.
        ahead = int(self.settings.layered)
        return super().config(host)._replace(traits=(Trait.AUTO_SHARES.name,), steps_ahead=ahead)

    def _direct(self):
        # In the first steps, `Faults` takes a restarted worker for a voter, and breaks the quorum.
        self._await(lambda: max(host.run for host in self.hosts) > 3, "the first steps")
        super()._direct()

    def read_input(self, host, program):
        controller = program.controller
        if program not in self._followers:
            controller.reports.record_load(pb.ShareLoad(min_fraction=1 / BATCH))
            self._followers[program] = ShareFollower(host.session, controller, (), lambda *_: None)
        shares = self._followers[program].begin_step()
        program.shares = [fractions(shares or (), self.settings.workers)[host.number]]
        if shares is not None:
            self.shares.setdefault(host, {})[controller.run] = shares
            self._check_rows(host, controller.run, shares)

    def _check_rows(self, host, step, shares):
        count = self.settings.workers
        edges = [0, *itertools.accumulate(in_whole_units(shares or (1,) * count, BATCH))]
        rows = [range(*pair) for pair in itertools.pairwise(edges)]
        assert [row for w in holders(shares, count) for row in rows[w]] == [*range(BATCH)]
        first, expected = self._rows.setdefault(step, (host.number, rows))
        assert rows == expected, f"in step {step}, {first} has {expected}; {host.number} has {rows}"
        for lost in (one for one in self.hosts if one.is_lost and rows[one.number]):
            if lost.number not in host.session.job_state.members:
                self._steps_without[lost].add(step // self.settings.period)
            assert len(self._steps_without[lost]) <= MAX_ROUNDS_WITHOUT, f"{lost.number} is lost"

    def compute(self):
        host, dice = self.hosts[self.world.process.host], self.world.random
        count = self.settings.workers
        share = fractions(host.session.worker_shares, count)[host.number]
        slowness = 3.0 if host.number == self._slow else 1.0
        seconds = self.settings.compute_seconds * count * share * slowness * dice.uniform(0.9, 1.1)
        self.world.sleep(seconds + (dice.random() < self._pauses) * dice.uniform(1.0, 2.0))
        return dice.random()

    def is_level(self):
        if not Job.is_level(self) or len(last := self._last_shares()) != 1:
            return False
        present = tuple(host.number for host in self.hosts if not host.is_lost)
        own = fractions(*last, self.settings.workers)
        is_balanced = self._slow not in present or 1.5 * own[self._slow] < max(own)
        return holders(*last, len(own)) == present and (is_balanced or len(present) == 1)


def with_faults(seed):
    workers, is_layered = 3 + seed % 2, seed % 5 < 2
    settings = Settings(tuple(KINDS), 4, 2.0, workers, compute_seconds=0.3, layered=is_layered)
    if seed % 5 == 2:
        settings = settings._replace(period=3)
    return ScheduleJob(seed, settings, slow=seed // 3 % workers if seed % 7 < 3 else None)


def run(seed):
    with mock.patch.object(ScheduleChooser, "changes", alternate):
        return with_faults(seed).run()


if __name__ == "__main__":
    first, count = map(int, sys.argv[1:])
    wrong = {seed: run(seed).wrong for seed in range(first, first + count)}
    print(f"{count} jobs, {sum(map(bool, wrong.values()))} of them wrong")
    sys.exit("\n".join(f"{seed}: {text}" for seed, text in wrong.items() if text) or 0)
