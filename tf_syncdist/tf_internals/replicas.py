"""TensorFlow's machinery of replicas, for the devices of one worker."""

import contextlib
import functools
import itertools
from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager
from typing import Any, Protocol

import keras
import tensorflow as tf

from tf_syncdist.propagation.layer_groups import layer_groups
from tf_syncdist.tf_internals import (
    graph_adapter,
    graph_parts,
    layer_adapter,
    number_variables,
    optimizer_adapter,
    overriding,
    variable_adapter,
)
from tf_syncdist.tf_internals.devices import are_gpus
from tf_syncdist.tf_internals.lifted_functions import Lifted
from tf_syncdist.tf_internals.variables import BATCH_STATISTICS

# With one device these options lead to tf.data's own iterator. MultiDeviceIterator, the default,
# crashes now and then when it is destroyed at the end of an epoch, and takes seconds to end.
_PLAIN_ITERATOR = tf.distribute.InputOptions(
    experimental_fetch_to_device=False,
    experimental_replication_mode=tf.distribute.InputReplicationMode.PER_REPLICA,
)

NESTED_MERGE = "An update or all-reduce inside a condition or loop requires one device per worker"
"""The start of the error for devices that communicate within an inner graph."""

_NO_GRADIENT = ("Const", "OnesLike", "StopGradient", "ZerosLike")


class UpdateHooks(Protocol):
    """The part of `UpdateSequence` that a replica calls."""

    def all_reduce(self, reduce_op: Any, values: Any, reduce: Callable[[Any], Any]) -> Any: ...

    def applier(self, optimizer: Any, keras_update: Callable) -> Callable: ...

    def decays_later(self) -> bool: ...

    def carried(self) -> Callable[[], AbstractContextManager]: ...

    @property
    def reduces_gradients(self) -> bool: ...

    @property
    def is_reduced(self) -> bool: ...


class ReplicaHooks(Protocol):
    """The part of `StepTracer` that TensorFlow's machinery of replicas calls."""

    @property
    def updates(self) -> UpdateHooks: ...

    @property
    def piece(self) -> tf.Tensor | None: ...

    @property
    def is_undivided(self) -> bool: ...

    def carried(self) -> Callable[[], AbstractContextManager]: ...

    def leaves_worker(self) -> bool: ...

    def is_replaying(self) -> bool: ...

    def defers_update(self) -> bool: ...

    def awaited_results(self) -> list: ...

    def all_reduce(self, reduce_op: tf.distribute.ReduceOp, values: list) -> list: ...

    def all_finite(self, optimizer: Any, finite: tf.Tensor) -> tf.Tensor: ...

    def on_gradient_of_exchange(self) -> None: ...

    def on_variable(self, variable: tf.Variable) -> None: ...

    def on_update(self, variable: tf.Variable, by: Any) -> None: ...

    def on_older_optimizer(self, optimizer: object) -> None: ...

    def on_legacy_update(self) -> None: ...


class WorkerReplicaContext(tf.distribute.ReplicaContext):
    """The replica context of one device of a worker.

    With one device its merge_call is inline. MirroredStrategy's threads refuse a merge_call inside
    tf.cond, which breaks gradient accumulation and EMA overwriting of Keras' optimizers. With
    several, `inner` is the context of MirroredStrategy's thread.
    """

    def __init__(
        self,
        strategy: tf.distribute.Strategy,
        replica_id: int,
        hooks: ReplicaHooks,
        inner: tf.distribute.ReplicaContext | None = None,
    ) -> None:
        super().__init__(strategy, replica_id)
        self._hooks = hooks
        self._inner = inner

    @property
    def replica_id_in_sync_group(self) -> Any:
        piece = self._hooks.piece
        return super().replica_id_in_sync_group if piece is None else piece

    @graph_adapter.own_code
    def merge_call(self, merge_fn: Callable, args: tuple = (), kwargs: dict | None = None) -> Any:
        is_decay = getattr(merge_fn, "__name__", "") == optimizer_adapter.DECAY_STEP
        if is_decay and self._hooks.updates.decays_later():
            return None
        optimizer = getattr(merge_fn, "__self__", None)
        if optimizer is None or getattr(merge_fn, "__name__", "") != optimizer_adapter.UPDATE_STEP:
            # Older optimizers hand over one of their methods, or a part of it.
            older = optimizer or getattr(getattr(merge_fn, "func", None), "__self__", None)
            is_keras = isinstance(older, keras.optimizers.Optimizer)
            if hasattr(older, "apply_gradients") and not is_keras:
                self._hooks.on_older_optimizer(older)
            return self._merge(merge_fn, args, kwargs)

        return self._merge(self._hooks.updates.applier(optimizer, merge_fn), args, kwargs)

    def _merge(self, merge_fn: Callable, args: Sequence, kwargs: dict | None = None) -> Any:
        if self._inner is None:
            return variable_adapter.select_replica(0, super().merge_call(merge_fn, args, kwargs))
        if self._hooks.updates.is_reduced:
            # `LossScaleOptimizer` continues its update on other threads.
            merge_fn = _continuing_update(self._hooks, merge_fn)
        try:
            with layer_adapter.keeping_losses():
                return self._inner._merge_call(merge_fn, args, kwargs or {})
        except RuntimeError as e:
            if "`merge_call` called while defining a new graph" not in str(e):
                raise
            raise NotImplementedError(
                f"{NESTED_MERGE}. This includes an optimizer's `ema_overwrite_frequency` before "
                "Keras 3.16. Received: "
                f"{len(self.strategy.extended.worker_devices)} devices. Start one worker per "
                "device, or remove the option."
            ) from e

    @graph_adapter.own_code
    def all_reduce(self, reduce_op: Any, value: Any, options: Any = None) -> Any:
        reduce = functools.partial(self._reduced, reduce_op, options=options)
        return self._hooks.updates.all_reduce(reduce_op, value, reduce)

    @graph_adapter.own_code
    def _reduced(self, reduce_op: Any, value: Any, options: Any = None) -> Any:
        if not self._hooks.leaves_worker():
            alone = self._inner is None
            return value if alone else super().all_reduce(reduce_op, value, options)

        updates = self._hooks.updates
        # With several devices, `over_all` runs on another thread.
        carried = contextlib.nullcontext if self._inner is None else updates.carried()

        @graph_adapter.own_code
        def over_all(strategy: tf.distribute.Strategy, *values: Any) -> list:
            with carried():
                results = strategy.extended.batch_reduce_to(reduce_op, [(v, v) for v in values])
                is_applied_now = updates.reduces_gradients and not self._hooks.defers_update()
                return strategy.extended.on_all_devices(results) if is_applied_now else results

        @graph_adapter.custom_gradient
        def reduce(*values: tf.Tensor) -> tuple:
            def gradient(*upstream: tf.Tensor) -> Any:
                needed = [n for n, v in enumerate(values) if _may_have_gradient(v)]
                if not needed:
                    return [None] * len(values)
                self._hooks.on_gradient_of_exchange()
                # The gradient of an all-sum is itself an all-sum.
                sums = self._reduced(reduce_op, [upstream[n] for n in needed])
                return [dict(zip(needed, sums, strict=True)).get(n) for n in range(len(values))]

            return self._merge(over_all, values), gradient

        flat = tf.nest.flatten(value)
        if flat and (updates.reduces_gradients or any(map(_is_table, flat))):
            # They come from a gradient, so nobody differentiates further.
            flat = [v if _is_table(v) else tf.convert_to_tensor(v) for v in flat]
            return tf.nest.pack_sequence_as(value, self._merge(over_all, flat))
        flat = [tf.convert_to_tensor(v) for v in flat]
        reduced = tf.nest.flatten(reduce(*flat)) if flat else []
        return tf.nest.pack_sequence_as(value, reduced)

    @property
    def has_siblings(self) -> bool:
        """Whether this worker's other devices execute the same function, each on its own thread."""
        return self._inner is not None

    def mean_over_devices(self, values: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Averages dense tensors over this worker's devices, without the other workers."""
        extended = self.strategy.extended
        sums = self._merge(lambda _, each: extended.sums_over_devices(each), (list(values),))
        return [total / len(extended.worker_devices) for total in sums]

    def common_cond(self, cond: Callable, pred: Any, true_fn: Callable, false_fn: Callable) -> Any:
        """Replaces `tf.cond` by one for all devices, in whose branches they can communicate.

        `pred` must be the same on all devices.
        """

        @graph_adapter.own_code
        def merged(strategy: tf.distribute.Strategy, pred: Any, *branches: Any) -> Any:
            on_devices = functools.partial(strategy.extended.call_for_each_replica, _call)
            if_true, if_false = (functools.partial(on_devices, (b,)) for b in branches)
            return cond(variable_adapter.select_replica(0, pred), if_true, if_false)

        branches = (_continuing_update(self._hooks, branch) for branch in (true_fn, false_fn))
        return self._merge(merged, (pred, *branches))

    def all_gather(self, value: Any, axis: int, options: Any = None) -> Any:
        if self._hooks.leaves_worker():
            raise NotImplementedError(
                "`all_gather` is not supported with several workers, because a step may complete "
                "without the values of slow workers. Use `all_reduce`."
            )
        return super().all_gather(value, axis, options)


@graph_adapter.own_code
def _call(function: Callable) -> Any:
    return function()


def _continuing_update(hooks: ReplicaHooks, function: Callable) -> Callable:
    """Returns a function that has this thread's step and update, whichever thread calls it."""
    step, update = hooks.carried(), hooks.updates.carried()

    @graph_adapter.own_code
    def continued(*args: Any, **kwargs: Any) -> Any:
        with step(), update():
            return function(*args, **kwargs)

    return continued


def _may_have_gradient(tensor: tf.Tensor) -> bool:
    """Returns `False` if a tensor is computed from constants, integers and shapes alone.

    An example is the count in a synchronized batch normalization. `tf.ones_like(x)` is a constant
    if the shape of `x` is static, and otherwise an operation that the backward pass visits. That
    pass must make the same all-reduces in both cases.
    """
    if not tf.is_symbolic_tensor(tensor):
        return True

    def is_differentiable(each: tf.Tensor) -> bool:
        return not (each.dtype.is_integer or each.dtype.is_bool or each.op.type in _NO_GRADIENT)

    return any(not each.op.inputs for each in graph_parts.sources([tensor], is_differentiable))


def _is_table(value: Any) -> bool:
    """Returns whether a value is rows of a table whose shape is known."""
    return (
        isinstance(value, tf.IndexedSlices)
        and not tf.executing_eagerly()
        and value.shape.is_fully_defined()
        and value.shape.rank > 1
    )


def _dense_bytes(value: Any) -> int:
    is_sparse = isinstance(value, tf.IndexedSlices)
    return 0 if is_sparse else (value.shape.num_elements() or 0) * value.dtype.size


def zero_unless_finite(optimizer: keras.optimizers.LossScaleOptimizer, gradients: list) -> list:
    """Returns gradients that a worker can add to its own although the others did not see them.

    A round may have closed as finite without this worker, whose gradients are not.
    """
    finite = optimizer.check_finite(gradients)

    def cleaned(value: tf.Tensor | None) -> tf.Tensor | None:
        is_number = value is not None and value.dtype.is_floating
        return tf.where(finite, value, tf.zeros_like(value)) if is_number else value

    return tf.nest.map_structure(cleaned, gradients, expand_composites=True)


_collective_keys = itertools.count(10_000_000, 100_000)


def unused_collective_key() -> int:
    """Returns where a strategy's keys for collectives start; two must not share any."""
    return next(_collective_keys)


class WorkerExtended(variable_adapter.MirroredExtended):
    """MirroredStrategy's machinery for the devices of one worker.

    As `strategy.extended`, it is also how patched functions find the parts of a strategy.

    Attributes:
        tracer: The strategy's tracer, which records the events of each step.
        fit_hooks: The strategy's `FitHooks`; see `hooks_of`.
    """

    def __init__(
        self, strategy: Any, devices: Sequence[str], tracer: ReplicaHooks, fit_hooks: object
    ) -> None:
        self._first_replica_id = strategy.worker_index * len(devices)
        self.tracer = self._hooks = tracer
        self.fit_hooks = fit_hooks
        self._lifted = Lifted(
            lambda fn, args, kwargs: self._call_replicas(graph_adapter.convert(fn), args, kwargs)
        )
        # Collectives, the default, fail on CPUs within a loop (steps_per_execution > 1).
        self._uses_collectives = len(devices) > 1 and are_gpus(devices)
        self._to_one_device = tf.distribute.ReductionToOneDevice()
        ops = None if self._uses_collectives else self._to_one_device
        if self._uses_collectives:
            variable_adapter.number_sums_over_gpus_while_tracing()
        # MirroredStrategy logs its devices.
        with overriding.changed(tf.get_logger(), {"info": lambda *_: None}):
            super().__init__(strategy, devices=list(devices), cross_device_ops=ops)

    def read_alone(self, dataset: tf.data.Dataset, options: Any = None) -> Any:
        """Returns a dataset that this worker's devices read completely."""
        if len(self.worker_devices) == 1:
            # Keras then reads it as without a strategy; a distributed one has no optional parts.
            return dataset
        strategy = self._container_strategy()
        return tf.distribute.Strategy.experimental_distribute_dataset(strategy, dataset, options)

    def _use_merge_call(self) -> bool:
        # Where XLA compiles for GPUs, MirroredStrategy does without. With one device it is inline,
        # which XLA does not mind, and the strategy is told of updates there.
        return self._uses_one_device or super()._use_merge_call()

    @property
    def _uses_one_device(self) -> bool:
        return len(self.worker_devices) == 1 or self._hooks.is_undivided

    def without_xla_collectives(self) -> AbstractContextManager:
        """Returns a context in which a compiled function that combines the devices raises."""
        return overriding.changed(self, {"_use_merge_call": lambda: True})

    def _call_for_each_replica(self, fn: Callable, args: tuple, kwargs: dict) -> Any:
        optimizer: Any = getattr(fn, "__self__", None)
        name = getattr(fn, "__name__", "")
        scales = isinstance(optimizer, keras.optimizers.LossScaleOptimizer)
        if scales and name == optimizer_adapter.APPLY_FINITE:
            if getattr(optimizer.inner_optimizer, "gradient_accumulation_steps", None):
                cleaned = self._call_replicas(zero_unless_finite, (optimizer, args[0]), {})
                args = (cleaned, *args[1:])
        result = self._call_replicas(fn, args, kwargs)
        if scales and name == optimizer_adapter.CHECK_FINITE:
            # Keras asks the first replica only, and before gradients are reduced.
            finite = tf.reduce_all(self._container_strategy().experimental_local_results(result))
            return self._hooks.all_finite(optimizer, finite)
        return result

    def _call_replicas(self, fn: Callable, args: tuple, kwargs: dict) -> Any:
        strategy = self._container_strategy()
        if self._uses_one_device:
            args, kwargs = variable_adapter.select_replica(0, (args, kwargs))
            with WorkerReplicaContext(strategy, self._first_replica_id, self._hooks):
                with tf.device(self.worker_devices[0]):
                    return fn(*args, **kwargs)
        if graph_adapter.is_tf_function(fn):
            return self._lifted(fn)(*args, **kwargs)

        carried = self._hooks.carried()
        if self._hooks.updates.is_reduced:
            fn = _continuing_update(self._hooks, fn)

        @graph_adapter.own_code
        def replica(*args: Any, **kwargs: Any) -> Any:
            inner = tf.distribute.get_replica_context()
            replica_id = inner._replica_id_in_sync_group
            context = WorkerReplicaContext(strategy, replica_id, self._hooks, inner)
            with carried(), context:
                return fn(*args, **kwargs)

        return super()._call_for_each_replica(replica, args, kwargs)

    def _create_variable(self, next_creator: Callable, **kwargs: Any) -> tf.Variable:
        name = str(kwargs.get("name")).split("/")[-1]
        synchronization = tf.VariableSynchronization
        if name in BATCH_STATISTICS and kwargs.get("synchronization") is synchronization.ON_READ:
            # Legacy Keras lets each replica have its own, as if they were a metric's.
            kwargs["synchronization"] = synchronization.ON_WRITE
        variable = super()._create_variable(next_creator, **kwargs)
        number_variables.make_number(variable)
        self._hooks.on_variable(variable)
        return variable

    def _update(self, var: Any, fn: Callable, args: tuple, kwargs: dict, group: bool) -> Any:
        if graph_adapter.is_legacy_update(fn):
            self._hooks.on_legacy_update()
        found = super()._update(var, fn, args, kwargs, group)
        self._hooks.on_update(var, found)
        return found

    def _batch_reduce_to(self, reduce_op: Any, value_destination_pairs: Any, options: Any) -> list:
        """Reduces over devices, and within a run over workers, too; every device gets the same."""
        if not self._hooks.leaves_worker():
            return self._reduce_over_devices(reduce_op, value_destination_pairs, options)
        values = [value for value, _ in value_destination_pairs]
        total = [variable_adapter.select_replica(0, value) for value in values]
        if self._uses_one_device:
            return self._hooks.all_reduce(reduce_op, total)
        # What a replay stands for comes from the service.
        if not self._hooks.is_replaying():
            with self._after_earlier_all_reduces():
                total = variable_adapter.select_replica(0, self.sums_over_devices(values))
        # From the first device the others get them, and not each from the host.
        with tf.device(self.worker_devices[0]):
            results = self._hooks.all_reduce(reduce_op, total)
            return [r if isinstance(r, tf.IndexedSlices) else tf.identity(r) for r in results]

    def _after_earlier_all_reduces(self) -> AbstractContextManager:
        """Returns a context whose collectives no device enters while a result is awaited.

        An incomplete round ends a step with an error. That cancels any collective that a device
        has entered, and TensorFlow then destroys all NCCL communicators.
        """
        if not self._uses_collectives or tf.executing_eagerly():
            return contextlib.nullcontext()
        return tf.control_dependencies(self._hooks.awaited_results())

    def _get_cross_device_ops(self, value: Any) -> Any:
        if self._avoids_collectives(value):
            return self._to_one_device
        return super()._get_cross_device_ops(value)

    def _avoids_collectives(self, value: Any) -> bool:
        """Collectives accept only their first shape, and no bfloat16 or complex values."""
        if not (self._uses_collectives and self._use_merge_call()):
            return False
        first = variable_adapter.select_replica(0, value)
        if first.dtype == tf.bfloat16 or first.dtype.is_complex:
            return True
        return isinstance(first, tf.IndexedSlices) or not first.shape.is_fully_defined()

    def _reduce_over_devices(self, reduce_op: Any, pairs: Sequence[tuple], options: Any) -> list:
        """Reduces the values that avoid collectives separately from the others."""
        batches: dict[bool, list[int]] = {}
        for number, (value, _) in enumerate(pairs):
            batches.setdefault(self._avoids_collectives(value), []).append(number)
        results: dict[int, Any] = {}
        for numbers in batches.values():
            reduced = super()._batch_reduce_to(reduce_op, [pairs[n] for n in numbers], options)
            results |= zip(numbers, reduced, strict=True)
        return [results[number] for number in range(len(pairs))]

    def sums_over_devices(self, values: Sequence[Any]) -> list[Any]:
        """Sums per-replica values. Dense sums are mirrored; sparse ones are on the first device.

        Each group of layers has its own collective, so that it can be sent while the backward pass
        continues. TensorFlow executes each device's collectives in the order in which they are
        emitted here, which keeps NCCL from deadlocking.
        """
        firsts = variable_adapter.select_replica(0, list(values))
        batches: dict[Any, list[int]] = {}
        sums: dict[int, Any] = {}
        for group in reversed(layer_groups(list(map(_dense_bytes, firsts)))):
            for number in group:
                first = firsts[number]
                if isinstance(first, tf.IndexedSlices):
                    sums[number] = self._concatenated_rows(values[number])
                    continue
                # TensorFlow joins a batch's tensors, but not int32 ones, which are on the host.
                key = (group, first.dtype, number if first.dtype == tf.int32 else 0)
                batches.setdefault(key, []).append(number)
        for numbers in batches.values():
            pairs = [(values[number], values[number]) for number in numbers]
            reduced = self._reduce_over_devices(tf.distribute.ReduceOp.SUM, pairs, None)
            sums |= zip(numbers, reduced, strict=True)
        return [sums[number] for number in range(len(values))]

    def _concatenated_rows(self, value: Any) -> tf.IndexedSlices:
        parts = [variable_adapter.select_replica(n, value) for n in range(len(self.worker_devices))]
        with tf.device(self.worker_devices[0]):
            rows = tf.concat([part.values for part in parts], 0)
            indices = tf.concat([part.indices for part in parts], 0)
        return tf.IndexedSlices(rows, indices, parts[0].dense_shape)

    def on_all_devices(self, values: Sequence[Any]) -> list[Any]:
        """Sends dense values from the first GPU to the others, with a collective for each group.

        The others add zeros in an all-reduce. A broadcast operation would have no place in the
        order that TensorFlow gives its all-reduces, and unordered NCCL calls can deadlock.
        """
        if not self._uses_collectives or self._uses_one_device:
            return list(values)

        def with_zeros(value: tf.Tensor) -> Any:
            copies, shape = [value], tf.shape(value)
            for device in self.worker_devices[1:]:
                with tf.device(device):
                    copies.append(tf.zeros(shape, value.dtype))
            return variable_adapter.per_replica(copies)

        with self._after_earlier_all_reduces():
            dense = {n: with_zeros(v) for n, v in enumerate(values) if isinstance(v, tf.Tensor)}
            mirrored = dict(zip(dense, self.sums_over_devices(list(dense.values())), strict=True))
        return [mirrored.get(number, value) for number, value in enumerate(values)]

    def _get_local_replica_id(self, replica_id_in_sync_group: Any) -> Any:
        return replica_id_in_sync_group - self._first_replica_id

    def _get_replica_id_in_sync_group(self, replica_id: Any) -> Any:
        return replica_id + self._first_replica_id

    def _distribute_datasets_from_function(self, fn: Callable, options: Any) -> Any:
        if options is None and len(self.worker_devices) == 1:
            options = _PLAIN_ITERATOR
        return super()._distribute_datasets_from_function(fn, options)

    def _experimental_distribute_dataset(self, dataset: tf.data.Dataset, options: Any) -> Any:
        if options is None and len(self.worker_devices) == 1:
            return self._distribute_datasets_from_function(lambda _: dataset, options)
        return super()._experimental_distribute_dataset(dataset, options)

    def _experimental_distribute_values_from_function(self, value_fn: Callable) -> Any:
        """Like MirroredStrategy's, with ids that are unique in the job."""
        count = self._container_strategy().num_replicas_in_job

        def value_of(context: tf.distribute.experimental.ValueContext) -> Any:
            replica = self._first_replica_id + context.replica_id_in_sync_group
            return value_fn(tf.distribute.experimental.ValueContext(replica, count))

        return super()._experimental_distribute_values_from_function(value_of)


def current_tracer() -> Any:
    """Returns the `StepTracer` of the current strategy; `None` if that is not of this package."""
    extended = tf.distribute.get_strategy().extended
    return extended.tracer if isinstance(extended, WorkerExtended) else None
