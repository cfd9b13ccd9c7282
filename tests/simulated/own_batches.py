"""Simulated workers whose parts of the input differ in length, as with `whole_batches=True`.

python -m tests.simulated.own_batches FIRST COUNT
"""

import random
import sys

from tf_syncdist.data.sources.step_sizes import StepSizes
from tf_syncdist.proto import tf_syncdist_pb2 as pb

from .faults import KINDS
from .job import Job, Settings

MAX_PIECES = 12


class _Reader:
    """Follows the epochs of one process as `fit` does."""

    def __init__(self, job, host, controller):
        self._job, self._session, self._controller = job, host.session, controller
        self.sizes = StepSizes(host.session, controller, key=0, ends_epochs=True)
        self._begin_epoch(host.session.wait_started().epoch.epoch)

    def _begin_epoch(self, epoch):
        self.epoch = epoch
        self._session.ends.report_epoch(
            pb.EpochBegun(fit=0, epoch=epoch, step=self._controller.run)
        )
        self.sizes.begin_epoch(epoch, 0)

    def _look_ahead(self, count):
        pieces = self._job.pieces(self._session.config.worker, self.epoch)
        return pieces[self.sizes.index :][:count]

    def read(self):
        while (size := self.sizes.next_step(self._look_ahead)) is None:
            self._begin_epoch(self.epoch + 1)
        return size


class OwnBatchesJob(Job):
    """Requires that all workers end at the same position, and that epochs keep ending.

    Attributes:
        steps: For each host, the epoch, index and size of its steps.
    """

    def __init__(self, seed, settings):
        super().__init__(seed, settings)
        self.steps, self._readers = {}, {}

    def pieces(self, worker, epoch):
        dice = random.Random(f"{self._seed} {worker} {epoch}")
        return [dice.randint(1, 9) for _ in range(dice.randint(1, MAX_PIECES))]

    def read_input(self, host, program):
        if program not in self._readers:
            self._readers[program] = _Reader(self, host, program.controller)
        reader = self._readers[program]
        size = reader.read()
        self.steps.setdefault(host, []).append((reader.epoch, reader.sizes.index, size.examples))

    def run(self):
        result = super().run()
        ends = {steps[-1][:2] for host, steps in self.steps.items() if not host.is_lost}
        if result.wrong or (len(ends) == 1 and min(ends)[1] <= MAX_PIECES):
            return result
        return result._replace(wrong=f"the workers end at these epochs and steps: {ends}")


def with_faults(seed):
    settings = Settings(tuple(KINDS), 4, 2.0, 3 + seed % 2, layered=seed % 5 == 0)
    return OwnBatchesJob(seed, settings._replace(compute_seconds=0.25))


if __name__ == "__main__":
    first, count = map(int, sys.argv[1:])
    wrong = {seed: with_faults(seed).run().wrong for seed in range(first, first + count)}
    sys.exit("\n".join(f"{seed}: {text}" for seed, text in wrong.items() if text) or 0)
