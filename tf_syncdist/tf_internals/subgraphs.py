"""The functions that operations call: branches, loop bodies, tf.functions."""

from collections.abc import Callable, Container, Iterator
from typing import Any

import tensorflow as tf

from tf_syncdist.tf_internals import graph_adapter, op_types

# By the type of an operation, its attributes that name functions. Looking them up is slow.
_function_attributes: dict[str, list[str]] = {}


def called_by(operation: tf.Operation) -> list[tf.Graph]:
    """Returns the graphs of the functions in an operation's attributes, ordered by attribute."""
    if operation.type not in _function_attributes:
        names = (a.name for a in operation.op_def.attr if a.type in ("func", "list(func)"))
        _function_attributes[operation.type] = sorted(names)
    attributes = _function_attributes[operation.type]
    called = [f for name in attributes for f in tf.nest.flatten(operation.get_attr(name))]
    return [_graph_of(function.name, operation.graph) for function in called]


def _graph_of(name: str, caller: tf.Graph) -> tf.Graph:
    # A graph has no public way to look up a function by its name.
    function = caller._get_function(name)
    if function is None:
        # A graph that was made from a definition leaves its functions in the graph around it.
        return _graph_of(name, caller.outer_graph)
    if hasattr(function, "graph"):
        return function.graph
    # A function in the style of TensorFlow 1, as in `tf.nn.ctc_loss`, keeps only its definition.
    with caller.as_default():
        return graph_adapter.function_def_to_graph(function.definition)


def operations_in(graph: tf.Graph) -> Iterator[tf.Operation]:
    """Yields the operations of a graph and of every function that it calls, directly or not."""
    for operation in graph.get_operations():
        yield from operations_of(operation)


def operations_of(operation: tf.Operation) -> Iterator[tf.Operation]:
    """Yields an operation, and the operations of every function that it calls."""
    yield operation
    for graph in called_by(operation):
        yield from operations_in(graph)


def latest(types: Container[str]) -> Any:
    """Returns the current graph's newest operation of some types, or `None`.

    A control dependency on a call or a condition waits for everything that its function does, while
    one on its outputs waits only for these.
    """
    operations = tf.compat.v1.get_default_graph().get_operations()
    return next((op for op in reversed(operations) if op.type in types), None)


def cheap_cond(
    condition: tf.Tensor, if_true: Callable[[], Any], if_false: Callable[[], Any]
) -> Any:
    """Like `tf.cond`, but with less overhead in a function that tf.data calls for every example.

    TensorFlow normally replaces a condition by Switch and Merge operations, which makes a small
    function slower to call, and logs a warning if the branches return different optionals. Only
    a private attribute turns that off.
    """
    result = tf.cond(condition, if_true, if_false)
    emitted = None if tf.executing_eagerly() else latest(op_types.CONDITIONS)
    if emitted is not None:
        emitted._set_attr("_lower_using_switch_merge", tf.compat.v1.AttrValue(b=False))
    return result


def run_independently(operation: tf.Operation) -> None:
    """Exempts an operation from the automatic order among those that use the same variables.

    It then waits only for its inputs. TensorFlow offers that only as an experimental attribute.
    """
    operation.graph.experimental_acd_manager.run_independently(operation)


def python_function(operation: tf.Operation) -> Callable | None:
    """Returns the function that `tf.numpy_function` or `tf.py_function` calls."""
    return graph_adapter.python_function(operation.get_attr("token").decode())
