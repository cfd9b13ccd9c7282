"""Copies a Grain pipeline for a worker's part, and reseeds it. Only the script imports Grain.

Grain can slice a `MapDataset`, but has no public way to copy the transformations that follow
`to_iter_dataset`, or to read the arguments of a `DataLoader`. A class that is not listed here is
never copied. The private attributes are those of Grain 0.2.
"""

import copy
import dataclasses
import functools
import sys
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

from tf_syncdist.hashing import stable_hash

# These yield the same examples from the parts of their input as from the whole.
_DIVISIBLE = frozenset(
    f"{name}IterDataset"
    for name in """BestFitPack Filter FirstFitPack FlatMap Map Mixed ProcessPrefetch RandomMap
    Repeat ThreadPrefetch WindowShuffle WithOptions _LazyWorkerSlice _MpContext _WithSeed""".split()
)
# These use all examples of their input, in whichever order those come.
_KEEPS_EXAMPLES = _DIVISIBLE | {
    *(f"{name}IterDataset" for name in ("Batch", "Interleave", "Prefetch")),
    *(f"{name}MapDataset" for name in ("Batch", "Concatenate", "Filter", "Map", "Mixed")),
    *("RepeatMapDataset", "_WithSeedMapDataset"),
}


class _Part(NamedTuple):
    worker: int
    num_workers: int
    cycle: tuple[int, ...]


@dataclasses.dataclass(frozen=True)
class _Turns:
    """The elements of one worker, which takes turns with the others.

    Attributes:
        cycle: The worker of each turn in a repeating cycle.
    """

    elements: Any
    worker: int
    cycle: tuple[int, ...]

    @functools.cached_property
    def _places(self) -> list[int]:
        return [place for place, owner in enumerate(self.cycle) if owner == self.worker]

    def _shift(self, number: int) -> int:
        return 0

    def __getitem__(self, index: int) -> Any:
        (number, turn), length = divmod(index, len(self._places)), len(self.cycle)
        return self.elements[number * length + (self._places[turn] + self._shift(number)) % length]


class _ScatteredTurns(_Turns):
    """For elements with a length. It rotates each complete cycle by a pseudo-random amount.

    The part then has the mixture of an alternating source, such as `mix`.
    """

    def __len__(self) -> int:
        cycles, rest = divmod(len(self.elements), len(self.cycle))
        return cycles * len(self._places) + self.cycle[:rest].count(self.worker)

    def _shift(self, number: int) -> int:
        return stable_hash([number]) if number < len(self.elements) // len(self.cycle) else 0


def is_grain(data: Any) -> bool:
    grain = sys.modules.get("grain")
    names = ("MapDataset", "IterDataset", "DataLoader")
    return isinstance(data, tuple(getattr(grain, name, ()) for name in names))


def own_part(data: Any, worker: int, num_workers: int, cycle: Sequence[int] = ()) -> Any | None:
    """Returns a dataset or loader of one worker's batches; `None` if it cannot be divided.

    `cycle` gives the worker of each turn, if the workers do not take equal turns.
    """
    part = _Part(worker, num_workers, tuple(cycle or range(num_workers)))
    if isinstance(data, sys.modules["grain"].DataLoader):
        return _own_loader(data, part)
    return _own_dataset(data, part, is_batched=True)


def _own_dataset(node: Any, part: _Part, is_batched: bool) -> Any | None:
    map_dataset = sys.modules["grain"].MapDataset
    if isinstance(node, map_dataset):
        if len(node) < part.num_workers:
            return None
        return map_dataset.source(_ScatteredTurns(node, part.worker, part.cycle))
    name, attribute = type(node).__name__, "_parents"
    if not type(node).__module__.startswith("grain."):
        return None
    if name == "InterleaveIterDataset":
        attribute = "_datasets"
        # `mp_prefetch` interleaves a list of copies. A lazy sequence might open every file.
        if not isinstance(node._datasets, list):
            return None
    elif name == "BatchIterDataset" and is_batched:
        is_batched = False
    elif name != "PrefetchIterDataset" and name not in _DIVISIBLE:
        return None
    sources = [_own_dataset(source, part, is_batched) for source in getattr(node, attribute)]
    if any(source is None for source in sources):
        return None
    made = copy.copy(node)
    setattr(made, attribute, sources)
    if name in ("RandomMapIterDataset", "WindowShuffleIterDataset"):
        made._seed = (int(node._seed) + 1_000_003 * part.worker) % 2**32
    return made


def _own_loader(loader: Any, part: _Part) -> Any | None:
    grain = sys.modules["grain"]
    if loader._shard_options.shard_count > 1 or len(loader._data_source) < part.num_workers:
        return None
    turns = _ScatteredTurns if hasattr(loader._sampler, "__len__") else _Turns
    return grain.DataLoader(
        data_source=loader._data_source,
        sampler=turns(loader._sampler, part.worker, part.cycle),
        operations=loader._operations,
        worker_count=loader.multiprocessing_options.num_workers,
        worker_buffer_size=loader.multiprocessing_options.per_worker_buffer_size,
        shard_options=grain.sharding.NoSharding(),
        read_options=loader._read_options,
    )


def source_lengths(data: Any) -> list[int]:
    """Returns the number of elements in each source of a dataset or loader."""
    if isinstance(data, sys.modules["grain"].DataLoader):
        return [len(data._data_source)]
    if type(data).__name__ in ("RangeMapDataset", "SourceMapDataset"):
        return [len(data)]
    return [length for parent in _parents_of(data) for length in source_lengths(parent)]


class GrainShuffles:
    """The last global shuffles of a dataset or loader, which otherwise repeat their order.

    A shuffle before a slice is left alone, because it may define a validation split.
    """

    def __init__(self, data: Any) -> None:
        if isinstance(data, sys.modules["grain"].DataLoader):
            data = getattr(data._sampler, "_record_keys", None)
        self._seeds = [(shuffle, shuffle._seed) for shuffle in _last_shuffles(data)]

    def __bool__(self) -> bool:
        return bool(self._seeds)

    def shift_seeds(self, shift: int) -> None:
        """Selects another order for the next iterator; 0 selects the script's."""
        for shuffle, seed in self._seeds:
            shuffle._seed = (seed + shift) % 2**32


def _last_shuffles(node: Any) -> Iterator[Any]:
    if type(node).__name__ == "ShuffleMapDataset":
        yield node
    elif type(node).__name__ in _KEEPS_EXAMPLES:
        for parent in _parents_of(node):
            yield from _last_shuffles(parent)


def _parents_of(node: Any) -> list[Any]:
    interleaved = getattr(node, "_datasets", None)
    return interleaved if isinstance(interleaved, list) else list(getattr(node, "_parents", ()))
