"""A worker's learners: local model replicas, each with copies of the variables that it writes.

A step function is traced once, with the user's variables. It is then called for each learner with
that learner's variables substituted, so learners need no traces of their own and are invisible
outside of training.

The user's model is the *central model*. Each learner has a copy of the trained weights and of other
state that training writes, such as batch normalization statistics. For metrics, optimizer state and
random generators, the first learner uses the user's own variable.
"""

import contextlib
import functools
import math
import weakref
from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import numpy as np
import tensorflow as tf

from tf_syncdist.option_table import Trait
from tf_syncdist.step.step_capabilities import capabilities_of
from tf_syncdist.step.step_tracing import StepTracer, TracerHost
from tf_syncdist.step.traced_step import TracedStep, Updates
from tf_syncdist.step.update import UpdateSequence
from tf_syncdist.tf_internals import graph_adapter, optimizer_adapter, variable_adapter
from tf_syncdist.tf_internals import variables as vars_lib
from tf_syncdist.tf_internals.graph_analysis import graph_effects, update_rules
from tf_syncdist.transport.session.state_transfer import Spec
from tf_syncdist.transport.wire import int8_blocks
from tf_syncdist.worker.metrics import combining
from tf_syncdist.worker.seeds import other_state
from tf_syncdist.worker.worker import Worker

# The TensorFlow dtype of a block of int8 values with its scale; see `int8_blocks`.
_BLOCKS = tf.uint64


class LearnerStep:
    """A step function, traced once for one learner (local model replica).

    Attributes:
        function: The concrete function; it takes the tensors among its arguments.
        updates: Optimizers with the variables that each of them updates.
        rules: How the function updates metrics and layer state; see `update_rules`.
        written: Variables that it writes, as the program knows them.
        trained: Those of them that are trained.
        statistics: Others that are averaged over learners for the central model.
    """

    def __init__(
        self, function: Any, updates: Updates, registry: vars_lib.VariableRegistry
    ) -> None:
        self.function = function
        self.updates = updates
        held = [v.value for optimizer, _ in updates for v in optimizer.variables]
        self.rules = update_rules.of_kept(function, registry, held)
        writes = graph_effects.count_writes(function)
        self.written = registry.containers(v for v in function.graph.variables if writes[id(v)])
        trained = {id(v) for _, variables in updates for v in variables}
        # Moving averages (EMA) replace the weights at the end of `fit`.
        averages = {
            id(v.value)
            for optimizer, _ in updates
            for v in optimizer_adapter.averages_of(optimizer)
        }
        averages |= {id(v) for v in filter(vars_lib.is_kept, self.written) if self._is_mean(v)}
        self.trained = [v for v in self.written if id(v) in trained]
        self.statistics = [v for v in self.written if id(v) in averages - trained]

    def _is_mean(self, variable: tf.Variable) -> bool:
        rule = self.rules.get(id(variable_adapter.components(variable)[0]))
        return combining.of_state(variable, rule) is combining.Combination.MEAN


class MixedVariables:
    """The variables of a step that are averaged: trained weights and batch statistics.

    It may outlive the step function, and does not keep the variables alive. Values are sent as
    float32, or as float64 for variables of that dtype.
    """

    def __init__(self, step: LearnerStep) -> None:
        common = [*step.trained, *step.statistics]
        # Keras' variable paths, such as "sequential/dense/kernel".
        trained = [
            v for optimizer, _ in step.updates for v in optimizer_adapter.trained_by(optimizer)
        ]
        names = {id(v.value): v.path for v in trained}
        specs = zip(common, vars_lib.specs(common, names), strict=True)
        self.specs: list[Spec] = [(name, wire_dtype(v).name, s) for v, (name, _, s) in specs]
        self._refs = [weakref.ref(v) for v in common]

    @property
    def is_alive(self) -> bool:
        return all(ref() is not None for ref in self._refs)

    @property
    def own(self) -> list[tf.Variable]:
        """This worker's training copies of the averaged variables."""
        return [v.copies[0] for v in self._common]

    @property
    def _common(self) -> list[tf.Variable]:
        return [ref() for ref in self._refs]

    def is_like(self, other: MixedVariables) -> bool:
        return [id(v) for v in self._common] == [id(v) for v in other._common]

    def includes(self, other: MixedVariables) -> bool:
        return other.is_alive and {*map(id, other._common)} <= {*map(id, self._common)}

    def has(self, variable: object) -> bool:
        """Returns whether a model variable takes part in model averaging."""
        return any(variable is v for v in self._common)

    def read(self, own: bool) -> list[np.ndarray]:
        """Returns the values of the worker's training copies if `own`, else of the user's model.

        They are flat arrays, in the dtypes in which they are sent.
        """
        variables = self.own if own else [variable_adapter.components(v)[0] for v in self._common]
        return [tf.cast(v.read_value(), wire_dtype(v)).numpy().reshape(-1) for v in variables]

    def assign(self, values: Sequence[np.ndarray], own: bool) -> None:
        """Assigns `values` to the user's model and, if `own`, to the worker's training copies."""
        for variable, copy, value in zip(self._common, self.own, values, strict=True):
            shaped = tf.cast(value.reshape(variable.shape), variable.dtype)
            # Assigning the component bypasses the hooks that detect the user's writes.
            variable_adapter.components(variable)[0].assign(shaped)
            if own:
                copy.assign(shaped)


class Learners:
    """A worker's learners (local model replicas), assigned to its devices round-robin.

    Each variable that training writes has its `copies`, one for every learner.
    """

    def __init__(self, worker: Worker, per_device: int, devices: Sequence[str]) -> None:
        self.per_device = per_device
        self._worker = worker
        self._devices = devices

    @property
    def count(self) -> int:
        return self.per_device * len(self._devices)

    def forget(self) -> None:
        """Drops the local replicas' variable copies; the next trace recreates them."""
        for variable in self._worker.registry.alive():
            variable.copies = variable.copies[: variable_adapter.is_sync_on_read(variable)]

    def device_of(self, learner: int) -> str:
        return self._devices[learner % len(self._devices)]

    def on_any_device(self) -> contextlib.AbstractContextManager:
        """Returns a context for tracing a step that runs on the device from which it is called.

        TensorFlow would pin the step's operations to the strategy's only replica, the first device.
        """
        if len(self._devices) == 1:
            return contextlib.nullcontext()
        first = tf.DeviceSpec.from_string(self._devices[0])
        suffix = f"{first.device_type}:{first.device_index}"
        graph = tf.compat.v1.get_default_graph()
        return graph.device(lambda op: "" if op.device.endswith(suffix) else op.device)

    def prepare(self, step: LearnerStep) -> None:
        """Creates any missing per-replica copies of the variables that a step writes."""

        def copy(variable: tf.Variable, number: int) -> tf.Variable:
            value, name = self._first_value(variable, number), variable.name.split(":")[0]
            with tf.device(self.device_of(number)):
                return tf.Variable(value, trainable=False, name=f"{name}/{number}")

        common = {id(v) for v in (*step.trained, *step.statistics)}

        def make() -> None:
            for variable in step.written:
                first = () if id(variable) in common else variable_adapter.components(variable)[:1]
                there = variable.copies or first
                missing = range(len(there), self.count)
                variable.copies = (*there, *(copy(variable, n) for n in missing))

        vars_lib.untraced(make)

    def captured(self, step: LearnerStep, learner: int) -> list[tf.Tensor]:
        """Returns a step's captured inputs, with one local replica's variables substituted."""
        instead = {
            id(variable_adapter.components(v)[0].handle): v.copies[learner].handle
            for v in step.written
        }
        return [instead.get(id(t), t) for t in step.function.captured_inputs]

    def distances(self) -> tuple[list[float], float | None]:
        """Returns each local replica's distance from the central model, relative to its norm.

        Also returns the root mean square of all their differences from it, if there are any.
        """
        apart, length, size = [0.0] * self.count, 0.0, 0
        for variable in filter(lambda v: v.trainable, self._copied()):
            model = variable_adapter.components(variable)[0].numpy().astype(np.float64)
            length += float(np.sum(model**2))
            size += model.size
            for number, copy in enumerate(variable.copies):
                apart[number] += float(np.sum((copy.numpy() - model) ** 2))
        each = [math.sqrt(a / length) if length else 0.0 for a in apart]
        return each, math.sqrt(sum(apart) / (size * self.count)) if size else None

    def restart(self, variables: Iterable[tf.Variable] | None = None) -> None:
        """Resets all local replicas to the user's model, for `variables` or for all variables."""
        for variable in self._copied() if variables is None else variables:
            for number, copy in enumerate(variable.copies):
                copy.assign(self._first_value(variable, number))

    def _copied(self) -> list[tf.Variable]:
        """Returns the non-metric variables of which each local model replica has a copy."""
        there = self._worker.registry.alive()
        return [v for v in there if v.copies and not variable_adapter.is_sync_on_read(v)]

    def _first_value(self, variable: tf.Variable, number: int) -> Any:
        value = variable_adapter.components(variable)[0].read_value()
        if number and variable_adapter.is_sync_on_read(variable):
            return tf.zeros_like(value)
        if number and vars_lib.is_random_state(variable):
            # Give each learner in the job a distinct random state.
            role = self._worker.role
            return other_state(value.numpy(), role.task_index + role.num_workers * number)
        return value


class Mixer(NamedTuple):
    """The model averaging that a strategy adds around its learners' steps."""

    mix: Callable[[LearnerStep, Callable[[], Any]], Any]
    before_use: Callable[[tf.Variable], None]
    before_test: Callable[[], list[tf.Operation]]
    after_outside_write: Callable[[tf.Variable], None]
    why_rows_move: Callable[[], str]


class _LearnerUpdates(UpdateSequence):
    """A learner applies its own gradients at once, and its step is never replayed."""

    def _schedule(
        self,
        optimizer: Any,
        variables: list,
        gradients: list,
        learning_rate: Any,
        apply: Callable,
        variant: tuple,
    ) -> Any:
        if self._context.site is None:
            return super()._schedule(optimizer, variables, gradients, learning_rate, apply, variant)
        self._context.site.updates.append((optimizer, variables))
        return apply(gradients, learning_rate)


class LearnerTracer(StepTracer):
    """Traces the steps of all learners, together with the strategy's model averaging.

    Attributes:
        tried: Traces that are reused while this worker measures numbers of learners without
            communicating; otherwise `None`.
    """

    update_class = _LearnerUpdates

    def __init__(
        self, host: TracerHost, learners: Learners, mixer: Mixer, compression: tf.DType | None
    ) -> None:
        super().__init__(host, capabilities_of(frozenset({Trait.OTHER_STRATEGY})), compression)
        self._mixer = mixer
        self.learners = learners
        self.tried: dict[Any, LearnerStep] | None = None

    def emit(self, call: Callable, args: tuple, kwargs: dict) -> Any:
        """Builds one step for all local model replicas; returns their outputs as `PerReplica`.

        `call` executes the user's function for one replica. Of a PerReplica value among the
        arguments, each learner takes its part.
        """
        parts = _parts((args, kwargs))
        given = [variable_adapter.select_replica(n, (args, kwargs)) for n in range(parts or 1)]
        tensors = [
            [t for t in tf.nest.flatten(g, expand_composites=True) if _is_tensor(t)] for g in given
        ]
        step = self._trace(call, given[0], tensors)
        function = step.function
        if not step.updates:
            if any(variable.trainable for variable in step.written):
                self.say(
                    "a step writes trainable weights without calling Keras' `Optimizer.apply`, so "
                    "they are not averaged, and each worker keeps its own. Let a custom optimizer "
                    "call `super().apply`, or use SyncReplicasStrategy"
                )
            with tf.control_dependencies(self._mixer.before_test()):
                found = [
                    graph_adapter.call_with(function, t, function.captured_inputs) for t in tensors
                ]
            return variable_adapter.per_replica(found) if parts else found[0]
        used = self.registry.containers(function.graph.variables)
        combining.check_rows_stay(used, self._mixer.why_rows_move())
        learners = self.learners
        if parts and parts != learners.count:
            raise ValueError(
                "A PerReplica argument must have one part for each learner of this worker. "
                f"Received: {parts} parts for {learners.count} learners. Use batches from a "
                "dataset that this strategy has distributed."
            )
        learners.prepare(step)

        def compute() -> Any:
            found = []
            for number in range(learners.count):
                captured = learners.captured(step, number)
                with tf.device(learners.device_of(number)):
                    own = tensors[number % len(tensors)]
                    found.append(graph_adapter.call_with(function, own, captured))
            for variable in step.statistics:
                mean = tf.reduce_mean(tf.stack([c.read_value() for c in variable.copies]), axis=0)
                variable_adapter.components(variable)[0].assign(mean, read_value=False)
            return found[0] if learners.count == 1 else variable_adapter.per_replica(found)

        if self.site is not None:
            self.site.updates = list(step.updates)
            self.site.rules = step.rules
        found = self._mixer.mix(step, compute)
        self.count_if_alone()
        return found

    def _trace(
        self, call: Callable, given: tuple, tensors: Sequence[Sequence[tf.Tensor]]
    ) -> LearnerStep:
        """Traces the step function once, with one local replica's arguments, for all to reuse."""
        specs = []
        for same in zip(*tensors, strict=True):
            shapes = [tensor.shape for tensor in same]
            shape = functools.reduce(tf.TensorShape.most_specific_compatible_shape, shapes)
            specs.append(tf.TensorSpec(shape, same[0].dtype))
        if self.tried and tuple(specs) in self.tried:
            return self.tried[tuple(specs)]
        flat = tf.nest.flatten(given, expand_composites=True)
        site = TracedStep()

        def compute(*tensors: tf.Tensor) -> Any:
            site.reset()
            self.fold_seed()
            remaining = iter(tensors)
            filled = [next(remaining) if _is_tensor(v) else v for v in flat]
            args, kwargs = tf.nest.pack_sequence_as(given, filled, expand_composites=True)
            with self.at(site), self.learners.on_any_device():
                return call(args, kwargs)

        function = tf.function(compute, autograph=False).get_concrete_function(*specs)
        step = LearnerStep(function, list(site.updates), self.registry)
        if self.tried is not None and not any(map(tf.is_symbolic_tensor, function.captured_inputs)):
            self.tried[tuple(specs)] = step
        return step

    def _as_sent(self, value: tf.Tensor) -> tf.Tensor:
        if self.compression is not _BLOCKS or value.dtype != tf.float32:
            return super()._as_sent(value)
        flat = tf.reshape(value, [-1])
        spec = tf.TensorSpec([-(-value.shape.num_elements() // int8_blocks.VALUES)], _BLOCKS)
        return graph_adapter.call_python(lambda v: [int8_blocks.encode(v)], [flat], [spec])[0]

    def _as_summed(self, result: tf.Tensor, value: tf.Tensor) -> tf.Tensor:
        if result.dtype != _BLOCKS:
            return super()._as_summed(result, value)
        (flat,) = graph_adapter.call_python(
            lambda b: [int8_blocks.decode(b)], [result], [tf.float32]
        )
        return tf.reshape(flat[: value.shape.num_elements()], value.shape)

    # Hooks.

    def leaves_worker(self) -> bool:
        # A learner's step is local; only `mix` communicates.
        return False

    def on_older_optimizer(self, optimizer: object) -> None:
        if self.site is not None:
            raise ValueError(
                "This strategy requires an optimizer of Keras 3, to detect which variables are "
                "trained. Received: a legacy Keras or tf.compat.v1 optimizer. Use an optimizer "
                "from `keras.optimizers`, or SyncReplicasStrategy."
            )

    def on_variable(self, variable: tf.Variable) -> None:
        variable.on_use, variable.on_write = self._mixer.before_use, self.on_update
        self.registry.add(variable)

    def on_update(self, variable: tf.Variable, by: Any) -> None:
        # Keras' optimizers also use this path to overwrite weights with their EMA.
        if self.site is None:
            after = [by] if tf.is_symbolic_tensor(by) or isinstance(by, tf.Operation) else []
            with tf.control_dependencies(after):
                self._mixer.after_outside_write(variable)


def wire_dtype(value: tf.Variable | tf.Tensor) -> tf.DType:
    return tf.float64 if value.dtype == tf.float64 else tf.float32


def _parts(values: Any) -> int:
    """Returns how many parts the PerReplica values of a nest have; 0 if there are none."""
    given = [v for v in tf.nest.flatten(values) if isinstance(v, tf.distribute.DistributedValues)]
    return next((len(v.values) for v in given if not isinstance(v, tf.Variable)), 0)


def _is_tensor(value: Any) -> bool:
    return tf.is_tensor(value) and not isinstance(value, tf.Variable)
