"""Assigns record files to workers, so that each reads about the same number of bytes."""

import concurrent.futures
import heapq
from collections.abc import Sequence

import tensorflow as tf

from tf_syncdist.training.data.sources.source_plan import has_lasting_order
from tf_syncdist.training.tf_internals.datasets import lifetime, nodes

_READERS = ("CSVDataset", "FixedLengthRecordDataset", "TFRecordDataset", "TextLineDataset")
# More files than this are assumed to be equal, because each size costs a request to the storage.
_MAX_MEASURED_FILES = 4096
_THREADS = 32


def reads_records(node: tf.data.Dataset) -> bool:
    """Returns whether a node's function opens a file of records or lines."""
    return any(op.type.startswith(_READERS) for f in nodes.functions(node) for op in f.operations)


def owners_of(
    names: tf.data.Dataset, reader: tf.data.Dataset, num_workers: int, tolerance: float
) -> tuple[int, ...]:
    """Returns the worker for each file, or nothing if the files cannot be divided evenly.

    Args:
        names: A dataset with one element for each file.
        reader: The node that opens the files.
        num_workers: The number of workers.
        tolerance: By what fraction the largest part may exceed the mean.
    """
    count = int(names.cardinality())
    is_list = all(has_lasting_order(n) and not nodes.functions(n) for n in nodes.walk(names))
    if count < num_workers or not is_list:
        return ()
    sizes = _sizes(names, count) if count <= _MAX_MEASURED_FILES else [1] * count
    if not sizes:
        return ()
    owners, loads = balance(sizes, num_workers)
    # For a split such as "train[:80%]", TFDS reads only a part of the first and the last file.
    has_ranges = len(tf.nest.flatten(names.element_spec)) > 1 and any(
        op.type in ("SkipDataset", "TakeDataset") for op in nodes.functions(reader)[0].operations
    )
    mean = (sum(sizes) - has_ranges * max(sizes)) / num_workers
    is_even = max(loads) <= (1 + tolerance) * mean and min(loads) >= (1 - 2 * tolerance) * mean
    return owners if is_even else ()


def balance(sizes: Sequence[int], num_workers: int) -> tuple[tuple[int, ...], list[int]]:
    """Gives the largest remaining file to the worker with the fewest bytes.

    Returns:
        The worker of each file, and the workers' totals in any order.
    """
    owners, loads = [0] * len(sizes), [(0, worker) for worker in range(num_workers)]
    for index in sorted(range(len(sizes)), key=lambda index: -sizes[index]):
        load, owners[index] = loads[0]
        heapq.heapreplace(loads, (load + sizes[index], owners[index]))
    return tuple(owners), [load for load, _ in loads]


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
