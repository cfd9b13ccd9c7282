"""Marks the optimizer's update while a step is traced for XLA, which must not compile it."""

import contextlib
import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.tf_internals import optimizer_adapter, overriding
from tf_syncdist.tf_internals.graph_analysis import graph_effects
from tf_syncdist.tf_internals.variables import optimizers_of


class NotDivisibleError(Exception):
    """A training step cannot be split into a compiled gradient computation and one final update."""


@dataclasses.dataclass
class MarkedUpdate:
    """A call of `optimizer.apply` that was recorded instead of traced.

    Attributes:
        optimizer: The optimizer.
        gradients: The call's gradients.
        variables: Its variables, if it was passed any.
        graph: The graph in which it was made.
        position: The number of operations in that graph at the time.
    """

    optimizer: Any
    gradients: list
    variables: list | None
    graph: tf.Graph
    position: int

    def outputs(self) -> list:
        """Returns the gradients in a form that a compiled function can return."""
        return [(g.values, g.indices) if _is_table(g) else g for g in self.gradients]

    def tensors_by_variable(self) -> list[tuple[tf.Variable, list[tf.Tensor]]]:
        """Pairs each variable that has a gradient with the tensors that hold the gradient."""
        variables = self.variables or optimizer_adapter.trained_by(self.optimizer)
        pairs = []
        for variable, output in zip(variables, self.outputs(), strict=False):
            leaves = tf.nest.flatten(output, expand_composites=True)
            if tensors := list(filter(tf.is_symbolic_tensor, leaves)):
                pairs.append((_of_tensorflow(variable), tensors))
        return pairs

    def emit(self, outputs: Sequence) -> None:
        """Emits the update, given the values of `outputs` outside of the compiled function."""
        # A sparse gradient would have lost its static dense shape.
        gradients = [
            tf.IndexedSlices(*output, tf.constant(traced.shape.as_list(), tf.int64))
            if _is_table(traced)
            else output
            for output, traced in zip(outputs, self.gradients, strict=True)
        ]
        self.optimizer.apply(gradients, self.variables)


def without_update(model: keras.Model, step: Callable, data: Any) -> tuple[Any, MarkedUpdate]:
    """Emits a training step except for its update; returns its logs and that update.

    Raises:
        NotDivisibleError: Unless there is exactly one update, and it can follow all else.
    """
    updates: list[MarkedUpdate] = []

    def mark(optimizer: Any, grads: Sequence, trainable_variables: Sequence | None = None) -> None:
        graph = tf.compat.v1.get_default_graph()
        variables = None if trainable_variables is None else list(trainable_variables)
        position = len(graph.get_operations())
        updates.append(MarkedUpdate(optimizer, list(grads), variables, graph, position))

    with contextlib.ExitStack() as stack:
        for optimizer in optimizers_of(model).values():
            marking = {"apply": functools.partial(mark, optimizer)}
            stack.enter_context(overriding.changed(optimizer, marking))
        logs = step(data)
    if len(updates) != 1:
        raise NotDivisibleError(
            f"the model's train_step makes {len(updates)} optimizer updates instead of one"
        )
    (update,) = updates
    if update.graph is not tf.compat.v1.get_default_graph():
        raise NotDivisibleError("the model's train_step applies gradients in a condition or a loop")
    trained = optimizer_adapter.trained_by(update.optimizer)
    changed = [_of_tensorflow(variable) for variable in (*trained, *update.optimizer.variables)]
    if used := graph_effects.first_used(update.graph, update.position, changed):
        raise NotDivisibleError(f"the model's train_step uses {used!r} after the update")
    return logs, update


def _of_tensorflow(variable: Any) -> tf.Variable:
    return variable.value if isinstance(variable, keras.Variable) else variable


def _is_table(gradient: Any) -> bool:
    return isinstance(gradient, tf.IndexedSlices) and gradient.shape.is_fully_defined()
