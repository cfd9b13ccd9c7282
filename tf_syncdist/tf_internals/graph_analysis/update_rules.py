"""Infers how a traced function updates a variable: by sum, maximum, average or otherwise.

The rule determines how the workers' values are combined. Keras does not expose it: all its metrics
declare sums, and `assign_add(x)` is `assign(self + x)` in the graph. This module therefore follows
the data flow from a variable's old value to its new one.
"""

import enum
import re
from collections.abc import Collection, Iterable, Sequence
from typing import Any, NamedTuple

import tensorflow as tf

from tf_syncdist.tf_internals import graph_parts, op_types, variable_adapter
from tf_syncdist.tf_internals.variables import VariableRegistry, is_kept, is_local


class UpdateRule(enum.Enum):
    """How a variable's new value depends on its old value."""

    # The old value plus a term that does not depend on it.
    ADDED = "added"
    # The larger, or the smaller one, of the old value and another.
    LARGEST = "largest"
    SMALLEST = "smallest"
    # A linear function of the old one, as for a moving mean.
    AVERAGED = "averaged"
    # Anything else, such as the last value, a queue or a recurrent state.
    OTHER = "other"
    # Only within an expression: the old value itself, and the handle of the variable.
    SAME = "same"
    HANDLE = "handle"


# The name of all-reduce operations in a step's graph.
EXCHANGE_NAME = "tf_syncdist_exchange"

# Pseudo variable ID for worker-local data, such as its part of a batch.
_OWN = 0

_SAME, _ADDED, _AVERAGED = UpdateRule.SAME, UpdateRule.ADDED, UpdateRule.AVERAGED
_OTHER, _HANDLE = UpdateRule.OTHER, UpdateRule.HANDLE

Rule = UpdateRule | None
# How a tensor depends on each variable's old value; no entry means no dependence.
Dependence = dict[int, UpdateRule]

_FORWARDS = set(
    "Cast CheckNumerics EnsureShape ExpandDims Identity IdentityN PreventGradient Reshape Snapshot "
    "Squeeze StopGradient".split()
)
# Operations with observable side effects other than variable writes.
_LASTS = re.compile("PyFunc|Print|Assert|CheckNumerics|Write.*(Summary|File)")
_ASSIGNS_SUMS = {"AssignAddVariableOp", "AssignSubVariableOp"}
_SCATTERS_SUMS = {"ResourceScatterAdd", "ResourceScatterSub", "ResourceScatterNdAdd"}


def find(
    function: Any, variables: Iterable[tf.Variable], metrics: Iterable[tf.Variable] = ()
) -> dict[int, UpdateRule]:
    """Returns, by variable id, how a function updates each one, such as by sum or maximum.

    Unchanged variables have no entry.
    """
    writes = _read(function, variables, {id(v) for v in metrics}, follows=True).writes
    return {v: joint(set(rules)) for v, rules in writes.items() if set(rules) != {_SAME}}


def come_apart(
    function: Any, registry: VariableRegistry, updated: Collection[int]
) -> list[tf.Variable]:
    """Returns the weights that would diverge because a step assigns worker-local data to them.

    Variables that an optimizer has `updated` are excluded.
    """
    used = registry.containers(function.graph.variables)
    weights = [v for v in used if v.trainable and v.dtype.is_floating and id(v) not in updated]
    return _written_from_batch(function, used, weights)


def updated_from_local_data(
    function: Any, registry: VariableRegistry, updated: Sequence[tf.Variable]
) -> list[tf.Variable]:
    """Returns those of an optimizer's `updated` weights that also depend on worker-local data."""
    return _written_from_batch(function, registry.containers(function.graph.variables), updated)


def unreduced_state(
    function: Any, registry: VariableRegistry, rules: dict[int, UpdateRule]
) -> list[tf.Variable]:
    """Returns layer variables that depend on local examples but have no cross-worker reduction.

    By default, they take worker 0's value.
    """
    used = registry.containers(function.graph.variables)
    candidates = [
        v
        for v in used
        if is_kept(v)
        and not is_local(v)
        and v.aggregation is tf.VariableAggregation.NONE
        and (rule := rules.get(id(variable_adapter.components(v)[0]))) is not None
        and not (rule is _AVERAGED and v.dtype.is_floating)
    ]
    return _written_from_batch(function, used, candidates)


def _written_from_batch(
    function: Any, used: Sequence[tf.Variable], candidates: Sequence[tf.Variable]
) -> list[tf.Variable]:
    first = {id(variable_adapter.components(v)[0]): v for v in candidates}
    if not first or not first.keys() & writes_of(function).keys():
        return []
    local = [variable_adapter.components(v)[0] for v in used if is_local(v)]
    watched = [*local, *(variable_adapter.components(v)[0] for v in candidates)]
    depends_on = _read(function, watched, (), follows=True).depends_on
    apart = {_OWN, *map(id, local)}
    while more := {v for v, on in depends_on.items() if on & apart} - apart:
        apart |= more
    return [v for variable, v in first.items() if variable in apart]


def writes_of(function: Any) -> dict[int, list[UpdateRule]]:
    """Returns, by variable id, one entry for each write in a function.

    The rules in the entries are not valid. `find` tracks data flow for those, which takes longer.
    """
    return _read(function, function.graph.variables, (), follows=False).writes


def _read(
    function: Any, variables: Iterable[tf.Variable], metrics: Collection[int], follows: bool
) -> _Reader:
    handles = {id(v.handle): id(v) for v in variables}
    given: dict[str, list[Dependence]] = {
        inner.op.name: [{handles[id(outer)]: _HANDLE}]
        for outer, inner in function.graph.captures
        if id(outer) in handles
    }
    if follows:
        given |= {
            inner.op.name: [{_OWN: _OTHER}]
            for outer, inner in function.graph.captures
            if tf.is_symbolic_tensor(outer) and outer.dtype != tf.resource
        }
    graph_def = function.graph.as_graph_def()
    library = {f.signature.name: f for f in graph_def.library.function}
    reader = _Reader(library, set(metrics), follows)
    reader.follow(graph_def.node, given)
    return reader


def of_kept(
    function: Any, registry: VariableRegistry, owned: Iterable[tf.Variable]
) -> dict[int, UpdateRule]:
    """Returns the rule, such as a sum, by which a step updates each metric or layer statistic.

    The keys are the ids of each variable's first per-device copy.
    """
    owned_ids, used = {id(v) for v in owned}, registry.containers(function.graph.variables)
    metrics = [
        variable_adapter.components(v)[0] for v in used if variable_adapter.is_sync_on_read(v)
    ]
    kept = [
        variable_adapter.components(v)[0] for v in used if is_kept(v) and id(v) not in owned_ids
    ]
    return find(function, [*metrics, *kept], metrics)


class Effects(NamedTuple):
    """The side effects of a graph node.

    Args:
        written: Indices of the inputs that are variables which the node writes.
        lasts: Whether it has another observable side effect, such as printing.
    """

    written: list[int]
    is_random: bool
    lasts: bool


def effects_of(node: Any, library: dict[str, Any], handles: Collection[int]) -> Effects:
    """Returns a stateful node's side effects; `handles` are the indices of its resource inputs."""
    names = [name for name in node.input if not name.startswith("^")]
    reader = _Reader(library, set(), follows=False)
    if handles:
        # A variable is known by the number of its input; 0 stands for something else.
        reader.outputs(node, [{n + 1: _HANDLE} if n in handles else {} for n in range(len(names))])
    kinds, left = set(), [node]
    while left:
        one = left.pop()
        kinds.add(one.op)
        for called in graph_parts.functions_in(one) if one.op in op_types.CONTAINERS else ():
            left += library[called.name].node_def
    is_random = any(op_types.is_random(kind) and "Stateless" not in kind for kind in kinds)
    return Effects([n - 1 for n in reader.writes], is_random, any(map(_LASTS.search, kinds)))


def joint(rules: set[UpdateRule]) -> UpdateRule:
    rules = rules - {_SAME} or rules
    if rules == {_ADDED, _AVERAGED}:
        return _AVERAGED
    return next(iter(rules)) if len(rules) == 1 else _OTHER


class _Reader:
    """Tracks variable handles through graph nodes, and also data flow if `follows` is set."""

    def __init__(self, library: dict[str, Any], metrics: set[int], follows: bool) -> None:
        self._library = library
        self._metrics = metrics
        self._follows = follows
        self.writes: dict[int, list[UpdateRule]] = {}
        # For each variable, the variables on which its new value depends.
        self.depends_on: dict[int, set[int]] = {}
        # The variables on which the enclosing control flow depends.
        self._conditions: set[int] = set()

    def follow(self, nodes: Sequence[Any], values: dict[str, list[Dependence]]) -> None:
        """Records in `values` how each node's outputs depend on the variables' old values."""
        # Inputs precede their nodes, except for values that loops keep for their gradients.
        for node in nodes:
            inputs = [_output(values, i) for i in node.input if not i.startswith("^")]
            if self._follows and op_types.is_random(node.op):
                values[node.name] = [{_OWN: _OTHER}]
            elif any(inputs) and EXCHANGE_NAME not in node.name:
                values[node.name] = self.outputs(node, inputs)

    def outputs(self, node: Any, inputs: list[Dependence]) -> list[Dependence]:
        if node.op in op_types.CONTAINERS:
            return self._call(node, inputs)
        if node.op in _FORWARDS:
            return inputs
        handles = [v for given in inputs for v, rule in given.items() if rule is _HANDLE]
        if not handles:
            return [_combined(node.op, inputs)]
        first = handles[0]
        if node.op in op_types.READS:
            rule = _SAME if node.op == "ReadVariableOp" else _OTHER
            return [{first: rule}] if self._follows else [{}]
        depends: Dependence = {}
        if node.op == "AssignVariableOp":
            depends = inputs[1]
        elif node.op in _ASSIGNS_SUMS:
            depends = _combined("AddV2", [{first: _SAME}, inputs[1]])
        elif node.op in _SCATTERS_SUMS:
            depends = {first: _OTHER if inputs[-1] else _ADDED}
        for handle in handles:
            self._write(handle, depends)
        return [{}]

    def _write(self, variable: int, depends: Dependence) -> None:
        self.depends_on.setdefault(variable, set()).update(depends, self._conditions)
        rule = depends.get(variable, _OTHER)
        # A value derived from another local metric cannot be summed across workers.
        others = (depends.keys() | self._conditions) & self._metrics - {variable}
        if variable in self._conditions or (variable in self._metrics and others):
            rule = _OTHER
        self.writes.setdefault(variable, []).append(rule)

    # Functions.

    def _call(self, node: Any, inputs: list[Dependence]) -> list[Dependence]:
        if "While" in node.op:
            return self._loop(node.attr["cond"].func.name, node.attr["body"].func.name, inputs)
        if "PartitionedCall" in node.op:
            return self._function(node.attr["f"].func.name, inputs)
        chooses, *given = inputs
        before, self._conditions = self._conditions, self._conditions | set(chooses)
        branches = [self._function(f.name, given) for f in graph_parts.functions_in(node)]
        self._conditions = before
        chosen = dict.fromkeys(chooses, _OTHER)
        return [_combined(_EITHER, values) | chosen for values in zip(*branches, strict=True)]

    def _function(self, name: str, inputs: Sequence[Dependence]) -> list[Dependence]:
        function = self._library[name]
        arguments = [a.name for a in function.signature.input_arg]
        values = {a: [value] for a, value in zip(arguments, inputs, strict=False) if value}
        if values:
            self.follow(function.node_def, values)
        return [_output(values, function.ret[o.name]) for o in function.signature.output_arg]

    def _loop(self, condition: str, body: str, inputs: list[Dependence]) -> list[Dependence]:
        """Propagates variable dependencies through a while loop until they reach a fixed point."""
        before, joined = self._conditions, None
        while joined != inputs:
            inputs = joined or inputs
            (chooses,) = self._function(condition, inputs)
            self._conditions = before | set(chooses)
            found = self._function(body, inputs)
            joined = [_combined(_EITHER, values) for values in zip(inputs, found, strict=True)]
        self._conditions = before
        return inputs


def _output(values: dict[str, list[Dependence]], name: str) -> Dependence:
    node, *place = name.split(":")
    found = values.get(node, [{}])
    number = int(place[-1]) if place and place[-1].isdigit() else 0
    return found[number] if number < len(found) else found[0]


# Pseudo operation type for a value that is one of several alternatives.
_EITHER = "either"
_EXTREMES = {"Maximum": UpdateRule.LARGEST, "Minimum": UpdateRule.SMALLEST}
_SUMS = ("Add", "AddV2", "AddN")
_SUMS_WITH_FIRST = ("Sub", "TensorScatterAdd", "TensorScatterSub")
_PRODUCTS = ("Mul", "MulNoNan", "Neg", "Sub")
_QUOTIENTS = ("Div", "DivNoNan", "RealDiv")


def _combined(kind: str, inputs: Sequence[Dependence]) -> Dependence:
    """Derives how an op's output depends on the variables' old values, from its inputs."""
    return {v: _rule(kind, [i.get(v) for i in inputs]) for v in {v for i in inputs for v in i}}


def _rule(kind: str, found: Sequence[Rule]) -> UpdateRule:
    rules, first = {r for r in found if r is not None}, found[0]
    if kind in ("Select", "SelectV2"):
        return _rule(_EITHER, found[1:]) if first is None else _OTHER
    if kind == _EITHER:
        # An alternative that ignores the old value may initialize a moving mean.
        return joint(rules) if None not in found or rules == {_AVERAGED} else _OTHER
    if kind in _EXTREMES:
        return _EXTREMES[kind] if {_SAME, _EXTREMES[kind]}.issuperset(rules) else _OTHER
    if not {_SAME, _ADDED, _AVERAGED}.issuperset(rules):
        return _OTHER
    if len(found) - found.count(None) > 1:
        return _AVERAGED if kind in (*_SUMS, "Sub") else _OTHER
    if kind in _SUMS or (first is not None and kind in _SUMS_WITH_FIRST):
        return _AVERAGED if _AVERAGED in rules else _ADDED
    if kind in _PRODUCTS or (first is not None and kind in _QUOTIENTS):
        return _AVERAGED
    return _OTHER
