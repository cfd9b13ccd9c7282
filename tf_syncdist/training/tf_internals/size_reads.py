"""Detects whether a script's code can notice that a trace has an unknown batch size.

Keras and TensorFlow compute the same with and without static sizes. A script may not: it can use
`x.shape[0] or 32`, for example, or skip a layer if `x.shape[0] is None`. `keras.ops.shape`
returns a tensor in place of an integer, which a script notices only if it tests the type.
"""

import contextlib
import functools
import inspect
import sys
from collections.abc import Callable, Iterator
from typing import Any

import tensorflow as tf

from tf_syncdist.training.tf_internals import adapter, op_hooks
from tf_syncdist.training.tf_internals.replacing import replaced_here
from tf_syncdist.training.tf_internals.type_tests import TypeTestWatch

_LIBRARIES = ("keras.", "keras_hub.", "tensorflow.", "tf_syncdist.")
# The libraries call these packages while they trace.
_DEPENDENCIES = sys.stdlib_module_names | {
    "absl",
    "google",
    "ml_dtypes",
    "numpy",
    "optree",
    "typing_extensions",
    "wrapt",
}
# These modules read a shape on behalf of their caller.
_FORWARDERS = (
    __name__,
    replaced_here.__module__,
    tf.TensorShape.__module__,
    tf.get_static_value.__module__,
    adapter.AUTOGRAPH_PACKAGE,
    adapter.LEGACY_BACKEND,
)
# The methods of `tf.TensorShape` whose result can depend on any of its sizes.
_READ_ALL_SIZES = ("__eq__", "__iter__", "as_list", "is_fully_defined", "num_elements")
_sizes_of = tf.TensorShape.as_list


@contextlib.contextmanager
def watched(on_read: Callable[[], None]) -> Iterator[None]:
    """Returns a context that calls `on_read` whenever the script may depend on an unknown size."""
    hooks: list[tuple[Any, str, Callable]] = [
        *((tf.TensorShape, name, _read_all) for name in _READ_ALL_SIZES),
        (tf.TensorShape, "__getitem__", _read_one),
        (tf.compat.v1.Dimension, "__init__", _create_dimension),
        (adapter.FUNCTION, "__call__", _call_function),
    ]
    with contextlib.ExitStack() as stack:
        for owner, name, hook in hooks:
            stack.enter_context(replaced_here(owner, name, functools.partial(hook, on_read)))
        watch = TypeTestWatch(_is_script, on_read)
        stack.callback(watch.stop)
        list_sizes = functools.partial(_list_sizes, watch)
        stack.enter_context(replaced_here(tf.TensorShape, "as_list", list_sizes))
        stack.enter_context(op_hooks.in_graphs(functools.partial(_create_operation, on_read)))
        yield


def _read_all(on_read: Callable, original: Callable, shape: tf.TensorShape, *args: Any) -> Any:
    if shape.rank and None in _sizes_of(shape) and _is_called_by_script():
        on_read()
    return original(shape, *args)


def _list_sizes(watch: TypeTestWatch, original: Callable, shape: tf.TensorShape) -> list:
    sizes = original(shape)
    if None in sizes and _is_called_by_script(through="shape"):
        watch.start()
    return sizes


def _read_one(on_read: Callable, original: Callable, shape: tf.TensorShape, index: Any) -> Any:
    size = original(shape, index)
    if size is None and _is_called_by_script():
        on_read()
    return size


def _create_dimension(on_read: Callable, original: Callable, dimension: Any, value: Any) -> None:
    if value is None and _is_called_by_script():
        on_read()
    original(dimension, value)


def _call_function(
    on_read: Callable, original: Callable, function: Any, /, *args: Any, **kwargs: Any
) -> Any:
    # A `tf.function` may reuse an earlier trace, whose reads were not watched.
    module = getattr(function.python_function, "__module__", None) or ""
    if not module.startswith(_LIBRARIES):
        on_read()
    return original(function, *args, **kwargs)


def _create_operation(
    on_read: Callable, op_type: str, inputs: list[tf.Tensor], create: Callable
) -> tf.Operation:
    operation = create(inputs)
    # Without an axis, the rank of the result is unknown too, and Keras does depend on ranks.
    if op_type == "Squeeze" and operation.outputs[0].shape.rank is None:
        on_read()
    return operation


def _is_script(module: str) -> bool:
    package = module.partition(".")[0]
    return f"{package}." not in _LIBRARIES and package not in _DEPENDENCIES


def _is_called_by_script(through: str = "") -> bool:
    """Returns whether the script is the caller, directly or `through` a function of Keras."""
    frame = inspect.currentframe()
    while frame is not None:
        module = frame.f_globals.get("__name__", "")
        is_named = frame.f_code.co_name == through and module.startswith("keras.")
        if not (is_named or module.startswith(_FORWARDERS)):
            return not module.startswith(_LIBRARIES)
        frame = frame.f_back
    return True
