"""Chooses the trace of the training step for each batch, identically on all workers.

Keras traces a step for the shapes of the first batch, and again with unknown sizes when they
change. If they may change and the step runs only Keras' own code (`stock_steps.py`), `fit` begins
with the second trace. That trace serves all batches, unless a setting changes before Keras would
trace again. With automatic shares, custom code gets it too, and a retrace where Keras has one.
A long `fit` also traces the step for its usual size, which makes its steps a little faster.

Otherwise all workers must retrace together. A worker sees only its own part of the batch: if the
last batch is one example short, one worker would retrace and the others would not. So each batch
carries a key that follows from the global batch size. `tf.function` never shares a trace between
different keys.
"""

import dataclasses
from collections.abc import Callable
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.data.batches import rows
from tf_syncdist.tf_internals import variable_adapter


@dataclasses.dataclass
class GeneralTrace:
    """An attempt to trace a step for all batch sizes, before any other trace.

    Attributes:
        first_batch: The first batch. The loss analysis must know that static sizes are available.
    """

    first_batch: Any


class TraceKeys:
    """Chooses the keys for one train function.

    Args:
        needs_static_size: Returns whether the batch size must be static for all batches, as some
            loss corrections require.
        read_settings: Returns the Python values that a trace of the step would contain, or `None`
            if the step has custom code.

    Attributes:
        first_size: The size of the first global batch; `None` before that batch, and 0 if one
            process has no trace for that size.
        has_general_trace: Whether the trace with an unknown batch size serves all batches.
            Otherwise, as in one process, the size is static for batches of the first size.
    """

    def __init__(
        self, needs_static_size: Callable[[], bool], read_settings: Callable[[], list | None]
    ) -> None:
        self._needs_static_size = needs_static_size
        self.first_size: int | None = None
        self.has_general_trace = False
        self._read_settings = read_settings
        # The settings after the general trace, until a batch has another size than the first.
        self._traced_values: list | None = None
        self._has_new_values = False
        self._first_shapes: list[tf.TensorShape] | None = None
        self._has_second_trace = False
        # The global and the own batch size that have a static trace beside the general one.
        self._specialized: tuple[int, int | None] | None = None

    @property
    def has_only_stock_code(self) -> bool:
        return self._read_settings() is not None

    def record_general_trace(self) -> None:
        settings = self._read_settings()
        # The settings of custom code are unknown, so they never compare equal.
        self._traced_values = settings if settings is not None else [object()]
        self.has_general_trace = True

    def specialize(self, first: Any) -> None:
        """Gives batches like the first one a static trace, although there is a general one."""
        if isinstance(first, rows.Part):
            self._specialized = _sizes_of(*_with_global_size(first))

    def hide_sizes(self) -> None:
        """Gives all batches one trace with an unknown size, as Keras' loop over steps does."""
        self.has_general_trace, self.first_size = True, 0

    def for_element(self, element: Any) -> Any:
        """Returns an element of the input of `fit` with its key, if it needs one."""
        if isinstance(element, rows.Part):
            return self.for_batch(*_with_global_size(element))
        # Workers that get the global batch, as in an elastic job, retrace together anyway.
        if self.has_general_trace:
            return self._with_unknown_size(*_with_global_size(element))
        return element

    def for_batch(self, batch: Any, global_size: int) -> rows.KeyedBatch:
        """Returns this worker's part of a batch of `global_size` examples with its key."""
        if self.first_size is None:
            self.first_size = global_size
        sizes = _sizes_of(batch, global_size)
        is_general = self.has_general_trace or global_size != self.first_size
        if is_general and sizes != self._specialized and not self._needs_static_size():
            return self._with_unknown_size(batch, global_size)
        return rows.KeyedBatch(batch, sizes)

    def _with_unknown_size(self, batch: Any, global_size: int) -> rows.KeyedBatch:
        is_other_size = global_size != self.first_size
        if is_other_size and self._traced_values is not None:
            # One process retraces now, and so sees a momentum that a callback has set, for example.
            self._has_new_values = self._read_settings() != self._traced_values
            self._traced_values = None
        return rows.KeyedBatch(batch, None, self.first_size, is_other_size and self._has_new_values)

    def spec_of_second_trace(self, keyed: Any) -> rows.KeyedBatch | None:
        """Returns a spec for the first batch that needs the second trace, and otherwise `None`.

        Like Keras' second trace, that one must accept all sizes. A trace for the batch itself
        would be followed by a third, with Python values that one process never reads.
        """
        if self._has_second_trace or not isinstance(keyed, rows.KeyedBatch):
            return None
        is_second = keyed.has_new_values or not (keyed.static_sizes or self.has_general_trace)
        if not is_second and self._first_shapes is not None:
            return None
        specs = [_any_rows(leaf) for leaf in tf.nest.flatten(keyed.batch)]
        if not is_second:
            self._first_shapes = [tf.TensorShape(getattr(s, "shape", None)) for s in specs]
            return None
        self._has_second_trace = True
        if self._first_shapes is None or len(specs) != len(self._first_shapes):
            return None
        if not all(spec is None or isinstance(spec, tf.TypeSpec | tf.Tensor) for spec in specs):
            return None
        relaxed = list(map(_relaxed, specs, self._first_shapes))
        return keyed._replace(batch=tf.nest.pack_sequence_as(keyed.batch, relaxed))

    def general_spec(self, first: Any) -> rows.KeyedBatch:
        """Returns the argument of the trace for all sizes, given the first element of the input."""
        batch, size = _with_global_size(first)
        self.first_size = size if self.first_size is None else self.first_size
        return rows.KeyedBatch(tf.nest.map_structure(_any_rows, batch), None, self.first_size)


def dimensions_of(element: Any) -> tuple[list[int], int]:
    """Returns the global batch's size followed by its other dimensions, and this worker's size."""
    batch, size = _with_global_size(element)
    own = variable_adapter.select_replica(0, rows.batch_of(batch))
    dense = (leaf for leaf in tf.nest.flatten(own) if isinstance(leaf, tf.Tensor))
    return [size, *(n for leaf in dense for n in leaf.shape[1:])], rows.size_of_arrays(own) or 0


def _sizes_of(batch: Any, global_size: int) -> tuple[int, int | None]:
    # With backup workers, the parts of equal batches may differ in size by one example.
    return global_size, rows.size_of_arrays(variable_adapter.select_replica(0, batch))


def _with_global_size(element: Any) -> tuple[Any, int]:
    if isinstance(element, rows.Part):
        return element._replace(extent=None), variable_adapter.select_replica(
            0, element.extent
        ).shape[0]
    return element, rows.size_of_arrays(element) or 0


def _any_rows(value: Any) -> Any:
    if isinstance(value, tf.distribute.DistributedValues):
        specs = map(_any_rows, value.values)
        # Unlike an argument of a function, a `PerReplicaSpec` cannot hold a tensor.
        return variable_adapter.PerReplicaSpec(
            *(tf.type_spec_from_value(spec) if tf.is_tensor(spec) else spec for spec in specs)
        )
    if isinstance(value, tf.Tensor | np.ndarray) and len(value.shape):
        return tf.TensorSpec([None, *value.shape[1:]], tf.as_dtype(value.dtype))
    return value


def _relaxed(spec: Any, other: tf.TensorShape) -> Any:
    if not isinstance(spec, tf.TensorSpec) or spec.shape.rank != other.rank:
        return spec
    return tf.TensorSpec(spec.shape.most_specific_compatible_shape(other), spec.dtype)
