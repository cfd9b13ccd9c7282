"""Makes what a step writes to variables equal on all replicas, or finds why that is impossible."""

import dataclasses
from collections.abc import Callable, Collection, Iterable, Set

import tensorflow as tf

from tf_syncdist.loss_weighting.analysis.operands import Operands
from tf_syncdist.loss_weighting.analysis.plan import SUMMED, Treatment
from tf_syncdist.loss_weighting.analysis.values import Doubt, Form, History, Obstacle, TensorValue
from tf_syncdist.tf_internals import op_types, variable_adapter, variables

_SCATTERED_SUMS = ("ResourceScatterAdd", "ResourceScatterSub", "ResourceScatterNdAdd")


@dataclasses.dataclass(frozen=True)
class VariableKinds:
    """What the strategy knows about variables. The collections hold the `id`s of their copies.

    Attributes:
        common: The optimizers' variables.
        metrics: The metrics' variables.
        mirrored: If a worker has several devices, the variables with a copy on each.
    """

    common: Collection[int] = ()
    metrics: Collection[int] = ()
    mirrored: Collection[int] | None = None


class StateWrites:
    """Classifies the writes of one pass of the analysis. Handles are identified by their `id`.

    Args:
        graph: The probe trace.
        kinds: What the strategy knows about its variables.
        read: The handles of the variables that an earlier pass has found to be read.

    Attributes:
        histories: The histories of the handles.
        summed: The handles of the counters to which each replica adds for its own examples. The
            workers sum those after an epoch, so they are exact unless the step reads them.
    """

    def __init__(self, graph: tf.Graph, kinds: VariableKinds, read: Set[int]) -> None:
        self.histories: dict[int, History] = {}
        self.summed: set[int] = set()
        self._kinds, self._read = kinds, read
        self._states: dict[int, tf.Variable] = {}
        self._metrics: dict[int, tf.Tensor] = {}
        # By operation, because the analysis visits branches and loops several times.
        self._written: dict[int, tuple[tf.Variable | None, list[TensorValue]]] = {}
        used = variable_adapter.variables_used_in(graph)
        for handle, variable in variable_adapter.captured_by(graph, used):
            self._add(handle, variable)

    def _add(self, handle: tf.Tensor, variable: tf.Variable) -> None:
        if variables.is_random_state(variable):
            self.histories[id(handle)] = History(is_random_key=True)
        elif not (variables.is_weight(variable) or id(variable) in self._kinds.common):
            self.histories[id(handle)] = History(states=frozenset({id(handle)}), is_local=True)
            if id(variable) in self._kinds.metrics:
                self._metrics[id(handle)] = handle
            elif variables.is_kept(variable) and not variables.is_batch_statistic(variable):
                self._states[id(handle)] = variable

    @property
    def values(self) -> list[TensorValue]:
        """What the step writes, after the planned edits."""
        return [value for _, values in self._written.values() for value in values]

    @property
    def replicated(self) -> list[tf.Variable]:
        """The state that every replica gives the value of one process."""
        writes = self._written.values()
        doubted = {id(v) for v, values in writes if any(each.history.doubt for each in values)}
        return [v for v, _ in writes if v is not None and id(v) not in doubted]

    def metric_read(self, states: Iterable[int]) -> Doubt | None:
        """Returns a doubt if one of the variables that an update reads belongs to a metric."""
        handle = next((self._metrics[state] for state in states if state in self._metrics), None)
        return None if handle is None else Doubt(Obstacle.READS_METRIC, handle.consumers()[-1])

    def record(self, operands: Operands, value_of: Callable[[tf.Tensor], TensorValue]) -> None:
        """Plans the edits for an operation that changes the resource in its first input."""
        op, of_handle = operands.op, operands.values[0].history
        handle = next(iter(of_handle.states), 0)
        variable = self._states.get(handle)
        if not op_types.writes_variable(op.type):
            self._doubt(op, Obstacle.WRITES_RESOURCE)
        elif variable is None and (handle or of_handle.is_random_key):
            return
        elif variable is not None and self._is_shared_by_devices(variable):
            self._doubt(op, Obstacle.WRITES_RESOURCE)
        elif operands.history.gradients:
            # The planner all-reduces such gradients where the tape returns them.
            self._written[id(op)] = variable, []
        elif variable is not None and self._is_own_sum(handle, operands, value_of):
            self.summed.add(handle)
        else:
            self._written[id(op)] = variable, self._made_exact(operands, variable is None)

    def _doubt(self, op: tf.Operation, obstacle: Obstacle) -> None:
        self._written[id(op)] = None, [TensorValue().doubted(obstacle, op)]

    def _is_shared_by_devices(self, variable: tf.Variable) -> bool:
        return self._kinds.mirrored is not None and id(variable) not in self._kinds.mirrored

    def _is_own_sum(
        self, handle: int, operands: Operands, value_of: Callable[[tf.Tensor], TensorValue]
    ) -> bool:
        """Returns whether a write adds a sum over the replica's examples to an unread counter."""
        op, has_devices = operands.op, self._kinds.mirrored is not None
        if has_devices and (operands.state.may_all_reduce or op.type in _SCATTERED_SUMS):
            # TensorFlow would sum the devices' terms on a thread that the plan does not follow.
            return False
        is_sum = self._states[handle].aggregation is tf.VariableAggregation.SUM
        term = _added_term(op, lambda tensor: handle in value_of(tensor).history.states)
        if not is_sum or handle in self._read or term is None:
            return False
        value = value_of(term)
        if value.history.doubt or value.history.edits or value.history.states & self.summed:
            return False
        if op.type in _SCATTERED_SUMS:
            return value.form is Form.ROWS
        return value.form is Form.SIZES or (value.factor == SUMMED and not value.has_rows)

    def _made_exact(self, operands: Operands, is_weight: bool) -> list[TensorValue]:
        indices = range(1, len(operands.values))
        for index in indices:
            if operands.values[index].form is Form.SIZES:
                operands.count_as_number(index)
            value = operands.values[index]
            if value.form is Form.ROWS:
                operands.values[index] = value.doubted(Obstacle.STORES_EXAMPLES, operands.op)
            elif is_weight and operands.op.type in op_types.ASSIGNMENTS:
                # The step averages such weights at its end.
                operands.rescale(index)
            else:
                if operands.state.may_all_reduce and _is_estimate(value):
                    operands.values[index] = value.but(form=Form.PARTIAL)
                operands.replicate(index)
        return [operands.values[index] for index in indices]


def _is_estimate(value: TensorValue) -> bool:
    """Returns whether a value counts examples by its share, which fails without any examples."""
    rescalings = (edit for edit in value.history.edits if edit.treatment is Treatment.RESCALE)
    return bool(value.factor.rows) or any(edit.factor.rows for edit in rescalings)


def _added_term(op: tf.Operation, is_old: Callable[[tf.Tensor], bool]) -> tf.Tensor | None:
    """Returns what a write adds to the variable's old value, if that is all it does."""
    if op.type != "AssignVariableOp":
        adds = op.type in (*op_types.ASSIGNMENTS, *_SCATTERED_SUMS)
        return op.inputs[-1] if adds else None
    total = op.inputs[1].op
    if total.type != "AddV2":
        return None
    for old, term in (total.inputs, reversed(total.inputs)):
        if old.op.type == "ReadVariableOp" and is_old(old) and not is_old(term):
            return term
    return None
