"""Simulated workers of unequal speed whose shares and parts of the input follow the membership.

python -m tests.simulated.shares FIRST COUNT
"""

import itertools
import sys

import numpy as np

from tf_syncdist.data.sources.step_sizes import StepSizes
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.strategies.replica_input.share_agreement import agree_on_shares
from tf_syncdist.strategies.replica_input.share_choice import (
    Occasion,
    ShareChoice,
    WorkerStatus,
    choose,
)

from .faults import KINDS
from .job import Job, Settings
from .program import _BASE as BASE
from .program import _SLICE_ELEMENTS as SLICE_ELEMENTS

STEPS = 7


class _Reader:
    """Follows the epochs of one process as `fit` does."""

    def __init__(self, job, host, controller):
        self._job, self._session, self._controller = job, host.session, controller
        self._worker, self.choice = host.session.config.worker, ShareChoice()
        self._sizes = StepSizes(host.session, controller, key=0, ends_epochs=True)
        self._begin_epoch(host.session.wait_started().epoch.epoch)

    def _begin_epoch(self, epoch):
        session, controller = self._session, self._controller
        self.epoch = epoch
        session.ends.report_epoch(pb.EpochBegun(fit=0, epoch=epoch, step=controller.run))
        controller.deferred.settle()
        status = WorkerStatus(self._job.batch_seconds(self._worker), controller.step.is_in_last_sum)

        def rule(statuses):
            self._job.on_statuses(self._worker, epoch)
            return choose(self.choice, statuses, session.config.num_workers, Occasion())

        self.choice = agree_on_shares(session, controller, (0, epoch), status, rule) or self.choice
        session.use_shares(self.choice.shares)
        self._sizes.begin_epoch(epoch, 0)

    def _look_ahead(self, count):
        share = self.choice.shares[self._worker] if self.choice.shares else 1
        return [share] * min(STEPS - self._sizes.index, count) if share else []

    def read(self):
        while self._sizes.next_step(self._look_ahead) is None:
            self._begin_epoch(self.epoch + 1)


class SharesJob(Job):
    """Requires that all workers end with the shares for their speeds.

    The aggregator rejects a worker whose shares in a step differ from another worker's.

    Attributes:
        shares: For each host, its shares in each epoch.
    """

    def __init__(self, seed, settings):
        super().__init__(seed, settings)
        self.shares, self._readers = {}, {}

    def batch_seconds(self, worker):
        return 3.0 if worker == self._seed % 3 else 1.0

    def on_statuses(self, worker, epoch):
        """Is called between the two collectives of a choice."""

    def read_input(self, host, program):
        if program not in self._readers:
            self._readers[program] = _Reader(self, host, program.controller)
        reader = self._readers[program]
        reader.read()
        self.shares.setdefault(host, {})[reader.epoch] = reader.choice.shares

    def ran(self, host, program):
        program.contributors = lambda wanted: [self._is_scaled_sum(program.result)]
        super().ran(host, program)

    def _is_scaled_sum(self, result):
        """Returns whether each slice is a sum over some workers, scaled by their shares."""
        count, possible = self.settings.workers, {0.0}
        for shares in {each for by_epoch in self.shares.values() for each in by_epoch.values()}:
            shares = shares or (1,) * count
            for used in itertools.product((0, 1), repeat=count):
                marks = sum(BASE**worker * is_used for worker, is_used in enumerate(used))
                possible.add(marks * sum(shares) / (np.dot(used, shares) or np.inf))
        return np.isclose(result[::SLICE_ELEMENTS, None], [*possible]).any(axis=1).all()

    def _last_shares(self):
        return {[*each.values()][-1] for host, each in self.shares.items() if not host.is_lost}

    def is_level(self):
        return super().is_level() and self._last_shares() == {self._expected()}

    def _expected(self):
        present = {host.number for host in self.hosts if not host.is_lost}
        seconds = [self.batch_seconds(worker) for worker in range(self.settings.workers)]
        statuses = {worker: WorkerStatus(seconds[worker]) for worker in present}
        return choose(ShareChoice(), statuses, len(seconds), Occasion()).shares


def with_faults(seed):
    settings = Settings(tuple(KINDS), 4, 2.0, 3 + seed % 2, layered=seed % 5 == 0)
    return SharesJob(seed, settings._replace(compute_seconds=0.25))


if __name__ == "__main__":
    first, count = map(int, sys.argv[1:])
    wrong = {seed: with_faults(seed).run().wrong for seed in range(first, first + count)}
    sys.exit("\n".join(f"{seed}: {text}" for seed, text in wrong.items() if text) or 0)
