"""Describes an elastic step to `stages.py`, and has the cutter emit the stages that it assigns."""

from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import tensorflow as tf

from tf_syncdist.loss_weighting.probe import is_float_scalar
from tf_syncdist.step.stages.stages import (
    MOST_STAGES,
    Dependence,
    Kind,
    NoStagesError,
    Operation,
    Stage,
    stages_of,
)
from tf_syncdist.step.stages.step_cutter import Known, StepCutter
from tf_syncdist.step.stages.sum_markers import Summand
from tf_syncdist.tf_internals import graph_parts, variable_adapter, variables
from tf_syncdist.tf_internals.graph_analysis import update_rules

# Assignment ops whose effect on a variable is fully determined by their second input.
_ASSIGNS = ("AssignVariableOp", "AssignAddVariableOp", "AssignSubVariableOp")


def refusal(received: str) -> ValueError:
    return ValueError(
        "`elastic=True` requires a training step that can be computed piece by piece over the "
        f"batch. Received: a step that {received}. Change the step, or remove `elastic=True`."
    )


class PieceStage(NamedTuple):
    """A part of a training step that runs once for each piece of the batch.

    Args:
        compute: Takes a piece and the outputs of earlier stages. Returns the tensors of each
            summand and the values of `results`.
        values: Like `compute`, but evaluates only the summands, without side effects.
        summands: The tensors to sum over all pieces.
        results: Specs, by name, of the step outputs that are taken from the last piece.
    """

    compute: Callable[[Any, Known], tuple[list, list]]
    values: Callable[[Any, Known], tuple[list, list]]
    summands: list[Summand]
    results: dict[str, tf.TensorSpec]


class StagedStep:
    """A traced training step, split into stages that run either once or for each batch piece.

    Args:
        traced: The step's concrete function for one piece.
        sums: The summands from each call of `add_up` during tracing.
        local: Worker-local variables, such as metrics.
        trained: Variables that optimizers own or update.
        compiles: Whether to compile the per-piece stages with XLA.

    Attributes:
        stages: A `PieceStage` for each per-piece stage. A stage that runs once is a function that
            takes the tensors computed so far and returns new ones.
        local: The variables that differ between workers during an epoch.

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
        self._cutter = cutter = StepCutter(traced)
        self._graph, self._pieces, self._compiles = cutter.graph, cutter.arguments, compiles
        _bypass_custom_gradients(cutter.nodes)
        used = {id(v.handle): v for v in self._graph.variables}
        # `_steps` lists graph nodes, groups of summands and returned tensors in execution order.
        first = {each[0].total: each for each in sums if each}
        totals = {s.total for each in sums for s in each}
        self._steps: list[Any] = [
            first.get(f"{node.name}:0", node)
            for node in cutter.nodes
            if f"{node.name}:0" in first or f"{node.name}:0" not in totals
        ]
        self._steps += cutter.returned
        own, common = (
            {id(copy.handle) for v in each for copy in variable_adapter.components(v)}
            for each in (local, trained)
        )
        # A generator may have been made outside of the scope.
        states = {key for key, v in used.items() if variables.is_random_state(v)}
        own |= states
        common |= {key for key, v in used.items() if v.trainable and v.dtype.is_floating}
        operations = self._read()
        # A synchronized layer must update its moving statistics once per step, not once per piece.
        # `Dependence` finds those that are updated from a piece, and keeps them local.
        statistics = filter(variables.is_batch_statistic, local)
        handles = {id(copy.handle) for v in statistics for copy in variable_adapter.components(v)}
        own -= handles & {key for operation in operations for key in operation.writes}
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
                "computes one value from a variable both before and after an update, or that has "
                f"more than {MOST_STAGES // 2} all-reduces that depend on each other"
            ) from None
        self._needed = {name for step in self._steps for name in _inputs(step)}
        self._operations = operations
        self.stages = [self._once(s) if s.is_once else self._for_each(s) for s in stages]

    def results(self, known: Known) -> Any:
        """Returns the step function's structured outputs. Call it after building all stages."""
        return self._cutter.pack(known[_as_result(t)] for t in self._cutter.returned)

    def _read(self) -> list[Operation]:
        """Describes each node, sum and output as an `Operation`, for dependency analysis."""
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
        # Loops and function calls forward variable handles to their outputs.
        handles |= {t.name: uses for t in op.outputs if uses and t.dtype == tf.resource}
        if f"{node.name}:0" in self._pieces:
            return Operation(Kind.OF_PIECE)
        if not held and not op.op_def.is_stateful:
            return Operation(Kind.PLAIN, inputs)
        effects = update_rules.effects_of(node, self._cutter.functions, held)
        writes: frozenset[int] = frozenset().union(*(held[n] for n in effects.written))
        if effects.is_random and (writes or effects.lasts):
            # A random op differs between pieces, so make it depend on the piece input.
            inputs = [0, *inputs]
        if writes or effects.lasts:
            return Operation(Kind.EFFECT, inputs, uses, writes)
        return Operation(Kind.OF_PIECE if effects.is_random else Kind.PLAIN, inputs, uses)

    def _average(self, numbers: Sequence[int]) -> None:
        """Rewrites the given assignment nodes to assign the mean of their value over all pieces."""
        for number in reversed(numbers):
            node = self._steps[number]
            if node.op not in _ASSIGNS:
                raise refusal(
                    f"changes weights based on the batch without an optimizer, in {node.op} "
                    f"{node.name!r}"
                )
            value = self._graph.get_tensor_by_name(_inputs(node)[1])
            node.input[1] = f"{node.name}/mean:0"
            mean = Summand((value.name,), node.input[1], _spec(value), is_mean=True)
            self._steps.insert(number, [mean])

    def _nodes(self, numbers: Sequence[int]) -> list[Any]:
        steps = (self._steps[n] for n in numbers)
        nodes = [s for s in steps if not isinstance(s, list) and not tf.is_tensor(s)]
        return [node for node in nodes if f"{node.name}:0" not in self._pieces]

    def _once(self, stage: Stage) -> Callable[[Known], Known]:
        nodes = self._nodes(stage.operations)
        effects = self._nodes([n for n in stage.operations if self._is(n, Kind.EFFECT)])
        made = (t for e in effects for t in self._graph.get_operation_by_name(e.name).outputs)
        names = {t.name: t.name for t in made if t.name in self._needed}
        results = [self._steps[n] for n in stage.operations if self._is(n, Kind.RESULT)]
        names |= {_as_result(t): t.name for t in results}

        def emit(known: Known) -> Known:
            found = self._cutter.emit(nodes, known, [*names.values()])
            return {key: found[name] for key, name in names.items()}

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
            fetches = ([list(s.names) for s in summands], [t.name for t in results])
            names = tf.nest.flatten(fetches)
            call = self._cutter.as_function(self._nodes(numbers), names, self._compiles)

            def compute(piece: Any, known: Known) -> Any:
                tensors = tf.nest.flatten(piece, expand_composites=True)
                found = call(known | dict(zip(self._pieces, tensors, strict=True)))
                return tf.nest.map_structure(found.get, fetches)

            return compute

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


def _bypass_custom_gradients(nodes: Sequence[Any]) -> None:
    """Connects the consumers of each `IdentityN` to the inputs that it forwards.

    `tf.custom_gradient` passes its results and its arguments through one such node, so the result
    of an all-reduce would seem to depend on the piece.
    """
    sources = {
        f"{node.name}:{index}": source
        for node in nodes
        if node.op == "IdentityN"
        for index, source in enumerate(_inputs(node))
    }
    for node in nodes:
        for index, name in enumerate(_inputs(node)):
            while name in sources:
                node.input[index] = name = sources[name]


def _inputs(step: Any) -> list[str]:
    if isinstance(step, list):
        return [name for summand in step for name in summand.names]
    return [step.name] if tf.is_tensor(step) else graph_parts.inputs_of(step)


def _as_result(tensor: tf.Tensor) -> str:
    return f"result of {tensor.name}"


def _spec(tensor: tf.Tensor) -> tf.TensorSpec:
    return tf.TensorSpec(tensor.shape, tensor.dtype)
