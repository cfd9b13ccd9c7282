"""Intercepts the creation of operations on one thread, in graphs and in eager execution.

TensorFlow's own op callbacks cannot change inputs, and run after the operation.
"""

import contextlib
from collections.abc import Callable, Collection, Iterator
from typing import Any

import tensorflow as tf

from tf_syncdist.training.tf_internals import adapter
from tf_syncdist.training.tf_internals.replacing import replaced_here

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

    return replaced_here(adapter.FuncGraph, adapter.CREATE_OP, create)


@contextlib.contextmanager
def in_eager_execution(op_types: Collection[str], before: InputHook) -> Iterator[None]:
    """Returns a context that calls a hook before each eager operation of some types."""

    def fast_path(original: Callable, context: Any, op_type: str, *args: Any) -> Any:
        if op_type in op_types:
            # The slow path converts all inputs to tensors, and then calls `execute`.
            raise adapter.FallbackException
        return original(context, op_type, *args)

    def execute(
        original: Callable, op_type: Any, num_outputs: int, inputs: list, *args: Any, **kwargs: Any
    ) -> Any:
        name = op_type.decode() if isinstance(op_type, bytes) else op_type
        if name in op_types:
            # The caller records this list on the gradient tape.
            inputs[:] = before(name, list(inputs))
        return original(op_type, num_outputs, inputs, *args, **kwargs)

    with (
        replaced_here(adapter.EAGER_BINDINGS, adapter.FAST_PATH, fast_path),
        replaced_here(adapter.EAGER_EXECUTION, "execute", execute),
    ):
        yield
