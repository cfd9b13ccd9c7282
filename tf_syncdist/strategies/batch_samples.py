"""Describes the batches of a training call without reading its input."""

import dataclasses
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.data.batches import rows
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.loss_weighting import planning
from tf_syncdist.tf_internals import input_adapter

# Stand for an unknown number of examples of a replica, and for an unknown length.
_SOME_ROWS, _SOME_LENGTH = 8, 32


@dataclasses.dataclass(frozen=True)
class BatchSample:
    """What a training step will be traced with.

    Attributes:
        own: The specs of one replica's batch.
        concrete: The same with a plausible value for each unknown length.
        own_size: That replica's usual number of examples.
        global_size: The number of examples in a full batch, if it is known.
        static_global_size: The same, if one process traces the step with that static size.
        may_be_short: Whether some batches may have fewer examples.
        has_shared_tensor: Whether a tensor is known not to have one row for each example.
    """

    own: Any
    concrete: Any
    own_size: int
    global_size: int | None
    static_global_size: int | None
    may_be_short: bool
    has_shared_tensor: bool


def describe(call: KerasCall, data: Any, replicas: int) -> BatchSample | None:
    """Describes a dataset of global batches, or one such batch; `None` if it is distributed."""
    if isinstance(data, tf.distribute.DistributedDataset):
        return None
    if isinstance(data, tf.data.Dataset):
        spec, shapes = data.element_spec, call.first_shapes
        size = call.batch_size or input_adapter.static_batch_size(data)
        has_shared_tensor = any(map(_has_shared_tensor, input_adapter.zipped(data)))
    else:
        spec, shapes = keras.tree.map_structure(_spec_of, data), rows.shapes_in(data)
        size, has_shared_tensor = None, False
    if call.first_batch is not None:
        shapes = rows.shapes_in(call.first_batch)
    elif shapes:
        has_shared_tensor = len({shape[0] for shape in shapes if shape}) > 1
    size = size or next((shape[0] for shape in shapes if shape), None)
    if size and call.has_replica_batches:
        size *= replicas
    own_size = -(-size // replicas) if size else _SOME_ROWS
    may_be_short = rows.static_size(spec) is None
    is_looped = call.model.steps_per_execution > 1 and not planning.runs_eagerly(call.model)
    own_rows = None if may_be_short and is_looped else own_size
    own = rows.with_static_size(spec, own_rows)
    concrete = _with_lengths(own, shapes or _input_shapes(call.model))
    static_size = own_rows and size
    return BatchSample(own, concrete, own_size, size, static_size, may_be_short, has_shared_tensor)


def _has_shared_tensor(dataset: tf.data.Dataset) -> bool:
    sizes = {shape[0] for shape in rows.shapes_in(dataset.element_spec) if shape}
    if None in sizes:
        sizes.add(input_adapter.static_batch_size(dataset))
    return len(sizes - {None}) > 1


def _spec_of(array: Any) -> tf.TypeSpec | None:
    if array is None:
        return None
    if isinstance(array, tf.RaggedTensor | tf.SparseTensor):
        return tf.type_spec_from_value(array)
    return tf.TensorSpec.from_tensor(tf.convert_to_tensor(array))


def _input_shapes(model: keras.Model) -> list[tuple]:
    is_graph = isinstance(model, keras.Function | keras.Sequential)
    return rows.shapes_in(getattr(model, "inputs", ())) if is_graph and model.built else []


def _with_lengths(spec: Any, known: list[tuple]) -> Any:
    """Fills the unknown lengths of dense specs, from the `known` shapes of the first leaves."""
    shapes = iter(known)

    def filled(leaf: Any) -> Any:
        other = next(shapes, ()) if hasattr(leaf, "shape") else ()
        if not isinstance(leaf, tf.TensorSpec) or not (leaf.shape.rank or other):
            return leaf
        own = [rows.static_size(spec), *other[1:]] if leaf.shape.rank is None else list(leaf.shape)
        hints = other if len(other) == len(own) else [None] * len(own)
        lengths = [a or b or _SOME_LENGTH for a, b in zip(own[1:], hints[1:], strict=True)]
        return tf.TensorSpec([*own[:1], *lengths], leaf.dtype)

    return tf.nest.map_structure(filled, spec)
