"""Traces a step to see what it learns from and what it shows.

Keras' own layers are left out. In place of what they return are numbers that follow from each
example, so that it does not matter in which order a step has them.
"""

import contextlib
from collections.abc import Callable, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.training.losses.replica_count import counting
from tf_syncdist.training.losses.stand_ins import StandIns
from tf_syncdist.training.tf_internals import adapter, graph_parts
from tf_syncdist.training.tf_internals.replacing import replaced_here

# Rows of a part; the whole has two parts. How many replicas see parts of one batch then.
ROWS, REPLICAS = 4, 4
# In place of lengths that are not known.
_LENGTH = 64
# Of an example, as far as losses of the whole batch are made by themselves.
_MOST_BYTES = 2**20


class Trial:
    """A trace of a step, which stands in for the scale of its losses.

    Args:
        rows: Of how many rows the batch is; `None` for any number.
        replicas: How many the step is told that there are; `None` if it must not ask.
        count: How many there are in an update.
        gathers: See `Found`.
        outputs: What some models return, by their identity; they are not called.

    Attributes:
        seen: The values in question, in the order in which the step comes to them.
        has_gathered: Whether it has asked for the whole batch,
        has_counted: or how many replicas there are,
        has_batch_size: or has used a multiple of that which was computed before.
        losses: Those of them that it learns from, or that Keras takes for losses.
        given: What the batch and layers have given.
        reduces: See `Found`.
    """

    def __init__(
        self,
        rows: int | None,
        replicas: int | None,
        count: int,
        gathers: bool,
        outputs: dict[int, Any],
    ) -> None:
        self.gathers = gathers
        self.has_gathered = self.has_counted = self.has_batch_size = False
        self.graph = adapter.FuncGraph("trial")
        self._count, self._outputs = count, outputs
        self.seen: list[tf.Tensor] = []
        self.losses: set[int] = set()
        self.given: list[tf.Tensor] = []
        self.reduces: list[bool] = []
        self._gradients: list[tf.Tensor] = []
        self._rows, self._replicas = rows, replicas
        self._is_in_layer = False
        self._stand_ins = StandIns(_LENGTH)

    @property
    def replicas(self) -> int:
        """How many replicas the step is told that there are."""
        if self._replicas is None:
            raise ValueError("it depends on the number of replicas")
        self.has_counted = True
        return self._replicas

    def trace(self, step: Callable, batch: Any) -> None:
        """Traces a step into the current graph, which is this one's."""
        seams = (
            (keras.Operation, "__call__", self._call_layer),
            (keras.optimizers.Optimizer, "apply", lambda *_, **__: None),
            (keras.optimizers.LossScaleOptimizer, "apply", lambda *_, **__: None),
            # A function would keep what is traced here for the real step.
            (adapter.FUNCTION, "__call__", adapter.call_in_place),
            (adapter.CONDITIONS, "cond", self._call_both),
            # Steps without a graph may ask for it.
            (tf.Tensor, "__len__", lambda _, value: value.shape[0]),
        )
        with contextlib.ExitStack() as stack:
            for seam in seams:
                stack.enter_context(replaced_here(*seam))
            stack.enter_context(counting(lambda: self.replicas, self._count, self._on_batch_size))
            made = step(*tf.nest.map_structure(self._rows_like, batch))
            tf.nest.map_structure(self.whole, made)

    def compute(self, given: list, fetches: list) -> Callable[[Sequence], list[np.ndarray]]:
        """Returns a function of the values of some tensors that computes others, and no more."""
        ends, reached = {id(t) for t in given}, {}
        left = list(fetches)
        while left:
            tensor = left.pop()
            if id(tensor) not in ends and tensor.op.name not in reached:
                reached[tensor.op.name] = tensor.op.node_def
                left += tensor.op.inputs
        library = self.graph.as_graph_def().library
        captured = {inner.op.name for _, inner in self.graph.captures}
        nodes = [node for name, node in reached.items() if name not in captured]

        @tf.function(
            autograph=False, input_signature=[tf.TensorSpec(t.shape, t.dtype) for t in given]
        )
        def run(*values: tf.Tensor) -> list[tf.Tensor]:
            inputs = {t.name: v for t, v in zip(given, values, strict=True)}
            return graph_parts.emit(self.graph, nodes, library, inputs, [f.name for f in fetches])

        return lambda values: [r.numpy() for r in run(*map(tf.constant, values))]

    # What the step does.

    def gradient(
        self, original: Callable, tape: Any, target: Any, sources: Any, *_: Any, **how: Any
    ) -> Any:
        if is_update(tape, sources):
            self.seen += tf.nest.flatten(target)
            self.losses |= {id(v) for v in tf.nest.flatten(target)}
            found = tf.nest.map_structure(lambda s: tf.zeros(s.shape, s.dtype), sources)
            self._gradients += tf.nest.flatten(found)
            return found
        # It is a part of the loss. What layers would have made does not lead to the sources.
        found = original(tape, target, sources, **how)
        flat = zip(tf.nest.flatten(found), tf.nest.flatten(sources), strict=True)
        return tf.nest.pack_sequence_as(
            sources, [self._give(s.shape, s.dtype) if f is None else f for f, s in flat]
        )

    def whole(self, value: Any) -> Any:
        """Takes note of a value that the step shows, and returns it."""
        if is_shown(value):
            self.seen.append(value)
        return value

    def exchanged(self, reduce_op: Any, values: Any, reduce: Callable) -> Any:
        """Takes note of an exchange of the step's own; its results are the same for all parts."""
        del reduce_op, reduce
        made = {id(g) for g in self._gradients}
        left = [tf.convert_to_tensor(v) for v in tf.nest.flatten(values)]
        known: set[int] = set()
        while left and not known & made:
            value = left.pop()
            if id(value) not in known:
                known.add(id(value))
                left += value.op.inputs
        self.reduces.append(bool(known & made))
        return tf.nest.map_structure(lambda v: self._give(v.shape, v.dtype), values)

    def gather(self, value: Any) -> tf.Tensor:
        """Returns what stands for a value of the whole batch, which is the same for all parts."""
        if np.prod([d or _LENGTH for d in value.shape[1:]]) * value.dtype.size > _MOST_BYTES:
            raise ValueError("an example is too large to be sent to all workers")
        self.has_gathered = True
        return self._give([ROWS * REPLICAS, *value.shape[1:]], value.dtype)

    def _on_batch_size(self) -> None:
        self.has_batch_size = True

    def _call_layer(self, original: Callable, layer: Any, /, *args: Any, **kwargs: Any) -> Any:
        given = [t for t in keras.tree.flatten((args, kwargs)) if tf.is_tensor(t) and t.shape.rank]
        if given and (specs := self._outputs.get(id(layer))) is not None:
            flat = enumerate(keras.tree.flatten(specs))
            made = [self._stand_ins.of(layer, given, spec, number) for number, spec in flat]
            return keras.tree.pack_sequence_as(specs, made)
        if self._is_in_layer or not given or not _is_replaceable(layer):
            return original(layer, *args, **kwargs)
        self._is_in_layer = True
        try:
            args, kwargs = keras.tree.map_structure(_spec_of, (args, kwargs))
            made = keras.tree.flatten(specs := layer.compute_output_spec(*args, **kwargs))
        finally:
            self._is_in_layer = False
        values = [
            self._stand_ins.of(layer, given, spec, number)
            if spec.shape and spec.shape[0] == given[0].shape[0]
            else self._give(spec.shape, spec.dtype)
            for number, spec in enumerate(made)
        ]
        return keras.tree.pack_sequence_as(specs, values)

    def _call_both(
        self, _: Callable, predicate: Any, true_fn: Callable, false_fn: Callable, **__: Any
    ) -> Any:
        """Traces both sides of a condition in place, and chooses what they return."""
        made = true_fn()
        pairs = zip(tf.nest.flatten(made), tf.nest.flatten(false_fn()), strict=True)
        chosen = [tf.where(predicate, a, b) if tf.is_tensor(a) else a for a, b in pairs]
        return tf.nest.pack_sequence_as(made, chosen)

    def _give(self, shape: Any, dtype: Any) -> tf.Tensor:
        rows, *others = [*shape] or [1]
        if rows is None and self._rows is not None:
            rows = _LENGTH
        known = [rows, *(_LENGTH if d is None else d for d in others)]
        value = tf.compat.v1.placeholder(dtype, known if len(shape) else ())
        self.given.append(value)
        return value

    def _rows_like(self, value: Any) -> Any:
        if not hasattr(value, "shape"):
            return value
        shape = [self._rows, *value.shape[1:]] if tf.TensorShape(value.shape).rank else []
        made = self._give(shape, value.dtype)
        if isinstance(value, tf.SparseTensor):
            return tf.sparse.from_dense(made)
        if isinstance(value, tf.RaggedTensor):
            return tf.RaggedTensor.from_tensor(made, ragged_rank=value.ragged_rank)
        return made


def is_update(tape: tf.GradientTape, sources: Any) -> bool:
    """Returns whether a gradient is that of an update; others are a part of what is learnt."""
    are_variables = all(hasattr(s, "assign") for s in tf.nest.flatten(sources))
    return are_variables and not adapter.is_watched_by_another(tape)


def is_shown(value: Any) -> bool:
    """Returns whether a value is a number with a fraction, which may be that of a part."""
    return isinstance(value, tf.Tensor) and value.shape.rank == 0 and value.dtype.is_floating


def calls_keras(layer: keras.Layer) -> bool:
    """Returns whether it is a model that only passes values between layers, whatever its class."""
    is_model = isinstance(layer, keras.Model) and "call" not in vars(layer)
    return is_model and type(layer).call.__module__.startswith("keras.")


def is_of_keras(layer: keras.Layer) -> bool:
    """Returns whether a layer does what Keras has written, and nothing else."""
    return type(layer).__module__.startswith("keras.") and not isinstance(
        layer, keras.layers.Lambda
    )


def _is_replaceable(layer: Any) -> bool:
    """Returns whether a layer makes something of each example and adds no losses."""
    if not isinstance(layer, keras.Layer) or not layer.built:
        return False
    every = adapter.all_layers(layer)
    # Keras adds that of the layer itself where it has called it.
    own = [one for one in every if not calls_keras(one)]
    return all(map(is_of_keras, own)) and not any(
        inner.activity_regularizer for inner in every if inner is not layer
    )


def _spec_of(value: Any) -> Any:
    return keras.KerasTensor(value.shape, value.dtype.name) if tf.is_tensor(value) else value
