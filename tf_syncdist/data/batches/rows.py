"""Slices batches that have already been prepared."""

from collections.abc import Sequence
from typing import Any, NamedTuple

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.data.batches import rotation
from tf_syncdist.data.batches.assignment import bounds as bounds
from tf_syncdist.data.batches.elements import map_elements
from tf_syncdist.tf_internals import input_adapter, variable_adapter

_UNEQUAL_ROWS = (
    "All tensors of a batch must have one row for each example, so that the batch can be split "
    "among workers. Received: tensors of different lengths in one batch. If they come from "
    "datasets that were batched separately, make `tf.data.Dataset.zip` the last step. Otherwise, "
    "create per-worker batches with `strategy.distribute_datasets_from_function`."
)


class Part(NamedTuple):
    """A worker's rows of a global batch.

    Attributes:
        batch: The rows.
        share: Their fraction of the global batch. If the worker has no rows, this is 0 and `batch`
            holds one placeholder row.
        number: The position of the global batch in its iterator.
        extent: An empty tensor with one row for each example of the global batch. Python can read
            its shape without waiting for a device.
        raw: Within a pipeline, the unprepared examples of the global batch; see `step_rows.py`.
    """

    batch: Any
    share: Any
    number: Any
    extent: Any = None
    raw: Any = None


class ExpectedPart(NamedTuple):
    """A `Part` for the shares that were expected when it was prepared; see `scheduled_rows.py`.

    Attributes:
        part: The part.
        portion: The three numbers by which `portion_of` has sliced it.
    """

    part: Part
    portion: Any


class KeyedBatch(NamedTuple):
    """A worker's batch, and the Python value that selects its trace; see `step/trace_keys.py`.

    Attributes:
        batch: A `Part`, or the arrays of `train_on_batch`.
        static_sizes: The global batch size and this worker's; `None` if the step must be traced
            with an unknown batch size.
        first_size: In that case, the global batch size that is static in one process.
        has_new_values: Whether the trace must read Python values that changed after the first step.
    """

    batch: Any
    static_sizes: tuple[int, int | None] | None
    first_size: int | None = None
    has_new_values: bool = False


def extent_of(size: Any) -> tf.Tensor:
    """Returns the `Part.extent` of a global batch of `size` examples."""
    return tf.zeros(tf.stack([tf.cast(size, tf.int64), 0]))


def piece(
    batch: Any, index: Any, pieces: Any, min_rows: int = 1, shares: Sequence[int] = ()
) -> Any:
    """Returns one piece of a nest of tensors, each of which is sliced by its own length.

    If there are fewer examples than pieces, some pieces repeat an example to have `min_rows`.
    """
    index = index if shares else tf.cast(index, tf.int64)

    def slice_tensor(tensor: Any) -> Any:
        if not has_batch_axis(tensor):
            return tensor
        start, stop = bounds(index, pieces, row_count(tensor), shares)
        part = _between(tensor, start, tf.maximum(stop, start + min_rows))
        is_known = tensor.shape[:1].is_fully_defined() and not tf.is_tensor(pieces)
        own, total = (shares[index], sum(shares)) if shares else (1, pieces)
        if is_known and tensor.shape[0] % total == 0 and isinstance(part, tf.Tensor):
            # Stateful recurrent layers need a static batch size.
            part.set_shape([max(tensor.shape[0] // total * own, min_rows), *tensor.shape[1:]])
        return part

    return tf.nest.map_structure(slice_tensor, batch)


def part(batch: Any, index: Any, pieces: int, number: Any, shares: Sequence[int] = ()) -> Part:
    """Returns part `index` of a batch split into `pieces`, with its fraction of the examples."""
    size = batch_size(batch)
    start, stop = bounds(index if shares else tf.cast(index, tf.int64), pieces, size, shares)
    own = piece(batch, index, pieces, shares=shares)
    return Part(own, share_of(stop - start, size), number, extent_of(size))


def portion_of(batch: Any, portion: tf.Tensor, number: Any) -> Part:
    """Like `part`. `portion` has the sum of the earlier shares, this one, and the sum of all."""
    _, own, total = tf.unstack(portion)

    def slice_tensor(tensor: Any) -> Any:
        if not has_batch_axis(tensor):
            return tensor
        start, stop = edges(portion, row_count(tensor))
        return _between(tensor, start, tf.maximum(stop, start + 1))

    if not any(map(has_batch_axis, tf.nest.flatten(batch))):
        return Part(batch, share_of(own, total), number, extent_of(0))
    size = batch_size(batch)
    start, stop = edges(portion, size)
    rows = tf.nest.map_structure(slice_tensor, batch)
    return Part(rows, share_of(stop - start, size), number, extent_of(size))


def edges(portion: tf.Tensor, size: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
    """Returns the start and stop row of a portion."""
    before, own, total = tf.unstack(portion)
    return before * size // total, (before + own) * size // total


def batch_of(element: Any) -> Any:
    """Returns the batch in an element of a worker's input, or in its spec."""
    element = element.part if isinstance(element, ExpectedPart) else element
    return element.batch if isinstance(element, Part) else element


def share_of(count: tf.Tensor, total: tf.Tensor) -> tf.Tensor:
    return tf.cast(count / total, tf.float32)


def shares_of(batches: Sequence[Any]) -> list[tf.Tensor]:
    """Returns each batch's fraction of the total examples; `[]` if their static sizes are equal."""
    lengths = {t.shape[0] for t in tf.nest.flatten(batches) if has_batch_axis(t)}
    if len(lengths) < 2 and None not in lengths:
        return []
    sizes = [batch_size(batch) for batch in batches]
    return [share_of(size, tf.add_n(sizes)) for size in sizes]


def between(batch: Any, start: Any, stop: Any) -> Any:
    """Returns the rows `start:stop` of a nest of tensors."""
    return tf.nest.map_structure(
        lambda tensor: _between(tensor, start, stop) if has_batch_axis(tensor) else tensor, batch
    )


def _between(tensor: Any, start: Any, stop: Any) -> Any:
    if not isinstance(tensor, tf.SparseTensor):
        return tensor[start:stop]
    rest = tensor.dense_shape[1:]
    part = tf.sparse.slice(
        tensor,
        tf.concat([[start], tf.zeros_like(rest)], 0),
        tf.concat([[stop - start], rest], 0),
    )
    # Keras builds a model from the static width, which the operation drops.
    part.set_shape(tf.TensorShape([None]).concatenate(tensor.shape[1:]))
    return part


def batch_size(batch: Any) -> tf.Tensor:
    """Returns the number of examples in a nest of tensors."""
    return next(row_count(t) for t in tf.nest.flatten(batch) if has_batch_axis(t))


def row_count(tensor: Any) -> tf.Tensor:
    return tf.shape(tensor, out_type=tf.int64)[0]


def has_batch_axis(tensor: Any) -> bool:
    return getattr(tensor, "shape", None) is not None and tensor.shape.rank != 0


def without_placeholder(part: Part) -> Any:
    """Returns the rows of a part. If it has none, its tensors are empty, as in `tf.distribute`."""

    def own_rows(tensor: Any) -> Any:
        if not has_batch_axis(tensor) or tensor.shape[:1].is_fully_defined():
            return tensor
        # A zipped dataset may have a larger batch than the one that the share belongs to.
        count = row_count(tensor)
        is_placeholder = tf.equal(part.share, 0) & tf.equal(count, 1)
        return _between(tensor, tf.zeros_like(count), tf.where(is_placeholder, count - 1, count))

    return tf.nest.map_structure(own_rows, part.batch)


def split(dataset: tf.data.Dataset, devices: int, min_rows: int = 1) -> tf.data.Dataset:
    """Splits each batch of a dataset among the devices of a worker; see `piece`."""
    if devices == 1:
        return dataset
    return map_elements(dataset, lambda batch: for_devices(batch, devices, min_rows))


def for_devices(whole: Any, devices: int, min_rows: int = 1) -> Any:
    """Splits a batch or a `Part` into per-replica values."""
    if isinstance(whole, ExpectedPart):
        return whole._replace(part=for_devices(whole.part, devices))
    if not isinstance(whole, Part):
        return variable_adapter.per_replica(
            [piece(whole, i, devices, min_rows) for i in range(devices)]
        )
    batch = tf.nest.map_structure(
        lambda v: tf.constant(v) if isinstance(v, np.ndarray) else v, whole.batch
    )
    parts = [part(batch, i, devices, whole.number) for i in range(devices)]
    parts = [p._replace(share=p.share * whole.share, extent=whole.extent) for p in parts]
    return variable_adapter.per_replica(parts)._replace(raw=whole.raw)


def rotation_in_step(step: int, pieces: int) -> int:
    """Returns by how many pieces the workers' parts of a single batch move; see `rotation.py`."""
    return rotation.aperiodic(step, pieces)


def piece_of_arrays(data: Any, index: int, pieces: int, shares: Sequence[int] = ()) -> Any:
    """Returns one piece of the arrays that `train_on_batch` was given."""

    def slice_array(array: Any) -> Any:
        if array is None or not len(getattr(array, "shape", ())):
            return array
        start, stop = bounds(index, pieces, int(array.shape[0]), shares)
        stop = max(stop, start + 1)
        if isinstance(array, np.ndarray | tf.Tensor | tf.RaggedTensor):
            return array[start:stop]
        return input_adapter.rows(array, start, stop)

    return keras.tree.map_structure(slice_array, data)


def static_size(batch: Any) -> int | None:
    """Returns the number of examples in tensors or specs, if it is known while tracing."""
    shapes = (
        tf.TensorShape(leaf.shape) for leaf in tf.nest.flatten(batch) if hasattr(leaf, "shape")
    )
    return next((shape[0] for shape in shapes if shape.rank), None)


def with_static_size(spec: Any, size: int | None) -> Any:
    """Returns the spec of a batch whose dense tensors have `size` examples."""

    def resized(leaf: Any) -> Any:
        is_dense = isinstance(leaf, tf.TensorSpec) and leaf.shape.rank
        return tf.TensorSpec([size, *leaf.shape[1:]], leaf.dtype) if is_dense else leaf

    return tf.nest.map_structure(resized, spec)


def shapes_in(batch: Any) -> list[tuple]:
    """Returns the shapes of a batch's arrays or specs; one of unknown rank is empty."""
    leaves = (leaf for leaf in keras.tree.flatten(batch) if hasattr(leaf, "shape"))
    shapes = (tf.TensorShape(leaf.shape) for leaf in leaves)
    return [() if shape.rank is None else tuple(shape) for shape in shapes]


def has_labels_of_unknown_shape(spec: Any) -> bool:
    labels = spec[1:] if isinstance(spec, tuple) and len(spec) > 1 else spec
    shapes = [leaf.shape for leaf in tf.nest.flatten(labels) if isinstance(leaf, tf.TensorSpec)]
    return not all(shape[1:].is_fully_defined() for shape in shapes)


def joined(batch: Any) -> Any:
    """Concatenates the parts of a batch that TensorFlow has split among a worker's devices."""

    def join(leaf: Any) -> Any:
        if not isinstance(leaf, tf.distribute.DistributedValues):
            return leaf
        if not has_batch_axis(first := leaf.values[0]):
            return first
        if isinstance(first, tf.SparseTensor):
            return tf.sparse.concat(0, list(leaf.values))
        return tf.concat(list(leaf.values), 0)

    return tf.nest.map_structure(join, batch)


def size_of_arrays(data: Any) -> int | None:
    """Returns the number of examples in a batch of arrays; `None` if it has only scalars."""
    sizes = (a.shape[0] for a in keras.tree.flatten(data) if len(getattr(a, "shape", ())))
    return next((int(size) for size in sizes if size is not None), None)


def mean_example_size(batch: Any) -> float:
    """Returns the number of values per example in eager tensors, including their padding."""
    batch = variable_adapter.select_replica(0, batch)
    leaves = tf.nest.flatten(batch, expand_composites=True)
    values = sum(leaf.shape.num_elements() or 0 for leaf in leaves if isinstance(leaf, tf.Tensor))
    return values / (static_size(batch) or 1)


def share_of_arrays(data: Any, index: int, pieces: int, shares: Sequence[int] = ()) -> float:
    """Returns the fraction of a batch of arrays that one piece holds."""
    size = size_of_arrays(data)
    if size is None:
        return 1 / pieces
    start, stop = bounds(index, pieces, size, shares)
    return (stop - start) / size


def check_static_rows(branches: list[tf.data.Dataset]) -> None:
    """Raises a `ValueError` if the tensors of a batch are known to have different lengths.

    Args:
        branches: The zipped datasets that make up the batch. Each may have its own batch size.
    """
    for branch in branches:
        shapes = [s.shape for s in tf.nest.flatten(branch.element_spec) if has_batch_axis(s)]
        sizes = {shape[0] for shape in shapes if shape.rank} - {None}
        if len(sizes) > 1:
            raise ValueError(f"{_UNEQUAL_ROWS} Their lengths: {sorted(sizes)}.")


def assert_equal_rows(batch: Any, branches: list[tf.data.Dataset]) -> None:
    """Adds a run-time assertion that all tensors of a batch have the same number of examples."""
    leaves = iter(tf.nest.flatten(batch))
    for branch in branches:
        tensors = [next(leaves) for _ in tf.nest.flatten(branch.element_spec)]
        sizes = [row_count(tensor) for tensor in tensors if has_batch_axis(tensor)]
        if len(sizes) > 1:
            # `tf.debugging.Assert` would add a condition to every batch.
            are_equal = tf.reduce_all(tf.equal(sizes, sizes[0]))
            tf.raw_ops.Assert(condition=are_equal, data=[_UNEQUAL_ROWS, tf.stack(sizes)])
