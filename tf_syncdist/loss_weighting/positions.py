"""Numbers the operations and events of a step, identically in the probe trace and the real step."""

import collections
import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.loss_weighting import builtin_layers
from tf_syncdist.loss_weighting.analysis.plan import StepPosition
from tf_syncdist.tf_internals import graph_adapter, layer_adapter, overriding
from tf_syncdist.tf_internals.replacing import replaced_here
from tf_syncdist.tf_internals.replicas import current_tracer

# The events of a step that have positions.
GRADIENT, LOG, UPDATE, ALL_REDUCE = ("gradient",), ("log",), ("update",), ("all-reduce",)
_CONDITION = ("condition",)


class PositionCounter:
    """Assigns positions while one replica traces or executes its step.

    Args:
        owner: The step's `ReplicaWeighting` or `StepProbe`.

    Attributes:
        counts: How often each signature has occurred in the current branch.
    """

    def __init__(self, owner: object) -> None:
        self.counts: collections.Counter[tuple] = collections.Counter()
        self._owner = owner
        self._is_eager = tf.executing_eagerly()
        self._branches: tuple[tuple[int, bool], ...] = ()
        self._graph = _current_graph()
        self._suspensions = 0

    @property
    def is_counting(self) -> bool:
        """Whether the current operation belongs to the part of the step that is analyzed."""
        if self._suspensions or tf.executing_eagerly() != self._is_eager:
            return False
        # This package may make a trace of its own in between. Only the first trace builds layers.
        is_current = getattr(current_tracer(), "replica_weighting", None) is self._owner
        return is_current and not layer_adapter.in_symbolic_scope()

    @contextlib.contextmanager
    def suspended(self) -> Iterator[None]:
        """Returns a context whose operations are left out of the step's numbering."""
        self._suspensions += 1
        try:
            yield
        finally:
            self._suspensions -= 1

    def of_event(self, signature: tuple) -> StepPosition | None:
        """Numbers an event of the step, such as a gradient call; `None` while suspended."""
        if not self.is_counting:
            return None
        self.counts[signature] += 1
        return StepPosition(self._branches, signature, self.counts[signature] - 1)

    def of_operation(self, op_type: str, inputs: list[tf.Tensor]) -> StepPosition | None:
        """Numbers an operation, so that it can be identified in another trace of the step."""
        # Other graphs are loop bodies, and functions that TensorFlow traces for its own gradients.
        if not inputs or self._suspensions or _current_graph() is not self._graph:
            return None
        return self.of_event((op_type, inputs[0].dtype, inputs[0].shape.rank))

    @contextlib.contextmanager
    def following(
        self,
        call_layer: Callable[..., Any] | None = None,
        on_result: Callable[[Any, list], None] = lambda result, arguments: None,
    ) -> Iterator[None]:
        """Returns a context that numbers operations in layers, `tf.cond` and `tf.function`.

        Args:
            call_layer: Replaces `Layer.__call__`. By default, built-in layers suspend counting.
            on_result: Called with the result of each per-example function of TensorFlow, and with
                its `builtin_layers.batch_axes`. These functions suspend counting too.
        """
        with contextlib.ExitStack() as stack:
            for owner, name, replacement in (
                (keras.Layer, "__call__", call_layer or self._call_layer),
                (graph_adapter.CONDITIONS, "cond", self._call_condition),
                (graph_adapter.FUNCTION, "__call__", self._call_function),
            ):
                stack.enter_context(replaced_here(owner, name, replacement))
            for (module, name), of_examples in builtin_layers.PER_EXAMPLE_FUNCTIONS.items():
                call = functools.partial(self._call_per_example, of_examples, on_result)
                stack.enter_context(replaced_here(module, name, call))
            yield

    def _call_per_example(
        self,
        of_examples: tuple[str, ...],
        on_result: Callable[[Any, list], None],
        original: Callable,
        /,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        if not self.is_counting:
            return original(*args, **kwargs)
        with self.suspended():
            result = original(*args, **kwargs)
        on_result(result, builtin_layers.batch_axes(original, of_examples, args, kwargs))
        return result

    def _call_layer(self, original: Callable, layer: Any, /, *args: Any, **kwargs: Any) -> Any:
        if not self.is_counting:
            return original(layer, *with_rows_of_state(layer, args), **kwargs)
        if not builtin_layers.is_builtin(layer):
            return original(layer, *args, **kwargs)
        with self.suspended():
            return with_rows_of((args, kwargs), self._call_layer(original, layer, *args, **kwargs))

    def _call_function(self, original: Callable, /, *args: Any, **kwargs: Any) -> Any:
        """Inlines a `tf.function`, whose cached trace would keep another step's corrections."""
        if not self.is_counting:
            return original(*args, **kwargs)
        return graph_adapter.call_in_place(original, *args, **kwargs)

    def _call_condition(
        self,
        original: Callable,
        pred: Any,
        true_fn: Callable | None = None,
        false_fn: Callable | None = None,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        """Counts each branch separately, since eager execution takes only one of them."""
        position = self.of_event(_CONDITION)
        if position is not None and true_fn is not None and false_fn is not None:
            true_fn = self._as_branch(true_fn, (position.number, True))
            false_fn = self._as_branch(false_fn, (position.number, False))
        return original(pred, true_fn, false_fn, *args, **kwargs)

    def _as_branch(self, function: Callable, branch: tuple[int, bool]) -> Callable:
        @graph_adapter.own_code
        def call() -> Any:
            inner: dict[str, Any] = {
                "_branches": (*self._branches, branch),
                "_graph": _current_graph(),
                "counts": collections.Counter(),
            }
            with overriding.changed(self, inner):
                return tf.nest.map_structure(_marked_as_result, function())

        return call


def with_rows_of_state(layer: keras.Layer, args: tuple) -> tuple:
    """Gives a stateful RNN with a single row its static size, without which it cannot be traced."""
    if not (isinstance(layer, keras.layers.RNN) and layer.states and args):
        return args
    rows, state = args[0], tf.nest.flatten(layer.states)[0]
    if state.shape[0] != 1 or not (tf.is_symbolic_tensor(rows) and rows.shape.rank):
        return args
    return (attached_like(rows, tf.ensure_shape(rows, [1, *rows.shape[1:]])), *args[1:])


def with_rows_of(inputs: Any, outputs: Any) -> Any:
    """Returns a built-in layer's outputs with an unknown batch size, if its inputs have one.

    A stateful RNN returns its static size. Keras would divide the loss by that constant, and the
    analysis would take the mean for a sum.
    """
    given = [t for t in tf.nest.flatten(inputs) if tf.is_symbolic_tensor(t) and t.shape.rank]
    if not given or any(tensor.shape[0] is not None for tensor in given):
        return outputs

    def hidden(value: Any) -> Any:
        if not (tf.is_symbolic_tensor(value) and value.shape.rank and value.shape[0]):
            return value
        copy = tf.compat.v1.placeholder_with_default(value, [None, *value.shape[1:]])
        # A cross-entropy uses the attached logits instead of the output itself.
        for name, attached in layer_adapter.attachments(value).items():
            layer_adapter.attach(copy, name, hidden(attached))
        return copy

    return tf.nest.map_structure(hidden, outputs)


def attached_like(original: tf.Tensor, copy: tf.Tensor) -> tf.Tensor:
    """Returns `copy` with the mask and the logits of `original`."""
    for name, attached in layer_adapter.attachments(original).items():
        layer_adapter.attach(copy, name, attached)
    return copy


def _current_graph() -> tf.Graph | None:
    return None if tf.executing_eagerly() else tf.compat.v1.get_default_graph()


def _marked_as_result(value: Any) -> Any:
    """Adds an operation to a `tf.cond` branch's result, at which it can later be rescaled."""
    if not isinstance(value, tf.Tensor) or not value.dtype.is_floating:
        return value
    return attached_like(value, tf.raw_ops.EnsureShape(input=value, shape=value.shape))
