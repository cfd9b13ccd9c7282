"""Takes some rows of batches that are there."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.strategies.data.deals import bounds
from tf_syncdist.strategies.tf_internals import adapter

# AutoGraph takes a fifth of a second for these functions, and would find nothing to convert.
as_it_is = tf.autograph.experimental.do_not_convert


class Part(NamedTuple):
    """A worker's rows of a batch.

    Args:
        share: How much of the batch they are. 0 if the worker has none of it: then there is a row
            all the same, which stands in and does not count.
        number: The how manieth batch of its iterator it is of.
    """

    batch: Any
    share: Any
    number: Any


def unstar(batch: tuple, spec: Any) -> Any:
    """Returns an element like `spec` as it is: `map` hands the parts of a tuple over one by one."""
    return batch if type(spec) is tuple else batch[0]


def piece(batch: Any, index: Any, pieces: Any, least: int = 1, has_share: bool = False) -> Any:
    """Returns one of N pieces of a nest of tensors, each cut by its own length.

    They differ by one example at most. If there are fewer examples than pieces, some pieces repeat
    one; or they are empty, if that is the `least`. With `has_share` a piece is a `Part`.
    """
    n = tf.cast(index, tf.int64)

    def cut(tensor: Any) -> Any:
        if not has_batch_axis(tensor):
            return tensor
        start, stop = bounds(n, pieces, rows(tensor))
        part = _between(tensor, start, tf.maximum(stop, start + least))
        is_known = tensor.shape[:1].is_fully_defined() and not tf.is_tensor(pieces)
        if is_known and tensor.shape[0] % pieces == 0 and isinstance(part, tf.Tensor):
            # Recurrent layers that keep their states ask for a size that is known.
            part.set_shape([tensor.shape[0] // pieces, *tensor.shape[1:]])
        return part

    own = tf.nest.map_structure(cut, batch)
    if not has_share:
        return own
    size = batch_size(batch)
    start, stop = bounds(n, pieces, size)
    return Part(own, share_of(stop - start, size), tf.constant(0, tf.int64))


def share_of(count: tf.Tensor, whole: tf.Tensor) -> tf.Tensor:
    return tf.cast(count / whole, tf.float32)


def shares_of(batches: Sequence[Any]) -> list[tf.Tensor]:
    """Returns how much of all these batches each one is; nothing if they are surely equal."""
    lengths = {t.shape[0] for t in tf.nest.flatten(batches) if has_batch_axis(t)}
    if len(lengths) < 2 and None not in lengths:
        return []
    sizes = [batch_size(batch) for batch in batches]
    return [share_of(size, tf.add_n(sizes)) for size in sizes]


def between(batch: Any, start: Any, stop: Any) -> Any:
    """Returns the rows of a nest of tensors from one to before another."""
    return tf.nest.map_structure(
        lambda tensor: _between(tensor, start, stop) if has_batch_axis(tensor) else tensor, batch
    )


def _between(tensor: Any, start: Any, stop: Any) -> Any:
    if not isinstance(tensor, tf.SparseTensor):
        return tensor[start:stop]
    rest = tensor.dense_shape[1:]
    return tf.sparse.slice(
        tensor,
        tf.concat([[start], tf.zeros_like(rest)], 0),
        tf.concat([[stop - start], rest], 0),
    )


def batch_size(batch: Any) -> tf.Tensor:
    """Returns how many examples a nest of tensors has."""
    return next(rows(t) for t in tf.nest.flatten(batch) if has_batch_axis(t))


def rows(tensor: Any) -> tf.Tensor:
    return tf.shape(tensor, out_type=tf.int64)[0]


def has_batch_axis(tensor: Any) -> bool:
    return getattr(tensor, "shape", None) is not None and tensor.shape.rank != 0


def split(dataset: tf.data.Dataset, devices: int) -> tf.data.Dataset:
    """Cuts each batch into one for each device of a worker."""
    if devices == 1:
        return dataset
    spec = dataset.element_spec
    return dataset.map(as_it_is(lambda *batch: for_devices(unstar(batch, spec), devices)))


def for_devices(whole: Any, devices: int) -> Any:
    """Cuts a batch, or a `Part`, into one for each device."""
    if not isinstance(whole, Part):
        return adapter.per_replica([piece(whole, i, devices) for i in range(devices)])
    batch = tf.nest.map_structure(
        lambda v: tf.constant(v) if isinstance(v, np.ndarray) else v, whole.batch
    )
    parts = [piece(batch, i, devices, has_share=True) for i in range(devices)]
    return adapter.per_replica([Part(p.batch, p.share * whole.share, whole.number) for p in parts])


def piece_of_arrays(data: Any, index: int, pieces: int) -> Any:
    def cut(array: Any) -> Any:
        if array is None or not len(getattr(array, "shape", ())):
            return array
        size = int(array.shape[0])
        start = index * size // pieces
        stop = max((index + 1) * size // pieces, start + 1)
        if isinstance(array, np.ndarray | tf.Tensor | tf.RaggedTensor):
            return array[start:stop]
        return adapter.rows(array, start, stop)

    return keras.tree.map_structure(cut, data)


def share_of_arrays(data: Any, index: int, pieces: int) -> float:
    """Returns how much of a batch a piece is."""
    sizes = [a.shape[0] for a in keras.tree.flatten(data) if len(getattr(a, "shape", ()))]
    if not sizes:
        return 1 / pieces
    start, stop = bounds(index, pieces, int(sizes[0]))
    return (stop - start) / int(sizes[0])


_ROWS = (
    "Expected batches whose tensors have one row for each example, so that each worker can take "
    "some of them. Received: tensors of different lengths in one batch. If they come from datasets "
    "that were batched each by itself, make `tf.data.Dataset.zip` the last step. Else let each "
    "worker make its own batches with `strategy.distribute_datasets_from_function`."
)


def check_rows(parts: list[tf.data.Dataset]) -> None:
    """Refuses batches that cannot be cut; what was batched by itself may have its own length."""
    for part in parts:
        shapes = [s.shape for s in tf.nest.flatten(part.element_spec) if has_batch_axis(s)]
        sizes = {shape[0] for shape in shapes if shape.rank} - {None}
        if len(sizes) > 1:
            raise ValueError(f"{_ROWS} Their lengths: {sorted(sizes)}.")


def with_equal_rows(batch: Any, parts: list[tf.data.Dataset]) -> Any:
    """Returns a batch as it is, and looks whether its tensors have as many rows."""
    part_of = [i for i, part in enumerate(parts) for _ in tf.nest.flatten(part.element_spec)]
    leaves = list(zip(part_of, tf.nest.flatten(batch), strict=True))
    for part in range(len(parts)):
        sizes = [rows(t) for number, t in leaves if number == part and has_batch_axis(t)]
        if len(sizes) > 1:
            alike = tf.reduce_all(tf.equal(sizes, sizes[0]))
            # As tf.debugging.Assert, without a branch in each batch.
            tf.raw_ops.Assert(condition=alike, data=[_ROWS, tf.stack(sizes)])
    return batch


def tensors_of(batch: Any) -> list[tf.Tensor]:
    """Returns those of a batch that Python can be given."""
    leaves = tf.nest.flatten(batch, expand_composites=True)
    return [t for t in leaves if tf.is_tensor(t) and t.dtype is not tf.variant]


def seen(batch: Any, see: Callable[[list[tf.Tensor]], tf.Tensor]) -> Any:
    """Returns a batch as it is, once there is what `see` emits for its tensors."""
    leaves = tf.nest.flatten(batch, expand_composites=True)
    with tf.control_dependencies([see(tensors_of(batch))]):
        same = [tf.identity(t) if tf.is_tensor(t) else t for t in leaves]
    return tf.nest.pack_sequence_as(batch, same, expand_composites=True)
