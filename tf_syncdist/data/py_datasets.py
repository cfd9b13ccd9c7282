"""Gives a `keras.utils.PyDataset` the same order on all workers."""

import contextlib
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

import keras
import numpy as np

from tf_syncdist.cluster.common_seed import common_seed
from tf_syncdist.cluster.loaders.pools import LoaderPool
from tf_syncdist.data.batches.skip_budget import SkipProgress
from tf_syncdist.data.epoch_batches import EpochBatches
from tf_syncdist.data.order import own_generators
from tf_syncdist.data.order.python_code import SkippedBatches
from tf_syncdist.data.order.state_journal import BEGIN_HOOK, END_HOOK
from tf_syncdist.data.sources.batch_turns import BatchTurns, Turns
from tf_syncdist.tf_internals import py_dataset_readers


class Window(NamedTuple):
    """The size of an epoch that is shorter than a pass. With backup workers, the numbers differ."""

    steps: int
    batches: int


class OrderedPyDataset(keras.utils.PyDataset):
    """Shuffles the batches of a `PyDataset` in place of Keras, with a seed that workers share.

    The dataset's epoch hooks must find the same random state on all workers: the state after
    exactly the batches of the epoch. A worker that has skipped some of them copies that state from
    a peer, or else creates them before it calls the hook.

    Keras sees a dataset without threads or processes. `read` starts those, after the hooks.

    Args:
        dataset: The program's dataset.
        seed: Determines the order of every pass.
        shuffles: Whether the batches are shuffled.
        turns: The batches that this worker creates; by default, all. They may be replaced between
            two passes.
        window: If set, each epoch presents its section of the pass as a whole dataset. So no reader
            continues into the next epoch, which tf.data would do by a different number of batches
            on each worker.
        is_replayed: See `EpochBatches`.
        align_random_state: Called with the epoch before an `on_epoch_begin` of the dataset's own.
        share_random_state: Called with the epoch and its skipped batches before the dataset's
            `on_epoch_end`, which often shuffles with the global generators.
        separate_random_state: Called with the epoch after the dataset's `on_epoch_begin`, if this
            worker creates only its own batches.
        compare: Is given a batch that must be the same on all workers, if they take turns.

    Attributes:
        has_own_reader: Whether Keras' reader ends with the current epoch.
        batches: Creates the batches.
        dataset: The program's dataset.
        around_hook: Returns the context for one of its hooks, given the kind and the epoch.
    """

    def __init__(
        self,
        dataset: keras.utils.PyDataset,
        seed: int,
        shuffles: bool = True,
        turns: Turns | None = None,
        window: Window | None = None,
        is_replayed: Callable[[int], bool] | None = None,
        align_random_state: Callable[[int], None] = lambda epoch: None,
        share_random_state: Callable[[int, SkippedBatches | None], None] = lambda *_: None,
        separate_random_state: Callable[[int], None] = lambda epoch: None,
        compare: Callable[[Any], None] | None = None,
    ) -> None:
        super().__init__()
        self.turns, self.window = turns, window
        self.dataset = dataset
        self.around_hook: Callable[[str, int], Any] = lambda *_: contextlib.nullcontext()
        self._seed = seed
        self.shuffles = shuffles
        self._align_random_state, self._share_random_state = align_random_state, share_random_state
        self._separate_random_state, self._compare = separate_random_state, compare
        # Keras calls `on_epoch_end` once before the first epoch.
        self._epoch = -1
        self._pass = self._remaining = 0
        # The positions in the pass that the reader sees, if there is a window.
        self._section = range(window.batches if window else 0)
        self.has_own_reader = False
        self._order = np.arange(0)
        self._pool = _pool_of(dataset)
        self.batches = EpochBatches(
            dataset, self._number_of, self._last_step_of, self._pool, is_replayed
        )

    @contextlib.contextmanager
    def loading(self) -> Iterator[None]:
        """Returns the context of the `fit`, after which no reader or loader remains."""
        try:
            yield
            self.batches.close()
        finally:
            self.batches.abandon()

    def read(self) -> Iterator[Any]:
        """Returns a reader of the current pass."""
        return self.batches.read(self.num_batches)

    def replay_epochs(self, epochs: range, batches: int | None) -> None:
        """Calls epoch hooks for missed `epochs`, so that a self-shuffling dataset catches up."""
        for epoch in SkipProgress().over(epochs):
            self.begin_epoch(epoch, batches)
            self.on_epoch_begin()
            # These batches do not count as skipped, because creating them all would take too long.
            self.batches.close()
            self.on_epoch_end()

    def resume(self) -> bool:
        """Finds out whether batches draw random numbers; call it after the first `begin_epoch`.

        Returns:
            `False` if the dataset draws from a generator of its own.
        """
        own = own_generators.of_py_dataset(self.dataset)
        generators = [*own, *common_seed.generators]
        before = [each.get_state() for each in generators]
        self.dataset[int(self._order[0])]
        after = [each.get_state() for each in generators]
        for generator, state in zip(generators, before, strict=True):
            generator.set_state(state)
        self.batches.has_draws = before != after
        return before[: len(own)] == after[: len(own)]

    def begin_epoch(self, epoch: int, batches: int | None = None) -> None:
        """Sets an epoch's position in the data, and reshuffles if a new data pass starts.

        Call it before the epoch reads a batch.

        Keras continues an unfinished pass in the next epoch, and ends an epoch early if the pass
        ends.

        Args:
            epoch: The epoch.
            batches: How many batches it reads; `None` for a whole pass.
        """
        self._epoch = epoch
        batches = self.window.batches if self.window else batches
        if self._remaining <= 0 or batches is None:
            self._pass, self._remaining = epoch, self.dataset.num_batches
            self._shuffle()
        total = self.dataset.num_batches
        if self.window:
            self._section = range(total - self._remaining, total)[: self.window.batches]
        self.has_own_reader = bool(self.window) or batches is None or batches >= total
        self.batches.has_draws = None
        self._remaining -= batches or self._remaining

    def _shuffle(self) -> None:
        count = self.dataset.num_batches
        generator = np.random.default_rng([self._seed, self._pass])
        self._order = generator.permutation(count) if self.shuffles else np.arange(count)

    @property
    def _own(self) -> Turns:
        return self.turns or BatchTurns(self.dataset.num_batches)

    @property
    def num_batches(self) -> int:
        return len(self._section) if self.window else self._own.num_batches

    @property
    def total_batches(self) -> int:
        """How many global batches one reader yields, counting those of all workers."""
        return self.window.steps if self.window else self.dataset.num_batches

    def __getitem__(self, index: int) -> Any:
        if index >= self.num_batches:
            raise IndexError(index)
        return self.dataset[self._number_of(index)]

    def _number_of(self, index: int) -> int:
        if len(self._order) != self.dataset.num_batches:
            self._shuffle()
        number = self._section.start + self._own.batch_at(index)
        return int(self._order[number % len(self._order)])

    def _last_step_of(self, index: int) -> int:
        return self._own.last_step_of(index)

    def _end_reading(self) -> SkippedBatches | None:
        """Stops the epoch's reader; returns the batches that it has not created, if any."""
        if not self.has_own_reader:
            return None
        missing = self.batches.close(self.num_batches)
        # Child processes draw from copies of the generators.
        if not missing or (self._pool is not None and self._pool.uses_processes):
            return None

        def create() -> None:
            for index in SkipProgress().over(missing):
                self[index]

        return SkippedBatches(create, len(missing) * self.batches.seconds_per_batch)

    def record_end_of_pass(self) -> None:
        """Records the random state after the last batch, for a job that resumes at that point."""
        self._share_random_state(self._epoch, self._end_reading())

    def on_epoch_begin(self) -> None:
        has_hook = type(self.dataset).on_epoch_begin is not keras.utils.PyDataset.on_epoch_begin
        with self.batches.paused():
            if has_hook and self.has_own_reader:
                self._align_random_state(self._epoch)
            with self.around_hook(BEGIN_HOOK, self._epoch):
                self.dataset.on_epoch_begin()
            if self.turns is not None:
                self._separate_random_state(self._epoch)
            self.batches.open()

    def on_epoch_end(self) -> None:
        skipped = self._end_reading()
        with self.batches.paused():
            self._share_random_state(self._epoch, skipped)
            if self._compare is not None and self._epoch >= 0 and self._remaining <= 0:
                # The first pass shows whether reading has changed the datasets differently.
                compare, self._compare = self._compare, None
                compare(self.dataset[self.total_batches // 2])
                self._share_random_state(self._epoch, None)
            with self.around_hook(END_HOOK, self._epoch):
                self.dataset.on_epoch_end()


def replay_validations(arguments: Mapping[str, Any], epochs: range) -> None:
    """Calls a validation `PyDataset`'s hooks as Keras has in the missed `epochs` of a `fit`."""
    dataset, frequency = arguments.get("validation_data"), arguments.get("validation_freq", 1)
    if not isinstance(dataset, keras.utils.PyDataset):
        return
    states = [generator.get_state() for generator in common_seed.generators]
    for epoch in SkipProgress().over(range(epochs.start + 1, epochs.stop + 1)):
        if epoch in frequency if isinstance(frequency, list) else epoch % frequency == 0:
            # `evaluate` resets its iterator first, which ends an epoch.
            dataset.on_epoch_end()
            dataset.on_epoch_begin()
            dataset.on_epoch_end()
    # The training input restores the global generators from its own record.
    for generator, state in zip(common_seed.generators, states, strict=True):
        generator.set_state(state)


def _pool_of(dataset: keras.utils.PyDataset) -> LoaderPool | None:
    """Returns a pool under the same condition as Keras."""
    size, uses_processes = dataset.workers, dataset.use_multiprocessing
    if size > 1 or (size > 0 and uses_processes):
        return LoaderPool(dataset, size, uses_processes, py_dataset_readers.pool_class)
    return None
