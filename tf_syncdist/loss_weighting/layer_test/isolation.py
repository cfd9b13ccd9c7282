"""Executes a program's code eagerly without changing any state in TensorFlow.

Every stateful operation is intercepted. Reads are executed, writes are skipped, and anything else
that could change state ends the execution. Variables therefore need no copy, and Keras' seed
generators return the same seeds in every execution.
"""

import contextlib
import functools
from collections.abc import Callable, Iterator
from typing import Any

import tensorflow as tf

from tf_syncdist.tf_internals import graph_adapter, op_hooks, op_types
from tf_syncdist.tf_internals.early_adapter import OPERATION_SEEDS
from tf_syncdist.tf_internals.op_hooks import EagerOperation
from tf_syncdist.tf_internals.replacing import replaced_here

# Stateful operations that change nothing that outlives them.
_HARMLESS = {
    *op_types.READS,
    *op_types.STATEFUL_CONTAINERS,
    *"""Assert CheckNumerics CheckNumericsV2 CudnnRNN CudnnRNNV2 CudnnRNNV3 DestroyResourceOp Empty
    ReadFile Timestamp""".split(),
}
# A kernel keeps its position in the random sequence, so it must not be one that the program uses.
_OWN_SEEDS = (0x5EED, 0x7E57)


class UnsafeOperation(Exception):
    """The code needs the result of an operation that would change state, as an iterator's does."""


class Isolation:
    """Executes code several times, with the same random numbers and without side effects.

    Args:
        on_unknown: Called when a result is made up or cannot be repeated. That applies to Python
            functions, which are not called, and to random numbers in a compiled function.
    """

    def __init__(self, on_unknown: Callable[[], None]) -> None:
        self._on_unknown = on_unknown
        self._draws: list[list[tf.Tensor]] = []
        self._position = 0

    @contextlib.contextmanager
    def executing(self, change_draw: Callable[[tf.Tensor], tf.Tensor]) -> Iterator[None]:
        """Returns the context of one execution, which passes random tensors to `change_draw`."""
        self._position = 0
        execute = functools.partial(self._execute, change_draw)
        with (
            op_hooks.around_eager_operations(_needs_attention, execute),
            replaced_here(OPERATION_SEEDS, "get_seed", lambda *_: _OWN_SEEDS),
            replaced_here(graph_adapter.FUNCTION, "__call__", _call_function),
            replaced_here(
                graph_adapter.SCRIPT_OPS, graph_adapter.CALL_NUMPY_FUNCTION, self._call_numpy
            ),
        ):
            yield

    def _execute(
        self, change_draw: Callable[[tf.Tensor], tf.Tensor], op: EagerOperation
    ) -> list[tf.Tensor]:
        if graph_adapter.op_definition(op.type) is None:
            return self._call_compiled(op)
        if op.type.startswith("Stateless"):
            return [change_draw(drawn) for drawn in op.execute(op.inputs, op.attrs)]
        if _is_draw(op.type):
            if self._position == len(self._draws):
                self._draws.append(op.execute(op.inputs, op.attrs))
            self._position += 1
            return [change_draw(drawn) for drawn in self._draws[self._position - 1]]
        if op.type == "RngReadAndSkip":
            return [tf.raw_ops.ReadVariableOp(resource=op.inputs[0], dtype=tf.int64)]
        if not op.num_outputs:
            return []
        if op.type in op_types.PYTHON_CALLS:
            return self._made_up(op.attrs["Tout"])
        raise UnsafeOperation(op.type)

    def _call_numpy(
        self,
        original: Callable,
        /,
        func: Callable,
        inp: Any,
        Tout: Any,
        stateful: bool = True,
        name: str | None = None,
    ) -> Any:
        if stateful and tf.executing_eagerly():
            return self._made_up(Tout)
        return original(func, inp, Tout, stateful, name)

    def _made_up(self, dtypes: Any) -> Any:
        """Stands for the results of a Python function, which may have side effects."""
        self._on_unknown()
        return tf.nest.map_structure(lambda dtype: tf.zeros((), dtype), dtypes)

    def _call_compiled(self, call: EagerOperation) -> list[tf.Tensor]:
        """Calls a function that exists only as a graph, as that of a SavedModel does."""
        stateful = set(filter(_is_stateful, graph_adapter.operation_types_in(call.type)))
        if not all(map(_is_draw, stateful)):
            raise UnsafeOperation(", ".join(sorted(stateful)))
        if stateful:
            self._on_unknown()
        return call.execute(call.inputs, call.attrs)


def _call_function(original: Callable, function: Any, /, *args: Any, **kwargs: Any) -> Any:
    """Inlines the program's `tf.function`s, because the real step would reuse a trace made here."""
    module = getattr(function.python_function, "__module__", None) or ""
    if module.startswith("tensorflow."):
        # These need a graph, as `tf.vectorized_map` does.
        return original(function, *args, **kwargs)
    return graph_adapter.call_in_place(original, function, *args, **kwargs)


def _is_stateful(op_type: str) -> bool:
    definition = graph_adapter.op_definition(op_type)
    return definition is not None and definition.is_stateful and op_type not in _HARMLESS


def _is_draw(op_type: str) -> bool:
    definition = graph_adapter.op_definition(op_type)
    return "seed2" in (attribute.name for attribute in definition.attr) and "Dataset" not in op_type


@functools.lru_cache(maxsize=4096)
def _needs_attention(op_type: str) -> bool:
    is_keyed_draw = op_type.startswith("Stateless") and op_type.endswith(("NormalV2", "UniformV2"))
    return is_keyed_draw or _is_stateful(op_type) or graph_adapter.op_definition(op_type) is None
