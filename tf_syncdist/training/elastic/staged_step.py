"""A step that was traced for one piece of a batch, and what is emitted for each of its stages."""

from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

import tensorflow as tf

from tf_syncdist.training.elastic.stages import (
    MOST_STAGES,
    Dependence,
    Kind,
    NoStagesError,
    Operation,
    Stage,
    stages_of,
)
from tf_syncdist.training.losses.probe import is_float_scalar
from tf_syncdist.training.tf_internals import adapter, graph_parts, update_rules, variables

# Their second input is all that they do to a variable.
_ASSIGNS = ("AssignVariableOp", "AssignAddVariableOp", "AssignSubVariableOp")

# By their names in the trace: the tensors that earlier stages have made.
Known = dict[str, tf.Tensor]


def refusal(received: str) -> ValueError:
    return ValueError(
        "Expected a training step that can be computed piece by piece for elastic=True. Received: "
        f"one that {received}. Change that, or leave `elastic` out."
    )


class Summand(NamedTuple):
    """What is added up over the pieces of a batch.

    Args:
        names: That of a piece's value; or those of some rows of a table, and of their numbers.
        total: The name by which the sum is used, and
        spec: what that is like.
        is_mean: Whether a piece's value counts by its examples.
    """

    names: tuple[str, ...]
    total: str
    spec: tf.TensorSpec
    is_mean: bool = False


def add_up(values: Sequence[Any], shapes: Sequence[tf.TensorShape]) -> tuple[list[Summand], list]:
    """Takes note of values in a trace that are to be added up; returns what stands for the sums."""
    summands, totals = [], []
    for value, shape in zip(values, shapes, strict=True):
        is_rows = isinstance(value, tf.IndexedSlices) and shape.is_fully_defined()
        given = (value.values, value.indices) if is_rows else (tf.convert_to_tensor(value),)
        totals.append(tf.compat.v1.placeholder(value.dtype, shape))
        spec = tf.TensorSpec(shape, value.dtype)
        summands.append(Summand(tuple(t.name for t in given), totals[-1].name, spec))
    return summands, totals


class PieceStage(NamedTuple):
    """A stage that is executed for each piece.

    Args:
        compute: Is given a piece and what is known. Returns the tensors of each summand, and the
            values of `results`.
        values: The same without effects and results.
        results: By their names, what those are like that are returned as the last piece has them.
    """

    compute: Callable[[Any, Known], tuple[list, list]]
    values: Callable[[Any, Known], tuple[list, list]]
    summands: list[Summand]
    results: dict[str, tf.TensorSpec]


class StagedStep:
    """The stages of a trace.

    Args:
        traced: A concrete function of a piece.
        sums: What `add_up` has returned in it.
        local: Variables that each worker holds for itself, and
        trained: those of optimizers.
        compiles: Whether XLA is to compile what is executed for each piece.

    Attributes:
        stages: Those that are executed once are functions that add to what is known.
        local: The variables that differ between workers while an epoch runs.

    Raises:
        ValueError: If the step cannot be cut into stages.
    """

    def __init__(
        self,
        traced: Any,
        sums: Sequence[list[Summand]],
        local: Sequence[tf.Variable],
        trained: Sequence[tf.Variable],
        compiles: bool,
    ) -> None:
        self._traced, self._graph, self._compiles = traced, traced.graph, compiles
        definition = self._graph.as_graph_def()
        self._library = definition.library
        self._functions = {f.signature.name: f for f in self._library.function}
        self._outputs = tf.nest.flatten(traced.structured_outputs, expand_composites=True)
        captured = {t.name for t in self._graph.internal_captures}
        self._pieces = [t.name for t in self._graph.inputs if t.name not in captured]
        used = {id(v.handle): v for v in self._graph.variables}
        # A step is a list of nodes, of sums, and of the tensors that it returns.
        first = {each[0].total: each for each in sums if each}
        totals = {s.total for each in sums for s in each}
        self._steps: list[Any] = [
            first.get(f"{node.name}:0", node)
            for node in graph_parts.in_order(definition.node)
            if f"{node.name}:0" in first or f"{node.name}:0" not in totals
        ]
        # What a function returns is copied once more in its graph.
        self._returned = [t.op.inputs[0] for t in self._graph.outputs]
        self._steps += self._returned
        own, common = (
            {id(copy.handle) for v in each for copy in adapter.components(v)}
            for each in (local, trained)
        )
        # A generator may have been made outside of the scope.
        states = {key for key, v in used.items() if variables.is_random_state(v)}
        own |= states
        common |= {key for key, v in used.items() if v.trainable and v.dtype.is_floating}
        operations = self._read()
        dependence = Dependence(operations, own, common)
        if dependence.apart:
            self._average(dependence.apart)
            operations = self._read()
            dependence = Dependence(operations, own, common)
        self.local = [v for key, v in used.items() if key in dependence.local]
        try:
            stages = stages_of(operations, dependence, states)
        except NoStagesError:
            raise refusal(
                "computes one value from a variable as it is both before and after an update, or "
                f"that has more than {MOST_STAGES // 2} exchanges that wait for one another"
            ) from None
        self._needed = {name for step in self._steps for name in _inputs(step)}
        self._operations = operations
        self.stages = [self._once(s) if s.is_once else self._for_each(s) for s in stages]

    def results(self, known: Known) -> Any:
        """Returns what the step returns, when all stages are emitted."""
        found = iter([known[_as_result(t)] for t in self._returned])
        flat = [None if o is None else next(found) for o in self._outputs]
        return tf.nest.pack_sequence_as(
            self._traced.structured_outputs, flat, expand_composites=True
        )

    def _read(self) -> list[Operation]:
        """Returns what the steps depend on, and do."""
        handles = {
            inner.name: frozenset({id(outer)})
            for outer, inner in self._graph.captures
            if outer.dtype == tf.resource
        }
        given = {inner.op.name for _, inner in self._graph.captures}
        makers: dict[str, int] = {}
        found = []
        for number, step in enumerate(self._steps):
            names = _inputs(step)
            inputs = [makers[m] for name in names if (m := name.split(":")[0]) not in given]
            if isinstance(step, list):
                makers |= {s.total.split(":")[0]: number for s in step}
                found.append(Operation(Kind.SUM, inputs))
            elif tf.is_tensor(step):
                found.append(Operation(Kind.RESULT, inputs))
            else:
                makers[step.name] = number
                found.append(self._operation(step, inputs, handles))
        return found

    def _operation(self, node: Any, inputs: list[int], handles: dict[str, frozenset]) -> Operation:
        op = self._graph.get_operation_by_name(node.name)
        held = {n: handles[name] for n, name in enumerate(_inputs(node)) if name in handles}
        uses: frozenset[int] = frozenset().union(*held.values())
        # Loops and functions pass variables on.
        handles |= {t.name: uses for t in op.outputs if uses and t.dtype == tf.resource}
        if f"{node.name}:0" in self._pieces:
            return Operation(Kind.OF_PIECE)
        if not held and not op.op_def.is_stateful:
            return Operation(Kind.PLAIN, inputs)
        effects = update_rules.effects_of(node, self._functions, held)
        writes: frozenset[int] = frozenset().union(*(held[n] for n in effects.written))
        if effects.is_random and (writes or effects.lasts):
            # It depends on the piece as if it were given that.
            inputs = [0, *inputs]
        if writes or effects.lasts:
            return Operation(Kind.EFFECT, inputs, uses, writes)
        return Operation(Kind.OF_PIECE if effects.is_random else Kind.PLAIN, inputs, uses)

    def _average(self, numbers: Sequence[int]) -> None:
        """Lets nodes that change weights by a piece do so by the mean over all pieces."""
        for number in reversed(numbers):
            node = self._steps[number]
            if node.op not in _ASSIGNS:
                raise refusal(
                    f"changes weights by the batch without an optimizer, in {node.op} {node.name!r}"
                )
            value = self._graph.get_tensor_by_name(_inputs(node)[1])
            node.input[1] = f"{node.name}/mean:0"
            mean = Summand((value.name,), node.input[1], _spec(value), is_mean=True)
            self._steps.insert(number, [mean])

    def _nodes(self, numbers: Sequence[int]) -> list[Any]:
        steps = (self._steps[n] for n in numbers)
        nodes = [s for s in steps if not isinstance(s, list) and not tf.is_tensor(s)]
        return [node for node in nodes if f"{node.name}:0" not in self._pieces]

    def _emit(
        self, nodes: Sequence[Any], given: Mapping[str, tf.Tensor], fetches: Sequence[str]
    ) -> list[tf.Tensor]:
        return graph_parts.emit(self._graph, nodes, self._library, given, fetches)

    def _once(self, stage: Stage) -> Callable[[Known], Known]:
        nodes = self._nodes(stage.operations)
        effects = self._nodes([n for n in stage.operations if self._is(n, Kind.EFFECT)])
        made = (t for e in effects for t in self._graph.get_operation_by_name(e.name).outputs)
        names = {t.name: t.name for t in made if t.name in self._needed}
        results = [self._steps[n] for n in stage.operations if self._is(n, Kind.RESULT)]
        names |= {_as_result(t): t.name for t in results}

        def emit(known: Known) -> Known:
            return dict(zip(names, self._emit(nodes, known, [*names.values()]), strict=True))

        return emit

    def _for_each(self, stage: Stage) -> PieceStage:
        sums = [n for n in stage.operations if self._is(n, Kind.SUM)]
        summands = [summand for n in sums for summand in self._steps[n]]
        returned = [self._steps[n] for n in stage.operations if self._is(n, Kind.RESULT)]
        returned = list({t.name: t for t in returned}.values())
        summands += [
            Summand((t.name,), _as_result(t), _spec(t), True)
            for t in returned
            if is_float_scalar(t)
        ]
        others = [t for t in returned if not is_float_scalar(t)]

        def function(numbers: Sequence[int], results: Sequence[tf.Tensor]) -> Callable:
            nodes = self._nodes(numbers)
            fetches = ([list(s.names) for s in summands], [t.name for t in results])
            names = tf.nest.flatten(fetches)
            used = {name for node in nodes for name in _inputs(node)}.union(names)

            def compute(piece: list[tf.Tensor], known: Known) -> Any:
                given = known | dict(zip(self._pieces, piece, strict=True))
                return tf.nest.pack_sequence_as(fetches, self._emit(nodes, given, names))

            traced = tf.function(compute, autograph=False, jit_compile=self._compiles)
            return lambda piece, known: traced(
                tf.nest.flatten(piece, expand_composites=True),
                {name: value for name, value in known.items() if name in used},
            )

        results = {_as_result(t): _spec(t) for t in others}
        shown = [n for n in stage.operations if self._is(n, Kind.RESULT)]
        alone = self._ancestors([*sums, *shown], set(stage.operations))
        return PieceStage(
            function(stage.operations, others), function(alone, ()), summands, results
        )

    def _is(self, number: int, kind: Kind) -> bool:
        return self._operations[number].kind is kind

    def _ancestors(self, numbers: Sequence[int], within: set[int]) -> list[int]:
        found = set(numbers)
        for number in sorted(within, reverse=True):
            if number in found:
                found.update(self._operations[number].inputs)
        return sorted(found & within)


def _inputs(step: Any) -> list[str]:
    if isinstance(step, list):
        return [name for summand in step for name in summand.names]
    return [step.name] if tf.is_tensor(step) else graph_parts.inputs_of(step)


def _as_result(tensor: tf.Tensor) -> str:
    return f"result of {tensor.name}"


def _spec(tensor: tf.Tensor) -> tf.TensorSpec:
    return tf.TensorSpec(tensor.shape, tensor.dtype)
