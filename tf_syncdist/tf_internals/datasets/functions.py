"""The traced function of a tf.data node: what it does besides computing, and edited copies of it.

A function is never traced again. Python variables may have changed since the program created the
dataset, and an inner `tf.function` would keep the seeds of its first trace.
"""

import functools
import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.tf_internals import (
    graph_adapter,
    graph_parts,
    input_adapter,
    op_types,
    subgraphs,
    variable_adapter,
)
from tf_syncdist.tf_internals.variables import is_random_state

# Datasets that take their seeds as inputs; other random operations have them as attributes.
RANDOM_DATASETS = ("ShuffleDatasetV3", "RandomDataset", "RandomDatasetV2")
INTERLEAVE_OPS = ("InterleaveDataset", "ParallelInterleaveDatasetV4")

_copy_numbers = itertools.count()

# Changes one node of a function's definition in place; may add nodes to that definition.
Edit = Callable[[Any, Any], None]


def seeds_of(operation: tf.Operation) -> tuple[int, int] | None:
    """Returns the seeds of a random operation, zeros if it has none; `None` for other operations.

    Seeds that the function computes, for example from the element, make an operation deterministic.
    """
    if operation.type in RANDOM_DATASETS:
        names = [argument.name for argument in operation.op_def.input_arg]
        first, second = (operation.inputs[names.index(name)] for name in ("seed", "seed2"))
        values = tf.get_static_value(first), tf.get_static_value(second)
        return (0, 0) if values == (0, 0) else None
    if any(attribute.name == "seed2" for attribute in operation.op_def.attr):
        return operation.get_attr("seed"), operation.get_attr("seed2")
    return None


class DatasetFunction:
    """The function of a node such as `map`, `filter` or `interleave`.

    Args:
        traced: The concrete function. It takes and returns the flat tensors of elements.
        input_spec: The structure of its argument.
        output_spec: The structure of its result.

    Attributes:
        name: The name under which TensorFlow knows the function.
        captures: The tensors and resources that it uses besides its argument.
    """

    def __init__(self, traced: Any, input_spec: Any, output_spec: Any) -> None:
        self._traced = traced
        self.input_spec, self.output_spec = input_spec, output_spec
        self.name = tf.compat.as_str(traced.name)
        self.captures: list[tf.Tensor] = list(traced.captured_inputs)
        self._definitions: list[Any] | None = None
        # TensorFlow frees a variable or a function together with its Python object.
        self._kept: list[Any] = []

    @classmethod
    def of(cls, wrapper: Any) -> DatasetFunction:
        """Returns the function in one of tf.data's `StructuredFunctionWrapper`s."""
        return cls(wrapper.function, wrapper._input_structure, wrapper.output_structure)

    @property
    def graph(self) -> tf.Graph:
        """The graph as it was traced; edits do not appear in it."""
        return self._traced.graph

    @property
    def arguments(self) -> list[tf.Tensor]:
        """The placeholders in `graph` that stand for the element."""
        return self.graph.inputs[: len(self.graph.inputs) - len(self.captures)]

    @functools.cached_property
    def operations(self) -> list[tf.Operation]:
        """All operations, including those in inner functions."""
        return list(subgraphs.operations_in(self.graph))

    @property
    def variables(self) -> list[tf.Variable]:
        """The variables that the function uses."""
        return list(self._traced.variables)

    @property
    def generator_states(self) -> list[tf.Variable]:
        """The states of the `tf.random.Generator`s and Keras `SeedGenerator`s that it uses."""
        return [variable for variable in self.variables if is_random_state(variable)]

    @property
    def captures_generator(self) -> list[bool]:
        """For each captured tensor, whether it is the state of a random generator."""
        handles = {
            id(c.handle) for v in self.generator_states for c in variable_adapter.components(v)
        }
        return [id(tensor) in handles for tensor in self._traced.captured_inputs]

    @functools.cached_property
    def has_seeded_ops(self) -> bool:
        """Whether it has random operations with a global seed or a seed of their own."""
        return any(any(seeds_of(operation) or ()) for operation in self.operations)

    @functools.cached_property
    def has_unseeded_ops(self) -> bool:
        """Whether it has random operations that the operating system seeds."""
        return any(seeds_of(operation) == (0, 0) for operation in self.operations)

    @property
    def is_seeded(self) -> bool:
        """Whether the function uses seeded random ops or a random generator's state.

        It then draws a reproducible sequence of numbers, which another function may share.
        """
        return self.has_seeded_ops or bool(self.generator_states)

    @property
    def is_random(self) -> bool:
        """Whether it draws random numbers in TensorFlow."""
        return self.is_seeded or self.has_unseeded_ops

    @functools.cached_property
    def python_calls(self) -> list[tf.Operation]:
        """Its calls of Python code, except those that the program declared `stateful=False`."""
        return [op for op in self.operations if op.type in op_types.STATEFUL_PYTHON_CALLS]

    @property
    def interleaves(self) -> bool:
        """Whether it creates a dataset with `interleave`."""
        return any(op.type in INTERLEAVE_OPS for op in self.operations)

    @property
    def runs_generator(self) -> bool:
        """Whether it creates a dataset from a Python generator."""
        return any(op.type == "GeneratorDataset" for op in self.operations)

    @property
    def reads_iterator(self) -> bool:
        """Whether it takes elements from an iterator or a queue."""
        return any("GetNext" in op.type or "Dequeue" in op.type for op in self.operations)

    def edited(self, edit: Edit, states: Sequence[tf.Variable] = ()) -> DatasetFunction:
        """Returns a copy of the function with `edit` applied to each of its graph nodes.

        Args:
            edit: Called with each definition and each of its nodes, in a reproducible order.
            states: Replacements for `generator_states`, if any.
        """
        made = DatasetFunction(self._traced, self.input_spec, self.output_spec)
        handles = {
            id(component.handle): new.handle
            for old, new in zip(self.generator_states, states, strict=False)
            for component in variable_adapter.components(old)
        }
        made.captures = [handles.get(id(tensor), tensor) for tensor in self.captures]
        suffix = f"_copy_{next(_copy_numbers)}"
        made.name = self.name + suffix
        made._definitions = []
        for original in self._all_definitions():
            definition = type(original)()
            definition.CopyFrom(original)
            definition.signature.name += suffix
            for node in sorted(definition.node_def, key=lambda node: node.name):
                for called in graph_parts.functions_in(node):
                    called.name += suffix
                edit(definition, node)
            made._definitions.append(definition)
        made._kept = [
            *states,
            *(graph_adapter.register_function(d, None) for d in made._definitions),
        ]
        return made

    def __call__(self, element: Any) -> Any:
        """Applies the function to an element, eagerly or in the graph that is being traced."""
        tensors = input_adapter.to_flat_tensors(self.input_spec, element)
        if self._definitions is None:
            return input_adapter.from_flat_tensors(self.output_spec, self._traced(*tensors))
        if not tf.executing_eagerly():
            # The caller's graph has to contain the functions, or it cannot be inspected or copied.
            library = tf.compat.v1.GraphDef(library={"function": self._definitions})
            tf.graph_util.import_graph_def(library, name="")
        results = tf.raw_ops.StatefulPartitionedCall(
            args=[*tensors, *self.captures],
            Tout=[tensor.dtype for tensor in self.graph.outputs],
            f=self.name,
        )
        return input_adapter.from_flat_tensors(self.output_spec, results)

    def _all_definitions(self) -> list[Any]:
        """Returns the definitions of the function and its inner functions, in the order of use."""
        if self._definitions is not None:
            return self._definitions
        library = {each.signature.name: each for each in self.graph.as_graph_def().library.function}
        found = {self.name: self._traced.function_def}
        pending = [self._traced.function_def]
        while pending:
            for node in sorted(pending.pop().node_def, key=lambda node: node.name):
                for called in graph_parts.functions_in(node):
                    if called.name not in found:
                        found[called.name] = library[called.name]
                        pending.append(library[called.name])
        return list(found.values())


def shift_seeds(shift: int) -> Edit:
    """Returns an edit that gives all seeded operations other seeds; equal seeds stay equal."""

    def edit(_: Any, node: Any) -> None:
        if "seed2" in node.attr and (node.attr["seed"].i or node.attr["seed2"].i):
            node.attr["seed"].i += shift

    return edit


def seed_unseeded(seed: int, first_number: int) -> Edit:
    """Returns an edit that gives each unseeded operation a seed pair that no other one has."""
    numbers = itertools.count(first_number)

    def edit(definition: Any, node: Any) -> None:
        if node.op in RANDOM_DATASETS:
            place = 2 if node.op.startswith("Shuffle") else 0
            if all(_constant(definition, node.input[place + i]) == 0 for i in range(2)):
                # A constant seed would give every call of the function the same order.
                draw = _add_node(definition, "RandomUniformInt", T=tf.int64, Tout=tf.int64)
                shape_and_bounds: list[Any] = [[], 1, 2**62]
                draw.input.extend(_add_constant(definition, value) for value in shape_and_bounds)
                draw.attr["seed"].i, draw.attr["seed2"].i = seed, next(numbers)
                node.input[place] = f"{draw.name}:output:0"
        elif _takes_seeds(node) and not (node.attr["seed"].i or node.attr["seed2"].i):
            node.attr["seed"].i, node.attr["seed2"].i = seed, next(numbers)

    return edit


def fix_inner_order(cycle_lengths: Mapping[int, int], is_sequential: bool) -> Edit:
    """Returns an edit that makes the datasets in a function yield their elements in a fixed order.

    Args:
        cycle_lengths: Replacements for the `cycle_length`s of `interleave` that depend on the
            machine, such as the default.
        is_sequential: Whether inner `map`s must also make their calls one at a time.
    """

    def edit(definition: Any, node: Any) -> None:
        if "Parallel" in node.op and "deterministic" in node.attr:
            node.attr["deterministic"].s = b"true"
        if "Targuments" not in node.attr:
            return
        # The input dataset and the captured tensors come first.
        place = 1 + len(node.attr["Targuments"].list.type)
        own = _constant(definition, node.input[place]) if node.op in INTERLEAVE_OPS else None
        if own is not None and int(own) in cycle_lengths:
            node.input[place] = _add_constant(definition, cycle_lengths[int(own)])
        if node.op == "ParallelMapDatasetV2" and is_sequential:
            node.input[place] = _add_constant(definition, 1)

    return edit


def _takes_seeds(node: Any) -> bool:
    # Attributes that have their default value may be left out of a definition.
    definition = graph_adapter.op_definition(node.op)
    return definition is not None and any(each.name == "seed2" for each in definition.attr)


def _constant(definition: Any, tensor: str) -> Any:
    """Returns the value of a tensor in a definition if it is a constant, else `None`."""
    name = tensor.partition(":")[0]
    node = next((node for node in definition.node_def if node.name == name), None)
    return tf.make_ndarray(node.attr["value"].tensor) if node and node.op == "Const" else None


def _add_node(definition: Any, op: str, **dtypes: tf.DType) -> Any:
    node = definition.node_def.add(name=f"tf_syncdist_{len(definition.node_def)}", op=op)
    for key, dtype in dtypes.items():
        node.attr[key].type = dtype.as_datatype_enum
    return node


def _add_constant(definition: Any, value: Any) -> str:
    node = _add_node(definition, "Const", dtype=tf.int64)
    node.attr["value"].tensor.CopyFrom(tf.make_tensor_proto(value, tf.int64))
    return f"{node.name}:output:0"
