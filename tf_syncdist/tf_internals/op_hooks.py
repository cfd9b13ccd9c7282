"""Intercepts the creation of operations on one thread, in graphs and in eager execution.

TensorFlow's own op callbacks cannot change inputs, and run after the operation.
"""

import contextlib
import itertools
from collections.abc import Callable, Collection, Iterator
from typing import Any, NamedTuple

import tensorflow as tf

from tf_syncdist.tf_internals import graph_adapter
from tf_syncdist.tf_internals.replacing import replaced_here

# Is called with the type of an operation and its inputs, and returns the inputs to use.
InputHook = Callable[[str, list[tf.Tensor]], list[tf.Tensor]]
# Is also given the function that creates the operation from inputs, and returns its result.
GraphHook = Callable[[str, list[tf.Tensor], Callable], tf.Operation]


def in_graphs(hook: GraphHook) -> contextlib.AbstractContextManager:
    """Returns a context in which `hook` intercepts the creation of each op in a `tf.function`."""

    def create(
        original: Callable, graph: tf.Graph, op_type: str, inputs: Any, *args: Any, **kwargs: Any
    ) -> tf.Operation:
        return hook(
            op_type, list(inputs), lambda new: original(graph, op_type, new, *args, **kwargs)
        )

    return replaced_here(graph_adapter.FuncGraph, graph_adapter.CREATE_OP, create)


def in_eager_execution(
    op_types: Collection[str], before: InputHook
) -> contextlib.AbstractContextManager:
    """Returns a context that calls a hook before each eager operation of some types."""
    return around_eager_operations(
        op_types.__contains__, lambda op: op.execute(before(op.type, list(op.inputs)), op.attrs)
    )


class EagerOperation(NamedTuple):
    """An operation, or a call of a function, that is about to be executed.

    Attributes:
        type: The type of the operation, or the name of the function.
        inputs: Its input tensors.
        attrs: Its attributes, by name.
        num_outputs: The number of its results.
        execute: Executes it with inputs and attributes, and returns the list of results.
    """

    type: str
    inputs: list[tf.Tensor]
    attrs: dict[str, Any]
    num_outputs: int
    execute: Callable[[list[tf.Tensor], dict[str, Any]], list[tf.Tensor]]


@contextlib.contextmanager
def around_eager_operations(
    is_selected: Callable[[str], bool], hook: Callable[[EagerOperation], list[tf.Tensor]]
) -> Iterator[None]:
    """Returns a context in which `hook` supplies the results of some types of eager operations."""

    def fast_path(original: Callable, context: Any, op_type: str, *args: Any) -> Any:
        if is_selected(op_type):
            # The slow path converts all inputs to tensors, and then calls `execute`.
            raise graph_adapter.FallbackException
        return original(context, op_type, *args)

    def execute(
        original: Callable,
        op_type: Any,
        num_outputs: int,
        inputs: list,
        attrs: tuple | None,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        name = op_type.decode() if isinstance(op_type, bytes) else op_type
        if not is_selected(name):
            return original(op_type, num_outputs, inputs, attrs, *args, **kwargs)

        def run(new_inputs: list[tf.Tensor], new_attrs: dict[str, Any]) -> list[tf.Tensor]:
            if new_inputs is not inputs:
                # The caller records this list on the gradient tape.
                inputs[:] = new_inputs
            flat = tuple(itertools.chain.from_iterable(new_attrs.items())) or None
            return original(op_type, num_outputs, inputs, flat, *args, **kwargs)

        by_name = dict(zip(attrs[::2], attrs[1::2], strict=True)) if attrs else {}
        return hook(EagerOperation(name, inputs, by_name, num_outputs, run))

    with (
        replaced_here(graph_adapter.EAGER_BINDINGS, graph_adapter.FAST_PATH, fast_path),
        replaced_here(graph_adapter.EAGER_EXECUTION, "execute", execute),
    ):
        yield
