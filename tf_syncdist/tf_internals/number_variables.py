"""Variables that can be used as numbers, as those of a program without a strategy can.

TensorFlow's distributed variables lack the conversions, so `float(optimizer.learning_rate)` and a
metric whose `result()` is its variable fail under any `tf.distribute` strategy.
"""

import contextlib
import functools
from collections.abc import Callable, Mapping
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.tf_internals import layer_adapter, variable_adapter

LOOP_ADVICE = (
    "Put your training step into a function, and call `strategy.run(step, args=(x, y))` for each "
    "batch of `strategy.experimental_distribute_dataset(dataset)`. Divide the loss by the global "
    'batch size; see "A Horovod loop" in docs/migration.md.'
)


def outside_of_run(received: str) -> ValueError:
    return ValueError(
        "Gradients must be computed and applied inside `strategy.run`, where they are aggregated "
        f"across workers. Received: {received} outside of `strategy.run`. {LOOP_ADVICE}"
    )


_OF_ONE = (tf.VariableAggregation.NONE, tf.VariableAggregation.ONLY_FIRST_REPLICA)


class _Number:
    # Called with the variable whenever Python code reads or writes it.
    on_access: Callable[[tf.Variable], None] = staticmethod(lambda variable: None)
    # Called with the variable before it is written, other than by a training step.
    before_assignment: Callable[[tf.Variable], None] = staticmethod(lambda variable: None)
    # See `step/carried_variables.py`.
    total: Any = None
    column: Any = None
    is_carried = False

    def _announce_write(self: Any) -> None:
        if self.distribute_strategy.extended.tracer.site is None and not _is_in_step():
            self.before_assignment(self)

    def _get_replica(self: Any, replica_id: int) -> Any:
        self.on_access(self)
        return super()._get_replica(replica_id)  # type: ignore[misc]

    def _update(self: Any, *args: Any, **kwargs: Any) -> Any:
        self.on_access(self)
        self._announce_write()
        return super()._update(*args, **kwargs)  # type: ignore[misc]

    def __float__(self: Any) -> float:
        return float(self.numpy())

    def __int__(self: Any) -> int:
        return int(self.numpy())

    def __complex__(self: Any) -> complex:
        return complex(self.numpy())

    def __array__(self: Any, dtype: Any = None, copy: Any = None) -> np.ndarray:
        return np.asarray(self.numpy(), dtype)

    def gather_nd(self: Any, indices: Any, name: str | None = None) -> tf.Tensor:
        return tf.gather_nd(tf.convert_to_tensor(self), indices, name=name)

    def sparse_read(self: Any, indices: Any, name: str | None = None) -> tf.Tensor:
        if _is_in_step():
            # Only the variable's own method has a sparse gradient.
            return self._get().sparse_read(indices, name)
        return tf.gather(tf.convert_to_tensor(self), indices, name=name)


class MirroredNumber(_Number, variable_adapter.MirroredVariable):
    """A variable that is the same on all devices of a worker.

    Reads by a graph that has captured the handle do not trigger the callbacks.

    Attributes:
        assigned: Number of assignments by the script, outside of graphs and training steps.
        is_assigned_by_graph: Whether a `tf.function` assigns it outside of `strategy.run`.
        on_use: Called with the variable before it is read or written.
        on_write: Called after a write, with the variable and the writing operation, if any.
        copies: The learners' copies of the variable, if any; see `learners`.
        move: The central model's last change; see `central_model`.
    """

    assigned = 0
    is_assigned_by_graph = False
    copies: tuple[tf.Variable, ...] = ()
    move: tf.Variable | None = None
    on_use: Callable[[tf.Variable], None] = staticmethod(lambda variable: None)
    on_write: Callable[[tf.Variable, Any], None] = staticmethod(lambda variable, by: None)

    @property
    def handle(self) -> Any:
        self.on_use(self)
        self.on_access(self)
        try:
            return super().handle
        except ValueError as e:
            # TensorFlow's error names the handle, and not `strategy.run`.
            name = self.name.split(":")[0]
            raise outside_of_run(f"a gradient of, or a lookup in, the variable {name!r}") from e

    def __getitem__(self, key: Any) -> Any:
        if _is_in_step() or layer_adapter.in_symbolic_scope():
            # Only a slice of a plain variable has the method `assign`.
            return self._get()[key]
        return super().__getitem__(key)

    def _get_replica(self, replica_id: int) -> Any:
        # Every read passes through this method.
        self.on_use(self)
        return super()._get_replica(replica_id)

    def _update(self, *args: Any, **kwargs: Any) -> Any:
        self.on_use(self)
        step = self.distribute_strategy.extended.tracer.site
        self.assigned += tf.executing_eagerly() and (step is None or step.is_probe)
        self.is_assigned_by_graph |= not (_is_in_step() or tf.executing_eagerly())
        found = super()._update(*args, **kwargs)
        self.on_write(self, found)
        return found

    def assign(self, value: Any, *args: Any, **kwargs: Any) -> Any:
        """Assigns a value; in a Keras step, a counter gets the increments of all devices.

        For `assign(self + x)`, TensorFlow would sum the devices' new values, and so multiply the
        old value by the number of devices in every step.
        """
        tracer = self.distribute_strategy.extended.tracer
        # An eager step cannot recognize an increment, so its plan must correct the assignment.
        is_eager = getattr(tracer.replica_weighting, "is_for_eager_step", False)
        if self.sums_devices and not is_eager and _is_increment(value, self):
            return self.assign_add(value - self.read_value(), *args, **kwargs)
        return super().assign(value, *args, **kwargs)

    def _update_replica(self, update_fn: Callable, value: Any, **kwargs: Any) -> Any:
        tracer = self.distribute_strategy.extended.tracer
        if tracer.replica_weighting is None and not tracer.is_undivided:
            return super()._update_replica(update_fn, value, **kwargs)
        if self._combines_devices and not is_replicated(self):
            if not tracer.context.is_probe:
                return super()._update_replica(update_fn, value, **kwargs)
            # TensorFlow combines values on another thread, where the loss plan counts nothing.
            with (
                tracer.replica_weighting.suspended() if self.trainable else contextlib.nullcontext()
            ):
                return update_fn(self._get_replica(0), value, **kwargs)
        # The loss plan can edit only a direct write. After an undivided step, the other devices
        # get their values from the first.
        return update_fn(self._get_on_device_or_primary(), value, **kwargs)

    def _scatter(self, name: str, *args: Any, **kwargs: Any) -> Any:
        tracer = self.distribute_strategy.extended.tracer
        is_combined = self.aggregation is not tf.VariableAggregation.NONE and _is_in_step()
        if (
            is_combined
            and len(variable_adapter.components(self)) > 1
            and tracer.replica_weighting is None
        ):
            raise NotImplementedError(
                f"In a custom loop on several devices, `{name}` needs a variable without an "
                f"`aggregation`. Received: {self.name.split(':')[0]!r}, with {self.aggregation}. "
                "Assign the result of a `tf.tensor_scatter_nd` function instead."
            )
        if not _is_in_step():
            return self._update(lambda copy, _: getattr(copy, name)(*args, **kwargs), None)
        self.on_use(self)
        self.on_access(self)
        return getattr(self._get_on_device_or_primary(), name)(*args, **kwargs)

    @property
    def sums_devices(self) -> bool:
        """Whether TensorFlow would now sum what the devices of a Keras step assign."""
        return self.aggregation is tf.VariableAggregation.SUM and self._combines_devices

    @property
    def _combines_devices(self) -> bool:
        """Whether TensorFlow would now combine what the devices of a Keras step assign."""
        if (
            self.aggregation is tf.VariableAggregation.NONE
            or len(variable_adapter.components(self)) < 2
        ):
            return False
        tracer = self.distribute_strategy.extended.tracer
        is_keras_step = tracer.replica_weighting is not None and not tracer.is_undivided
        return is_keras_step and not tf.distribute.in_cross_replica_context()

    # TensorFlow would restore a checkpoint without triggering the callbacks.

    def _serialize_to_tensors(self) -> dict[str, tf.Tensor]:
        return {"VARIABLE_VALUE": self.read_value()}

    def _restore_from_tensors(self, restored: Mapping[str, tf.Tensor]) -> Any:
        return self.assign(restored["VARIABLE_VALUE"])


def is_replicated(variable: tf.Variable) -> bool:
    """Returns whether the loss plan gives state the same value on all replicas."""
    return getattr(variable_adapter.components(variable)[0], "is_replicated", False)


def _is_in_step() -> bool:
    return tf.distribute.has_strategy() and not tf.distribute.in_cross_replica_context()


def increment_weight(method: str, original: Callable, weight: keras.Variable, value: Any) -> Any:
    """Replaces a Keras weight's `assign_add` or `assign_sub`, as named by `method`.

    Keras calls `assign(weight + value)`, which `MirroredNumber.assign` cannot recognize as an
    increment in an eager step, or after a cast for mixed precision.
    """
    variable = variable_adapter.written_variable(weight)
    if not (isinstance(variable, MirroredNumber) and variable.sums_devices):
        return original(weight, value)
    old = variable.read_value()
    change = tf.broadcast_to(keras.ops.cast(value, variable.dtype), variable.shape)
    getattr(variable, method)(change)
    # Like Keras, return the new value without the increments of the other devices.
    return tf.cast(old + change if method == "assign_add" else old - change, weight.dtype)


def _is_increment(value: Any, variable: tf.Variable) -> bool:
    """Returns whether a graph computes a value as a variable plus or minus something."""
    if not tf.is_symbolic_tensor(value) or value.op.type not in ("AddV2", "Sub"):
        return False
    own = {id(handle) for handle, _ in variable_adapter.captured_by(value.graph, [variable])}
    terms = value.op.inputs if value.op.type == "AddV2" else value.op.inputs[:1]
    return any(t.op.type == "ReadVariableOp" and id(t.op.inputs[0]) in own for t in terms)


class MetricNumber(_Number, variable_adapter.SyncOnReadVariable):
    """A variable with a separate value per device or learner, which a read combines.

    TensorFlow itself consults the strategy only for sum and mean aggregation.

    Attributes:
        covers_whole_batches: Whether every worker updates it from all rows of each batch.
    """

    copies = property(variable_adapter.components, variable_adapter.set_components)
    covers_whole_batches = False
    _extreme: Callable | None = None
    _assigned: tf.Tensor | None = None

    @property
    def start(self) -> np.ndarray:
        """The value that the program last assigned outside of a step, such as in `reset_state`."""
        return np.asarray(0 if self._assigned is None else self._assigned.numpy(), np.float64)

    def mark_as_extreme(self, reduce: Callable) -> None:
        """Makes reads of this variable take the minimum or maximum over devices, not the sum.

        All devices start from the same value.

        Args:
            reduce: `tf.reduce_min` or `tf.reduce_max`.
        """
        before, self._extreme = self._extreme, reduce
        if before is None and self._assigned is not None:
            with tf.init_scope():
                for copy in variable_adapter.components(self)[1:]:
                    copy.assign(self._assigned)

    def assign(
        self, value: Any, use_locking: bool = False, name: Any = None, read_value: bool = True
    ) -> Any:
        """Assigns a value without dividing it among replicas, so a read outside a step returns it.

        TensorFlow would divide it by the replicas of all workers, although a read adds up those of
        this worker only.
        """
        self._announce_write()
        if not self._is_sum_outside_step:
            return super().assign(value, use_locking, name, read_value)
        value = tf.cast(tf.convert_to_tensor(value, dtype_hint=self.dtype), self.dtype)
        if tf.executing_eagerly():
            self._assigned = value
        first, *others = variable_adapter.components(self)
        writes = [first.assign(value, read_value=False)]
        for copy in others:
            rest = value if self._extreme else tf.zeros_like(value)
            writes.append(copy.assign(rest, read_value=False))
        if not read_value:
            return tf.group(writes)
        if tf.executing_eagerly():
            # `train_on_batch` resets all metrics in every step, and a read takes long.
            return value
        with tf.control_dependencies([write for write in writes if write is not None]):
            return self.read_value()

    def assign_add(self, value: Any, *args: Any, **kwargs: Any) -> Any:
        """Adds a value; TensorFlow refuses that outside of a step."""
        if self._is_sum_outside_step:
            return self.assign(self.read_value() + value, *args, **kwargs)
        return super().assign_add(value, *args, **kwargs)

    def assign_sub(self, value: Any, *args: Any, **kwargs: Any) -> Any:
        """Subtracts a value; TensorFlow refuses that outside of a step."""
        if self._is_sum_outside_step:
            return self.assign(self.read_value() - value, *args, **kwargs)
        return super().assign_sub(value, *args, **kwargs)

    @property
    def _is_sum_outside_step(self) -> bool:
        return not _is_in_step() and self.aggregation is tf.VariableAggregation.SUM

    def _scatter(self, name: str, *args: Any, **kwargs: Any) -> Any:
        if _is_in_step():
            return getattr(self._get_on_device_or_primary(), name)(*args, **kwargs)
        # A read combines the copies, so the change applies to their combination.
        first = variable_adapter.components(self)[0]
        total = self.read_value()
        self._announce_write()
        first.assign(total)
        getattr(first, name)(*args, **kwargs)
        return self.assign(first.read_value())

    def _get_cross_replica(self) -> Any:
        if self.aggregation not in _OF_ONE and self._extreme is None:
            return super()._get_cross_replica()
        found = None
        if tf.executing_eagerly():
            found = self.distribute_strategy.extended.tracer.read_metric(self)
        if found is not None:
            return found
        copies = variable_adapter.components(self)
        return self._extreme([c.read_value() for c in copies], 0) if self._extreme else copies[0]

    def value(self) -> Any:
        if self.aggregation in _OF_ONE and tf.distribute.in_cross_replica_context():
            return tf.identity(self._get_cross_replica())
        return super().value()


def _add_scatter_methods(kind: Any, names: str) -> None:
    for name in names.split():
        setattr(kind, name, functools.partialmethod(kind._scatter, name))


# TensorFlow's distributed variables lack these methods of a plain variable.
_SCATTER_ND = """batch_scatter_update scatter_nd_add scatter_nd_max scatter_nd_min scatter_nd_sub
    scatter_nd_update"""
_SCATTER = "scatter_add scatter_div scatter_max scatter_min scatter_mul scatter_sub scatter_update"
_add_scatter_methods(MirroredNumber, f"{_SCATTER_ND} scatter_max scatter_min scatter_update")
_add_scatter_methods(MetricNumber, f"{_SCATTER_ND} {_SCATTER}")

_CLASSES = {
    variable_adapter.MirroredVariable: MirroredNumber,
    variable_adapter.SyncOnReadVariable: MetricNumber,
}


def make_number(variable: tf.Variable) -> None:
    """Lets a distributed variable be used as a number.

    TensorFlow chooses the class of a strategy's variables from a table of its own, so theirs is
    changed after they are made.
    """
    variable.__class__ = _CLASSES.get(type(variable), type(variable))
