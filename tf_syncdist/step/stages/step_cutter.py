"""Indexes the graph of a traced step, and emits subsets of its operations as stages."""

from collections.abc import Callable, Collection, Hashable, Iterable, Mapping, Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.step.stages import shape_values, stage_signature
from tf_syncdist.tf_internals import graph_parts

# Tensors that earlier stages have computed, keyed by their names in the traced graph.
Known = dict[str, tf.Tensor]


class StepCutter:
    """Copies stages out of a concrete function, which itself is never executed.

    Attributes:
        graph: The function's graph.
        nodes: Its `NodeDef`s, sorted topologically. The caller may rewire them.
        functions: The definitions of the functions that they call, by name.
        arguments: The names of its flat arguments.
        returned: Its flat outputs.
    """

    def __init__(self, traced: Any) -> None:
        self.graph, self._structure = traced.graph, traced.structured_outputs
        definition = self.graph.as_graph_def()
        self.nodes = graph_parts.in_order(definition.node)
        self._library = definition.library
        self.functions = {f.signature.name: f for f in self._library.function}
        self._captured = {inner.name: outer for outer, inner in self.graph.captures}
        self._compiled: dict[Hashable, Callable] = {}
        self.arguments = [t.name for t in self.graph.inputs if t.name not in self._captured]
        # Skip the identity operation that TensorFlow adds to each output.
        self.returned = [tensor.op.inputs[0] for tensor in self.graph.outputs]

    def emit(self, nodes: Sequence[Any], known: Known, fetches: Sequence[str]) -> Known:
        """Copies nodes into the current graph, and returns the tensors that `fetches` names."""
        values = graph_parts.emit(self.graph, nodes, self._library, known, fetches)
        return dict(zip(fetches, values, strict=True))

    def as_function(
        self,
        nodes: Sequence[Any],
        fetches: Sequence[str],
        compiles: bool,
        encoded: Collection[str] = (),
    ) -> Callable[[Mapping[str, tf.Tensor]], Known]:
        """Like `emit`, but returns a function of the known tensors that emits one call.

        Compiled stages that differ only in their inputs and variables call the same function.

        Args:
            nodes: The operations of the stage.
            fetches: The names of its outputs.
            compiles: Whether XLA compiles it.
            encoded: The tensors that pass between stages in the form of `shape_values.encode`.
        """
        inputs = stage_signature.inputs(nodes, fetches)
        original = self.graph.get_tensor_by_name

        def stage(values: list[tf.Tensor]) -> list[tf.Tensor]:
            known = dict(zip(inputs, values, strict=True))
            shapes = {n: shape_values.decode(known[n], original(n)) for n in known if n in encoded}
            outputs = self.emit(nodes, known | shapes, fetches)
            for name, tensor in outputs.items():
                tensor.set_shape(original(name).shape)
            return [
                shape_values.encode(outputs[n]) if n in encoded else outputs[n] for n in fetches
            ]

        function = tf.function(stage, autograph=False, jit_compile=compiles)
        if compiles:
            static_shapes = tuple(str(original(name).shape) for name in (*inputs, *fetches))
            key = (stage_signature.signature(nodes, fetches, encoded), static_shapes)
            function = self._compiled.setdefault(key, function)

        def call(known: Mapping[str, tf.Tensor]) -> Known:
            # Variables are arguments too, because equal stages use different ones.
            capture = tf.compat.v1.get_default_graph().capture
            values = [known[n] if n in known else capture(self._captured[n]) for n in inputs]
            return dict(zip(fetches, function(values), strict=True))

        return call

    def pack(self, returned: Iterable[tf.Tensor]) -> Any:
        """Returns the values of `self.returned` in the structure of the function's result."""
        values = iter(returned)
        leaves = tf.nest.flatten(self._structure, expand_composites=True)
        flat = [None if leaf is None else next(values) for leaf in leaves]
        return tf.nest.pack_sequence_as(self._structure, flat, expand_composites=True)
