"""Hashes each example of a batch or an in-memory input, and summarizes those hashes.

With the summaries, the coordinator tells a different order from different examples; see
`aggregation/data_checks/example_sets.py`.
"""

import hashlib
from collections.abc import Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.tf_internals.datasets import nodes

_SKETCH_SIZE = 256
# Every `fit` hashes all examples that are in memory, so it reads only a few values of each.
_VALUES_OF_SOURCE, _BYTES_OF_TEXT = 32, 64
# Limits the memory for the values that are hashed at once.
_VALUES_AT_ONCE = 2**22

# Arrays or tensors with one row for each example.
Columns = Sequence[Any]


def sketch_of(hashes: np.ndarray) -> pb.ExampleSketch:
    """Summarizes the uint64 hashes of some examples."""
    limit = np.partition(hashes, _SKETCH_SIZE)[_SKETCH_SIZE] if len(hashes) > _SKETCH_SIZE else None
    positions = np.arange(len(hashes)) if limit is None else np.flatnonzero(hashes <= limit)
    positions = positions[np.argsort(hashes[positions], kind="stable")][:_SKETCH_SIZE]
    return pb.ExampleSketch(
        count=len(hashes),
        sum=int(hashes.sum(dtype=np.uint64)),
        sequence=int.from_bytes(hashlib.blake2b(hashes.tobytes(), digest_size=8).digest(), "big"),
        smallest=hashes[positions].tolist(),
        positions=positions.tolist(),
    )


def of_tensors(tensors: Sequence[tf.Tensor], max_values: int | None = None) -> tf.Tensor:
    """Emits an int64 for each row, from about `max_values` evenly spaced values of each tensor."""
    hashes = []
    for tensor in tensors:
        shape = tf.shape(tensor, tf.int64)
        width = tf.reduce_prod(shape[1:])
        rows = tf.reshape(tensor, [shape[0], width])
        if max_values is not None:
            rows = rows[:, :: tf.maximum(width // max_values, 1)]
        hashes.append(tf.fingerprint(rows))
    return tf.bitcast(tf.fingerprint(tf.concat(hashes, 1)), tf.int64)


def of_columns(columns: Columns, is_exact: bool) -> np.ndarray:
    """Returns a uint64 for each example; unless `is_exact`, without directories and most values."""
    count, widths = len(columns[0]), [int(np.prod(column.shape[1:])) for column in columns]
    strides = [1 if is_exact else max(width // _VALUES_OF_SOURCE, 1) for width in widths]
    values = sum(width // stride for width, stride in zip(widths, strides, strict=True))
    chunk_size, found = max(_VALUES_AT_ONCE // max(values, 1), 1), [np.zeros(0, np.int64)]
    with tf.init_scope(), tf.device("/CPU:0"):
        for start in range(0, count, chunk_size):
            chunks = [column[start : start + chunk_size] for column in columns]
            tensors = list(map(_sampled, chunks, widths, strides))
            found.append(of_tensors(tensors if is_exact else list(map(_names, tensors))).numpy())
    return np.concatenate(found).view(np.uint64)


def _sampled(chunk: Any, width: int, stride: int) -> tf.Tensor:
    if tf.is_tensor(chunk):
        return tf.reshape(chunk, [len(chunk), width])[:, ::stride]
    values = np.ascontiguousarray(np.asarray(chunk).reshape(len(chunk), width)[:, ::stride])
    # TensorFlow lacks some of NumPy's numbers, such as big-endian ones.
    return tf.convert_to_tensor(values if values.dtype.kind in "OSU" else values.view(np.uint8))


def _names(tensor: tf.Tensor) -> tf.Tensor:
    if tensor.dtype != tf.string:
        return tensor
    starts = tf.maximum(tf.strings.length(tensor) - _BYTES_OF_TEXT, 0)
    ends = tf.strings.substr(tensor, starts, tf.fill(tf.shape(starts), _BYTES_OF_TEXT))
    return tf.strings.regex_replace(ends, "^.*/", "")


def columns_of_arrays(arrays: Sequence[Any]) -> Columns:
    """Returns the arguments of `fit` as columns; nothing if the rows of one cannot be hashed."""
    columns = []
    for array in arrays:
        if hasattr(array, "iloc"):
            # Each column of a pandas `DataFrame` has its own dtype.
            parts = [part for _, part in array.items()] if array.ndim > 1 else [array]
            columns += [part.to_numpy() for part in parts]
        else:
            columns.append(array)
    is_hashable = all(map(_is_hashable, columns)) and len(set(map(len, columns))) == 1
    return columns if is_hashable else []


def _is_hashable(column: Any) -> bool:
    if isinstance(column, tf.Tensor):
        return bool(column.shape.rank) and column.dtype not in (tf.variant, tf.resource)
    if not isinstance(column, np.ndarray) or not column.ndim:
        return False
    if column.dtype == object:
        return set(map(type, column.flat)) <= {str, bytes}
    return column.dtype.kind in "biufcSU"


def tables_of(dataset: tf.data.Dataset) -> list[list[tf.data.Dataset]]:
    """Groups the sources with examples or file names. Those in a group have corresponding rows."""
    pipeline = list(nodes.walk(dataset))
    sources = [node for node in pipeline if nodes.sliced_tensors(node)]
    if not all(_is_hashable(tensor) for node in sources for tensor in nodes.sliced_tensors(node)):
        return []
    if not any(nodes.kind(node) == "Zip" for node in pipeline):
        return [[node] for node in sources]
    # One branch may be shuffled on purpose, as for random negatives, so they count only together.
    return [sources] if len({len(nodes.sliced_tensors(node)[0]) for node in sources}) == 1 else []


def columns_of_table(table: Sequence[tf.data.Dataset]) -> Columns:
    return [tensor for node in table for tensor in nodes.sliced_tensors(node)]


def sketch_of_tables(tables: Sequence[Columns]) -> pb.ExampleSketch:
    hashes = [of_columns(columns, is_exact=False) for columns in tables]
    return sketch_of(np.concatenate(hashes)) if hashes else pb.ExampleSketch()
