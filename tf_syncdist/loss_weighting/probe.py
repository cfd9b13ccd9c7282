"""Traces a step for the analysis. The trace is never executed."""

import contextlib
import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.loss_weighting import builtin_layers, derivatives, positions, stand_ins
from tf_syncdist.loss_weighting.analysis import step_trace
from tf_syncdist.loss_weighting.analysis.plan import StepPosition
from tf_syncdist.loss_weighting.analysis.values import Form, Obstacle, RowLayout, TensorValue
from tf_syncdist.loss_weighting.replica_count import counting
from tf_syncdist.tf_internals import graph_adapter, layer_adapter, op_hooks, overriding
from tf_syncdist.tf_internals.datasets import composite_inputs
from tf_syncdist.tf_internals.graph_analysis.log_formulas import flattened
from tf_syncdist.tf_internals.known_code import stock_optimizers
from tf_syncdist.tf_internals.replacing import replaced_here

# Larger examples are not sent to all workers for the sake of a loss or a metric.
MAX_EXAMPLE_BYTES = 2**20
# Stands for an unknown size when the size of an example is estimated.
_ASSUMED_LENGTH = 64


class TooLargeToGather(Exception):
    """A loss needs the global batch, but an example exceeds `MAX_EXAMPLE_BYTES`."""


class NeedsRecording(Exception):
    """The step asks what a tape has watched, which only a probe that `records` can answer."""


class StepProbe:
    """Records one trace of a step. It takes the place of the step's `ReplicaWeighting`.

    Args:
        model: The model whose step it is.
        rows: The batch size to trace with; `None` for an unknown one.
        replicas: The number of replicas that the step sees.
        replicas_in_update: The number that the program saw outside of steps.
        gathers: Whether the losses of `compile` are given the global batch.
        skips_models: Whether placeholders replace the calls of built-in models, and of the layers
            that take most of the time in a transformer.
        only_builds: Whether they also replace those of other functional models that are built,
            because the trace will not be analyzed.
        records: Whether gradient tapes record, and every layer is called, as in the real step.

    Attributes:
        trace: The result.
        rows: The argument of that name.
        only_builds: The same.
        is_for_eager_step: Whether the real step will be executed eagerly.
        has_skipped_models: Whether the call of a model was replaced.
        has_skipped_layers: Whether that of such a layer was.
        logs: What the step returns.
        updates: Each optimizer that the step applies, with the variables that it is given.
    """

    def __init__(
        self,
        model: keras.Model,
        rows: int | None,
        replicas: int,
        replicas_in_update: int,
        gathers: bool,
        skips_models: bool,
        only_builds: bool = False,
        records: bool = False,
    ) -> None:
        self._model, self._key_of = model, layer_keys(model)
        self.only_builds, self._records = only_builds, records
        self.gathers, self.is_for_eager_step = gathers, False
        self.has_skipped_models = self.has_skipped_layers = False
        self.logs: Any = None
        self.updates: list[tuple[Any, list]] = []
        self._skips_models, self._is_in_builtin = skips_models and not records, False
        self._is_in_backward = False
        self.trace = step_trace.StepTrace(graph_adapter.FuncGraph("loss_probe"))
        self.rows, self._replicas, self._replicas_in_update = rows, replicas, replicas_in_update
        with self.trace.graph.as_default():
            self._counter = positions.PositionCounter(self)

    @property
    def replicas(self) -> int:
        """The replica count; if the step reads it, the analysis retraces with another count."""
        self.trace.counts_replicas |= self._counter.is_counting
        return self._replicas

    def record(self, step: Callable, batch: Any) -> None:
        """Traces `step(batch)`. The caller must have made `trace.graph` the default graph."""
        inputs = tf.nest.map_structure(self._input_like, batch)
        # Built-in layers may pad ragged tensors or split text, which only their operations show.
        has_text = any(tensor.dtype == tf.string for tensor in self.trace.batch)
        self._skips_models &= not (has_text or composite_inputs.has_composites(inputs))
        with (
            graph_adapter.recording_gradients() if self._records else contextlib.nullcontext(),
            replaced_here(tf.GradientTape, "watched_variables", self._watched_variables),
            self._counter.following(self._call_layer, self._declare_per_example),
            replaced_here(keras.Layer, "add_loss", self._add_loss),
            op_hooks.in_graphs(self._create_operation),
            derivatives.intercepted(self.gradient, self._jacobian),
            replaced_here(keras.optimizers.Optimizer, "apply", self._apply),
            replaced_here(keras.optimizers.LossScaleOptimizer, "apply", self._apply),
            # An eager step may ask for it.
            replaced_here(tf.Tensor, "__len__", _static_length),
            counting(lambda: self.replicas, self._replicas_in_update),
        ):
            self.logs = tf.nest.map_structure(self.logged, step(inputs))
        for key, log in flattened(self.logs if isinstance(self.logs, Mapping) else {}):
            if tf.is_symbolic_tensor(log) and not is_float_scalar(log):
                self.trace.other_logs[key] = log

    def suspended(self) -> contextlib.AbstractContextManager:
        return self._counter.suspended()

    # The events of the step; `ReplicaWeighting` has the same methods.

    def gradient(
        self,
        original: Callable,
        tape: tf.GradientTape,
        target: Any,
        sources: Any,
        output_gradients: Any = None,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        """Replaces `GradientTape.gradient` in the probe trace; returns placeholders as gradients.

        The backward pass is not traced.
        """
        if not self._counter.is_counting:
            return original(tape, target, sources, output_gradients, *args, **kwargs)
        targets = tf.nest.flatten(target)
        if derivatives.is_per_example(sources):
            mapped = step_trace.MappedGradient()
            return tf.nest.map_structure(
                lambda source: self._placeholder(source.shape, _dtype_of(source), mapped), sources
            )
        # An outer tape is visible only while tapes record.
        with graph_adapter.recording_gradients():
            is_update = derivatives.is_update(tape, sources)
        if not is_update:
            return tf.nest.map_structure(lambda s: self._inner_gradient(targets, s), sources)
        weights = [None] * len(targets)
        if output_gradients is not None:
            weights = tf.nest.flatten(output_gradients)
        found = [self._checked_position(positions.GRADIENT) for _ in targets]
        for position, tensor, weight in zip(found, targets, weights, strict=True):
            self.trace.targets[position] = (tensor, weight if tf.is_tensor(weight) else None)
        declaration = step_trace.UpdateGradient(found[0])
        return tf.nest.map_structure(
            lambda source: self._placeholder(source.shape, _dtype_of(source), declaration), sources
        )

    def logged(self, value: Any) -> Any:
        """Records a value that the step returns or passes to a `keras.metrics.Mean`."""
        position = self._counter.of_event(positions.LOG)
        if position is not None and is_float_scalar(value):
            self.trace.logged[position] = value
        return value

    def all_reduced(self, reduce_op: Any, values: Any, reduce: Callable) -> Any:
        """Returns placeholders for the results of the step's own all-reduce."""
        position = self._counter.of_event(positions.ALL_REDUCE)
        with self.suspended():
            tensors = [tf.convert_to_tensor(value) for value in tf.nest.flatten(values)]
        if position is not None:
            self.trace.all_reduces[position] = tensors
        results = [
            self._placeholder(t.shape, t.dtype, step_trace.AllReduceResult(t, is_sum(reduce_op)))
            for t in tensors
        ]
        return tf.nest.pack_sequence_as(values, results)

    def gathered(self, values: Sequence[Any], is_explicit: bool) -> list[tf.Tensor]:
        """Returns placeholders for the results of an all-gather along the batch axis."""
        self.trace.knows_positions |= is_explicit
        with self.suspended():
            tensors = [tf.convert_to_tensor(value) for value in values]
        return [
            self._placeholder([None, *t.shape[1:]], t.dtype, step_trace.GatheredRows(t))
            for t in tensors
        ]

    # Hooks.

    def _create_operation(self, op_type: str, inputs: list[tf.Tensor], create: Callable) -> Any:
        position = self._counter.of_operation(op_type, inputs)
        op = create(inputs)
        if position is not None:
            self.trace.positions[id(op)] = position
        elif self._is_in_backward:
            self.trace.backward.add(id(op))
        if op_type == "IdentityN" and self._counter.is_counting and not self.only_builds:
            self._trace_custom_gradient(op)
        return op

    def _trace_custom_gradient(self, op: tf.Operation) -> None:
        function = graph_adapter.custom_gradient_of_script(op)
        if function is None:
            return
        with self.suspended(), overriding.changed(self, {"_is_in_backward": True}):
            upstream = list(map(tf.identity, op.outputs))
            for output, gradient in zip(op.outputs, upstream, strict=True):
                self.trace.declare(gradient, step_trace.UpstreamGradient(output))
            self.trace.custom_gradients.append((op, function(*upstream)))

    def _apply(
        self, _: Callable, optimizer: Any, /, grads: Any, trainable_variables: Any = None, **__: Any
    ) -> None:
        self.updates.append((optimizer, list(trainable_variables or ())))
        inner = getattr(optimizer, "inner_optimizer", optimizer)
        self.trace.has_custom_optimizer |= not stock_optimizers.is_stock(inner)
        self.trace.accumulates |= bool(getattr(inner, "gradient_accumulation_steps", None))
        position = self._checked_position(positions.UPDATE)
        self.trace.updates[position] = [
            g.values if isinstance(g, tf.IndexedSlices) else g for g in grads
        ]

    def _watched_variables(self, original: Callable, tape: tf.GradientTape, /) -> Any:
        if not self._records:
            raise NeedsRecording
        return original(tape)

    def _jacobian(
        self, differentiate: Callable[[], Any], target: tf.Tensor, sources: Any, is_batched: bool
    ) -> Any:
        if not self._counter.is_counting:
            return differentiate()

        def placeholder(source: Any) -> tf.Tensor:
            shape = target.shape.concatenate(tf.TensorShape(source.shape)[int(is_batched) :])
            given = source if tf.is_symbolic_tensor(source) else None
            declaration = step_trace.Jacobian(target, given, is_batched)
            return self._placeholder(shape, _dtype_of(source), declaration)

        return tf.nest.map_structure(placeholder, sources)

    def _call_layer(self, original: Callable, layer: Any, /, *args: Any, **kwargs: Any) -> Any:
        inputs = [tensor for tensor, _ in _tensors_in((args, kwargs))]
        if not self._counter.is_counting:
            may_skip = self._is_in_builtin and not (
                self._records or layer_adapter.in_symbolic_scope()
            )
            output = self._stand_in(layer, inputs, args, kwargs) if may_skip else None
            args = positions.with_rows_of_state(layer, args)
            return original(layer, *args, **kwargs) if output is None else output
        # A mask that passes through the layer is older than the inputs that would classify it.
        given = {id(tensor): tensor for tensor, _ in _with_attachments((args, kwargs))}
        is_builtin = builtin_layers.is_builtin(layer)
        if self.only_builds and isinstance(layer, keras.Function | keras.Sequential):
            is_builtin |= all(each.built for each in layer_adapter.all_layers(layer))
        if is_builtin:
            with self.suspended(), overriding.changed(self, {"_is_in_builtin": True}):
                outputs = stand_ins.for_model(layer, inputs) if self._skips_models else None
                self.has_skipped_models |= outputs is not None
                if outputs is None:
                    outputs = self._call_layer(original, layer, *args, **kwargs)
                    outputs = positions.with_rows_of((args, kwargs), outputs)
        else:
            outputs = original(layer, *args, **kwargs)
        if layer is self._model:
            self.trace.outputs += [tensor for tensor, _ in _tensors_in(outputs)]
        reads_ragged = any(is_ragged for _, is_ragged in _tensors_in((args, kwargs)))
        for tensor, is_ragged in _with_attachments(outputs):
            if id(tensor) not in given:
                declaration = step_trace.LayerOutput(
                    self._key_of(layer), inputs, is_builtin, is_ragged, reads_ragged
                )
                self.trace.declare(tensor, declaration)
        return outputs

    def _stand_in(self, layer: Any, inputs: list, args: tuple, kwargs: dict) -> tf.Tensor | None:
        # TensorFlow rewrites some inner graphs, such as that of `tf.vectorized_map`.
        if self._skips_models and tf.compat.v1.get_default_graph() is self.trace.graph:
            if (output := stand_ins.for_transformer_layer(layer, args, kwargs)) is not None:
                self.has_skipped_layers = True
                return output
        return stand_ins.for_layer(layer, inputs)

    def _add_loss(self, original: Callable, layer: keras.Layer, /, loss: Any) -> None:
        if self._counter.is_counting:
            for tensor, _ in _tensors_in(loss):
                if tensor.shape.rank:
                    declaration = step_trace.LayerOutput(self._key_of(layer), (), False)
                    self.trace.declare(tensor, declaration)
        original(layer, loss)

    def _declare_per_example(self, result: tf.Tensor, arguments: list) -> None:
        inputs = [(tensor, axis) for value, axis in arguments for tensor, _ in _tensors_in(value)]
        self.trace.declare(result, step_trace.PerExampleResult(inputs))

    # Placeholders.

    def _inner_gradient(self, targets: list[tf.Tensor], source: Any) -> tf.Tensor:
        declaration = step_trace.InnerGradient(
            targets, source if tf.is_symbolic_tensor(source) else None
        )
        return self._placeholder(source.shape, _dtype_of(source), declaration)

    def _placeholder(
        self, shape: Any, dtype: Any, declaration: step_trace.Declaration
    ) -> tf.Tensor:
        tensor = tf.compat.v1.placeholder(dtype, shape)
        self.trace.declare(tensor, declaration)
        return tensor

    def _input_like(self, value: Any) -> Any:
        if not hasattr(value, "shape"):
            return value
        spec = value if isinstance(value, tf.TypeSpec) else tf.type_spec_from_value(value)
        if isinstance(spec, tf.TensorSpec):
            has_rows = spec.shape.rank != 0
            shape = [self.rows, *spec.shape[1:]] if spec.shape.rank else spec.shape
            known = TensorValue(Form.ROWS if has_rows else Form.REPLICATED)
            self.trace.batch.append(
                self._placeholder(shape, spec.dtype, step_trace.GivenValue(known))
            )
            return self.trace.batch[-1]
        made = composite_inputs.placeholder_like(spec, self.rows)
        rows = TensorValue(Form.ROWS, layout=RowLayout(selection="ragged"))
        for tensor in tf.nest.flatten(made, expand_composites=True):
            guessed = rows.doubted(Obstacle.UNKNOWN_OPERATION, tensor.op)
            self.trace.declare(tensor, step_trace.GivenValue(guessed))
        self.trace.declare(_values_of(made), step_trace.GivenValue(rows))
        return made

    def _checked_position(self, signature: tuple) -> StepPosition:
        """Numbers an event, and records the op counts so far for the real step to verify."""
        position = self._counter.of_event(signature)
        if position is None:
            raise ValueError("it updates weights inside a Keras layer")
        self.trace.counts[position] = dict(self._counter.counts)
        return position


def layer_keys(model: keras.Model) -> Callable[[keras.Layer], int | type]:
    """Returns a function that identifies a layer across executions of a model's step.

    A layer that does not belong to the model may be created anew in each, so its class stands in.
    """
    owned = set(map(id, layer_adapter.all_layers(model)))
    return lambda layer: id(layer) if id(layer) in owned else type(layer)


def is_float_scalar(value: Any) -> bool:
    """Returns whether a logged value is one that is combined over the replicas."""
    return isinstance(value, tf.Tensor) and value.shape.rank == 0 and value.dtype.is_floating


def is_sum(reduce_op: Any) -> bool:
    return str(getattr(reduce_op, "value", reduce_op)).upper() == "SUM"


def example_bytes(tensor: tf.Tensor) -> float:
    """Returns an estimate of the size of one row; infinity if rows cannot be gathered."""
    if not isinstance(tensor, tf.Tensor) or not tensor.shape.rank or tensor.dtype == tf.string:
        return math.inf
    return math.prod(size or _ASSUMED_LENGTH for size in tensor.shape[1:]) * tensor.dtype.size


def _static_length(original: Callable, tensor: tf.Tensor) -> int:
    return original(tensor) if tensor.shape[0] is None else tensor.shape[0]


def _dtype_of(source: Any) -> tf.DType:
    """Returns the dtype of a gradient; a Keras variable reports that of its autocast scope."""
    return source.value.dtype if isinstance(source, keras.Variable) else source.dtype


def _values_of(composite: Any) -> tf.Tensor:
    return composite.flat_values if isinstance(composite, tf.RaggedTensor) else composite.values


def _tensors_in(structure: Any) -> Iterator[tuple[tf.Tensor, bool]]:
    """Yields the symbolic tensors in a structure, and whether each holds ragged values."""
    for value in keras.tree.flatten(structure):
        if isinstance(value, tf.RaggedTensor | tf.SparseTensor):
            yield _values_of(value), True
        elif tf.is_symbolic_tensor(value):
            yield value, False


def _with_attachments(outputs: Any) -> Iterator[tuple[tf.Tensor, bool]]:
    """Like `_tensors_in`, with the masks and logits that a loss can reach through the outputs."""
    for tensor, is_ragged in _tensors_in(outputs):
        yield tensor, is_ragged
        yield from _tensors_in(layer_adapter.attachments(tensor))
