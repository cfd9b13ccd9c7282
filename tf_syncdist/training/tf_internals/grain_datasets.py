"""Copies a Grain pipeline for one worker's part of its source. Only the script imports Grain.

Grain can slice a `MapDataset`, but has no public way to copy the transformations that follow
`to_iter_dataset`, or to read the arguments of a `DataLoader`. A class that is not listed here is
never copied. The private attributes are those of Grain 0.2.
"""

import copy
import sys
from typing import Any

# These yield the same examples from the parts of their input as from the whole.
_DIVISIBLE = frozenset(
    f"{name}IterDataset"
    for name in """BestFitPack Filter FirstFitPack FlatMap Map Mixed ProcessPrefetch RandomMap
    Repeat ThreadPrefetch WindowShuffle WithOptions _LazyWorkerSlice _MpContext _WithSeed""".split()
)


def is_grain(data: Any) -> bool:
    grain = sys.modules.get("grain")
    names = ("MapDataset", "IterDataset", "DataLoader")
    return isinstance(data, tuple(getattr(grain, name, ()) for name in names))


def own_part(data: Any, worker: int, num_workers: int) -> Any | None:
    """Returns a dataset or loader of one worker's batches; `None` if it cannot be divided."""
    if isinstance(data, sys.modules["grain"].DataLoader):
        return _own_loader(data, worker, num_workers)
    return _own_dataset(data, slice(worker, None, num_workers), is_batched=True)


def _own_dataset(node: Any, part: slice, is_batched: bool) -> Any | None:
    if isinstance(node, sys.modules["grain"].MapDataset):
        return node.slice(part) if len(node) >= part.step else None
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
        made._seed = (int(node._seed) + 1_000_003 * part.start) % 2**32
    return made


def _own_loader(loader: Any, worker: int, num_workers: int) -> Any | None:
    grain = sys.modules["grain"]
    if loader._shard_options.shard_count > 1 or len(loader._data_source) < num_workers:
        return None
    return grain.DataLoader(
        data_source=loader._data_source,
        sampler=loader._sampler,
        operations=loader._operations,
        worker_count=loader.multiprocessing_options.num_workers,
        worker_buffer_size=loader.multiprocessing_options.per_worker_buffer_size,
        shard_options=grain.sharding.ShardOptions(worker, num_workers),
        read_options=loader._read_options,
    )
