"""Gives a `keras.utils.PyDataset` the same order on all workers."""

import math
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import keras
import numpy as np

from tf_syncdist.cluster.common_seed import common_seed
from tf_syncdist.data.epoch_batches import EpochBatches
from tf_syncdist.data.order import own_generators
from tf_syncdist.data.order.python_code import SkippedBatches
from tf_syncdist.data.seeking.skip_budget import limit_seconds
from tf_syncdist.data.sources.batch_turns import BatchTurns, Turns
from tf_syncdist.transport.session.input_reports import FIRST_BATCHES


class Window(NamedTuple):
    """The size of an epoch that is shorter than a pass. With backup workers, the numbers differ."""

    steps: int
    batches: int


class OrderedPyDataset(keras.utils.PyDataset):
    """Shuffles the batches of a `PyDataset` in place of Keras, with a seed that workers share.

    The dataset's epoch hooks must find the same random state on all workers: the state after
    exactly the batches of the epoch. A worker that has skipped some of them copies that state from
    a peer, or else creates them before it calls the hook.

    Args:
        dataset: The program's dataset.
        seed: Determines the order of every pass.
        shuffles: Whether the batches are shuffled.
        turns: The batches that this worker creates; by default, all. They may be replaced between
            two passes.
        window: If set, each epoch presents its section of the pass as a whole dataset. So no reader
            continues into the next epoch, which Keras' threads cannot do without losing their
            position, and tf.data would do by a different number of batches on each worker.
        is_replayed: Returns whether a step is certain to be replayed, so that any batch will do.
        share_random_state: Called with the epoch and its skipped batches before the dataset's
            `on_epoch_end`, which often shuffles with the global generators.
        separate_random_state: Called with the epoch after the dataset's `on_epoch_begin`, if this
            worker creates only its own batches. Keras' threads start to read at once.
        compare: Is given a batch that must be the same on all workers, if they take turns.

    Attributes:
        has_own_reader: Whether Keras' reader ends with the current epoch.
    """

    def __init__(
        self,
        dataset: keras.utils.PyDataset,
        seed: int,
        shuffles: bool = True,
        turns: Turns | None = None,
        window: Window | None = None,
        is_replayed: Callable[[int], bool] | None = None,
        share_random_state: Callable[[int, SkippedBatches | None], None] = lambda *_: None,
        separate_random_state: Callable[[int], None] = lambda epoch: None,
        compare: Callable[[Any], None] | None = None,
    ) -> None:
        super().__init__(dataset.workers, dataset.use_multiprocessing, dataset.max_queue_size)
        self.turns, self.window = turns, window
        self._dataset = dataset
        self._seed = seed
        self.shuffles = shuffles
        self._is_replayed = is_replayed
        self._share_random_state = share_random_state
        self._separate_random_state, self._compare = separate_random_state, compare
        # Keras calls `on_epoch_end` once before the first epoch.
        self._epoch = -1
        self._pass = self._remaining = self._offset = 0
        # The step of the reader's first batch. Keras inspects some batches before any epoch.
        self._first_step: int | None = None
        # The positions in the pass that the reader sees, if there is a window.
        self._section = range(window.batches if window else 0)
        self.has_own_reader = False
        self._batches = EpochBatches(self._create)
        self._order = np.arange(0)
        # How many batches of this pass the reader will drop, and a batch that stands for them.
        self._unneeded = 0
        self._filler: Any = None
        # Batches after a skipped one may get other random numbers than on the other workers.
        self._first_skipped = math.inf

    def replay_epochs(self, epochs: range, batches: int | None) -> None:
        """Calls epoch hooks for missed `epochs`, so that a self-shuffling dataset catches up."""
        for epoch in epochs:
            self.begin_epoch(epoch, batches)
            self.on_epoch_begin()
            # These batches do not count as skipped, because creating them all would take too long.
            self._batches.close(range(0))
            self.on_epoch_end()

    def skip(self, steps: int, can_wait: Callable[[float, float], bool]) -> bool:
        """Avoids creating the batches before a step of this epoch; call it after `begin_epoch`.

        They are created all the same if that draws random numbers, on which later batches depend.

        Args:
            steps: How many steps of the epoch are complete.
            can_wait: Returns whether to spend an estimated number of seconds on those batches,
                given the limit for skipping input.

        Returns:
            `False` if the dataset draws from a generator of its own.
        """
        own = own_generators.of_py_dataset(self._dataset)
        generators = [*own, *common_seed.generators]
        before, began = [each.get_state() for each in generators], time.monotonic()
        batch = self._dataset[int(self._order[0])]
        seconds, after = time.monotonic() - began, [each.get_state() for each in generators]
        for generator, state in zip(generators, before, strict=True):
            generator.set_state(state)
        unneeded, draws = self._own.batches_before(self._offset + steps), before != after
        # Every worker must call `can_wait`, because they decide together.
        if unneeded and not (can_wait(draws * unneeded * seconds, limit_seconds()) and draws):
            self._unneeded, self._filler, self._first_skipped = unneeded, batch, 0
        return before[: len(own)] == after[: len(own)]

    def is_real(self, index: int) -> bool:
        """Returns whether a batch of this pass is that of a worker which has skipped none."""
        return self._batches.is_open and index < self._first_skipped

    def begin_epoch(self, epoch: int, batches: int | None = None, step: int = 0) -> None:
        """Sets an epoch's position in the data, and reshuffles if a new data pass starts.

        Call it before the epoch reads a batch.

        Keras continues an unfinished pass in the next epoch, and ends an epoch early if the pass
        ends.

        Args:
            epoch: The epoch.
            batches: How many batches it reads; `None` for a whole pass.
            step: The number of its first step.
        """
        self._epoch = epoch
        batches = self.window.batches if self.window else batches
        if self._remaining <= 0 or batches is None:
            self._pass, self._remaining = epoch, self._dataset.num_batches
            self._shuffle()
        total = self._dataset.num_batches
        self._offset = total - self._remaining
        if self.window:
            self._section = range(self._offset, total)[: self.window.batches]
            self._offset = 0
        if not self._offset:
            self._first_skipped = math.inf
        self.has_own_reader = bool(self.window) or batches is None or batches >= total
        self._first_step, self._unneeded, self._filler = step - self._offset, 0, None
        self._remaining -= batches or self._remaining

    def _shuffle(self) -> None:
        count = self._dataset.num_batches
        generator = np.random.default_rng([self._seed, self._pass])
        self._order = generator.permutation(count) if self.shuffles else np.arange(count)

    @property
    def _own(self) -> Turns:
        return self.turns or BatchTurns(self._dataset.num_batches)

    @property
    def num_batches(self) -> int:
        return len(self._section) if self.window else self._own.num_batches

    @property
    def total_batches(self) -> int:
        """How many global batches one reader yields, counting those of all workers."""
        return self.window.steps if self.window else self._dataset.num_batches

    def __getitem__(self, index: int) -> Any:
        if len(self._order) != self._dataset.num_batches:
            self._shuffle()
        if index >= self.num_batches:
            raise IndexError(index)
        if index < self._unneeded:
            return self._filler
        # The first batches show whether a rejoining worker has the job's order.
        may_skip = self._batches.latest is not None and index >= FIRST_BATCHES
        if may_skip and self._is_replayed and self._first_step is not None:
            if self._is_replayed(self._first_step + self._own.last_step_of(index)):
                self._first_skipped = min(self._first_skipped, index)
                return self._batches.latest
        return self._batches.read(index)

    def _create(self, index: int) -> Any:
        number = self._section.start + self._own.batch_at(index)
        return self._dataset[int(self._order[number % len(self._order)])]

    def _end_reading(self) -> SkippedBatches | None:
        """Stops the epoch's reader; returns the batches that it has not created, if any."""
        if not self.has_own_reader:
            return None
        missing = self._batches.close(range(self._unneeded, self.num_batches))
        # Child processes draw from copies of the generators.
        if not missing or (self.use_multiprocessing and self.workers > 0):
            return None

        def create() -> None:
            for index in missing:
                self._create(index)

        return SkippedBatches(create, len(missing) * self._batches.seconds_per_batch)

    def record_end_of_pass(self) -> None:
        """Records the random state after the last batch, for a job that resumes at that point."""
        self._share_random_state(self._epoch, self._end_reading())

    def on_epoch_begin(self) -> None:
        self._dataset.on_epoch_begin()
        if self.turns is not None:
            self._separate_random_state(self._epoch)
        self._batches.open()

    def on_epoch_end(self) -> None:
        self._share_random_state(self._epoch, self._end_reading())
        if self._compare is not None and self._epoch >= 0 and self._remaining <= 0:
            # The first pass shows whether reading has changed the workers' datasets differently.
            compare, self._compare = self._compare, None
            compare(self._dataset[self.total_batches // 2])
            self._share_random_state(self._epoch, None)
        self._dataset.on_epoch_end()
