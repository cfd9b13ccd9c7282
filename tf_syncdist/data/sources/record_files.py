"""Assigns record files to workers, so that the bytes that each reads follow its share."""

import concurrent.futures
import dataclasses
import functools
import heapq
import os

import tensorflow as tf

from tf_syncdist.data.order.shuffles import has_lasting_order
from tf_syncdist.data.shares.shares import Shares, in_whole_units
from tf_syncdist.tf_internals.datasets import lifetime, nodes

_READERS = ("CSVDataset", "FixedLengthRecordDataset", "TFRecordDataset", "TextLineDataset")
# More files than this are assumed to be equal, because each size costs a request to the storage.
_MAX_MEASURED_FILES = 4096
_THREADS = 32
# Parts whose bytes are this close to their numbers of files count as having equal files.
_SIMILAR_BYTES = 1.02
# The sizes of other parts are rounded to this many units in all.
_RESOLUTION = 100_000


@dataclasses.dataclass(frozen=True)
class OwnFiles:
    """The assignment of one list of files.

    Attributes:
        sizes: The bytes of each file.
        shares: One number for each worker.
        tolerance: By what fraction a worker's part may exceed its share.
        unread_bytes: At most how many of the bytes the pipeline leaves out.
    """

    sizes: tuple[int, ...]
    shares: Shares
    tolerance: float
    unread_bytes: int = 0

    def by(self, shares: Shares) -> OwnFiles:
        return dataclasses.replace(self, shares=shares or self.shares)

    @functools.cached_property
    def owners(self) -> tuple[int, ...]:
        """The worker of each file. The largest remaining one goes where its middle is earliest."""
        sizes, shares = self.sizes, self.shares
        owners, loads = [0] * len(sizes), [0] * len(shares)
        # Among workers with the same share, only the least loaded one is a candidate.
        queues = {
            share: [(0, worker) for worker, own in enumerate(shares) if own == share]
            for share in filter(None, shares)
        }
        for file in sorted(range(len(sizes)), key=lambda file: -sizes[file]):
            share = min(queues, key=lambda share: (queues[share][0][0] + sizes[file] / 2) / share)
            _, worker = queues[share][0]
            owners[file] = worker
            loads[worker] += sizes[file]
            heapq.heapreplace(queues[share], (loads[worker], worker))
        return tuple(owners)

    @property
    def _loads(self) -> list[int]:
        loads = [0] * len(self.shares)
        for owner, size in zip(self.owners, self.sizes, strict=True):
            loads[owner] += size
        return loads

    @property
    def is_balanced(self) -> bool:
        unit = (sum(self.sizes) - self.unread_bytes) / sum(self.shares)
        return all(
            (1 - 2 * self.tolerance) * unit * share <= load <= (1 + self.tolerance) * unit * share
            for load, share in zip(self._loads, self.shares, strict=True)
        )

    @property
    def parts(self) -> tuple[int, ...]:
        """The best guess at the relative number of records that each worker has."""
        counts, loads = tuple(map(self.owners.count, range(len(self.shares)))), self._loads
        means = [load / count for load, count in zip(loads, counts, strict=True) if count]
        if max(means) <= _SIMILAR_BYTES * min(means):
            return counts
        # A part with any file must not be rounded to zero.
        rounded = in_whole_units(loads, _RESOLUTION)
        return tuple(max(units, bool(count)) for units, count in zip(rounded, counts, strict=True))


def reads_records(node: tf.data.Dataset) -> bool:
    """Returns whether a node's function opens a file of records or lines."""
    return any(op.type.startswith(_READERS) for f in nodes.functions(node) for op in f.operations)


def local_bytes(dataset: tf.data.Dataset) -> int:
    """Returns the total size of a pipeline's record files; 0 if finding it out could take long."""
    pipeline = nodes.walk(dataset)
    readers = [one for one in pipeline if reads_records(one) or nodes.kind(one) == "CsvDatasetV2"]
    columns = [tensor for node in nodes.walk(*readers) for tensor in nodes.sliced_tensors(node)]
    lists = [tensor for tensor in columns if tensor.dtype == tf.string and tensor.shape.rank == 1]
    if sum(map(len, lists)) > _MAX_MEASURED_FILES:
        return 0
    paths = [path for tensor in lists for path in tensor.numpy()]
    return sum(os.path.getsize(path) for path in paths if os.path.isfile(path))


def assign(
    names: tf.data.Dataset, reader: tf.data.Dataset, num_workers: int, tolerance: float
) -> OwnFiles | None:
    """Returns equal parts of a list of files, or `None` if it cannot be divided evenly.

    Args:
        names: A dataset with one element for each file.
        reader: The node that opens the files.
        num_workers: The number of workers.
        tolerance: By what fraction the largest part may exceed the mean.
    """
    count = int(names.cardinality())
    is_list = all(has_lasting_order(n) and not nodes.functions(n) for n in nodes.walk(names))
    if count < num_workers or not is_list:
        return None
    sizes = _sizes(names, count) if count <= _MAX_MEASURED_FILES else [1] * count
    if not sizes:
        return None
    # For a split such as "train[:80%]", TFDS reads only a part of the first and the last file.
    has_ranges = len(tf.nest.flatten(names.element_spec)) > 1 and any(
        op.type in ("SkipDataset", "TakeDataset") for op in nodes.functions(reader)[0].operations
    )
    files = OwnFiles(tuple(sizes), (1,) * num_workers, tolerance, has_ranges * max(sizes))
    return files if files.is_balanced else None


def _sizes(names: tf.data.Dataset, count: int) -> list[int]:
    """Returns the sizes of the files in the first component that names files, if there is one."""
    specs = tf.nest.flatten(names.element_spec)
    if not all(isinstance(spec, tf.TensorSpec) and spec.shape.rank == 0 for spec in specs):
        return []
    for column in tf.nest.flatten(next(lifetime.iterate(names.batch(count)))):
        if column.dtype == tf.string and tf.io.gfile.exists(column[0].numpy()):
            with concurrent.futures.ThreadPoolExecutor(_THREADS) as pool:
                return list(pool.map(_size, column.numpy()))
    return []


def _size(path: bytes) -> int:
    try:
        return int(tf.io.gfile.stat(path).length)
    except tf.errors.NotFoundError:
        return 0  # The pipeline reports that, unless it ignores errors.
