"""Divides a torch `DataLoader` by the indices of its sampler. Only the script imports torch."""

import contextlib
import itertools
import sys
from collections.abc import Callable, Iterator
from typing import Any

from tf_syncdist.cluster.common_seed import common_seed
from tf_syncdist.data.order.input_order import InputOrder
from tf_syncdist.data.order.python_code import derive_seed
from tf_syncdist.data.sources.batch_turns import Turns

# The sampler runs this many batches ahead, because switching the random generators is slow.
_CHUNK = 1024
_SETTINGS = (
    *("num_workers", "collate_fn", "pin_memory", "timeout", "worker_init_fn"),
    *("multiprocessing_context", "prefetch_factor", "persistent_workers"),
)


def is_loader(data: Any) -> bool:
    return isinstance(data, getattr(sys.modules.get("torch.utils.data"), "DataLoader", ()))


def count_indexed_batches(loader: Any) -> int:
    """Returns the length of a loader that fetches examples by index, and otherwise 0."""
    module = sys.modules["torch.utils.data"]
    is_stock = type(loader).__iter__ is module.DataLoader.__iter__
    if not is_stock or isinstance(loader.dataset, module.IterableDataset):
        return 0
    try:
        return len(loader)
    except TypeError:  # The sampler has no length.
        return 0


def is_shuffled(loader: Any) -> bool:
    return type(loader.sampler).__name__.endswith("RandomSampler")


def own_loader(
    loader: Any, turns: Turns, order: InputOrder, on_first: Callable[[int, Any], None]
) -> Any:
    """Returns a loader of one worker's batches.

    Args:
        loader: The script's loader.
        turns: This worker's batches.
        order: Provides the common seed and the number of the pass.
        on_first: Called with the number of each pass and its first indices, which must be the same
            on all workers.
    """
    torch, sampler = sys.modules["torch"], _OwnIndices(loader, turns, order, on_first)
    settings = {name: getattr(loader, name) for name in _SETTINGS}
    if loader.batch_sampler is None:
        settings.update(sampler=sampler, batch_size=None)
    else:
        settings.update(batch_sampler=sampler)
    # It seeds the augmentation in the loader's processes.
    generator = torch.Generator().manual_seed(derive_seed(order.seed, order.worker, order.start))
    return torch.utils.data.DataLoader(loader.dataset, generator=generator, **settings)


def set_turns(own: Any, turns: Turns) -> None:
    """Gives a loader from `own_loader` other batches, from its next pass on."""
    (own.sampler if own.batch_sampler is None else own.batch_sampler).turns = turns


class _OwnIndices:
    """Runs the script's sampler with common random numbers, and keeps this worker's batches."""

    def __init__(
        self,
        loader: Any,
        turns: Turns,
        order: InputOrder,
        on_first: Callable[[int, Any], None],
    ) -> None:
        self._batches = loader.sampler if loader.batch_sampler is None else loader.batch_sampler
        self._sampler = getattr(self._batches, "sampler", self._batches)
        self.turns, self._order, self._on_first = turns, order, on_first

    def __len__(self) -> int:
        return self.turns.num_batches

    def __iter__(self) -> Iterator[Any]:
        numbered = self._numbered_batches(self._order.open_pass)
        for wanted in map(self.turns.batch_at, range(len(self))):
            yield next(batch for number, batch in numbered if number == wanted)

    def _numbered_batches(self, input_pass: int | None) -> Iterator[tuple[int, Any]]:
        """Yields all workers' batches without end, because the turns may wrap around."""
        if hasattr(self._sampler, "set_epoch"):
            self._sampler.set_epoch(input_pass or 0)
        # `chain` starts the sampler only inside the context below.
        batches = itertools.chain.from_iterable(itertools.repeat(self._batches))
        total = self.turns.total
        for cycle in itertools.count():
            for first in range(0, total, _CHUNK):
                with self._seeded(derive_seed(self._order.seed, input_pass, cycle, first)):
                    chunk = list(itertools.islice(batches, min(_CHUNK, total - first)))
                # Keras inspects some batches before the first pass.
                if input_pass is not None and not (cycle or first):
                    self._on_first(input_pass, chunk[0])
                yield from enumerate(chunk, first)

    @contextlib.contextmanager
    def _seeded(self, seed: int) -> Iterator[None]:
        states = [(each, each.get_state()) for each in common_seed.generators]
        for generator, _ in states:
            generator.continue_from(seed)
        if hasattr(getattr(self._sampler, "generator", None), "manual_seed"):
            self._sampler.generator.manual_seed(seed)
        try:
            yield
        finally:
            for generator, state in states:
                generator.set_state(state)
