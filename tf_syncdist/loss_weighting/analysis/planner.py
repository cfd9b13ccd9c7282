"""Turns the classification of a probe trace into a `LossPlan`."""

import collections
import dataclasses
from collections.abc import Collection, Mapping, Sequence
from typing import NamedTuple

import tensorflow as tf

from tf_syncdist.loss_weighting.analysis import custom_gradients, declared, masked_mean, ragged
from tf_syncdist.loss_weighting.analysis.assumptions import LayerAssumptions
from tf_syncdist.loss_weighting.analysis.operands import AnalysisState
from tf_syncdist.loss_weighting.analysis.plan import (
    SUMMED,
    UNSCALED,
    InputEdit,
    LossPlan,
    ScaleFactor,
    StepPosition,
    Treatment,
)
from tf_syncdist.loss_weighting.analysis.propagation import ValuePropagation
from tf_syncdist.loss_weighting.analysis.state_writes import StateWrites, VariableKinds
from tf_syncdist.loss_weighting.analysis.step_trace import StepTrace
from tf_syncdist.loss_weighting.analysis.values import (
    Doubt,
    Form,
    Obstacle,
    TensorValue,
    merged,
)
from tf_syncdist.loss_weighting.analysis.varying_constants import VaryingConstants
from tf_syncdist.tf_internals import graph_parts, subgraphs


@dataclasses.dataclass(frozen=True)
class StepConditions:
    """What is possible in the real step.

    Attributes:
        may_all_reduce: Whether values can be all-reduced within what is differentiated.
        may_reduce_gradients: Whether gradients can be all-reduced before the optimizer.
        is_eager: Whether the step runs without a graph.
        variables: What the strategy knows about the step's variables.
        needs_occurrences: Whether the optimizer must get one gradient row for each lookup in an
            embedding table, which only an all-reduce at `tape.gradient` preserves.
        may_weight: Whether the aggregator can weight each worker's gradients by its denominator.
    """

    may_all_reduce: bool
    may_reduce_gradients: bool
    is_eager: bool
    variables: VariableKinds
    needs_occurrences: bool = False
    may_weight: bool = False


class PlannedStep(NamedTuple):
    """A plan and its limits.

    Attributes:
        plan: The plan.
        loss_doubt: Why the loss may differ from that of one process.
        gradient_doubt: The same for what the step does with its gradients.
        own_gradient_doubt: The same for gradients that the step computes without `tape.gradient`.
        log_doubt: The same for a logged value.
        other_doubt: The same for state, padding, custom gradients and predictions.
        assumes_batch_size: See `AnalysisState`.
        assumptions: What the plan assumes about layers.
        local_logs: The keys of logs that depend on the examples, but are not float scalars.
    """

    plan: LossPlan
    loss_doubt: Doubt | None = None
    gradient_doubt: Doubt | None = None
    own_gradient_doubt: Doubt | None = None
    log_doubt: Doubt | None = None
    other_doubt: Doubt | None = None
    assumes_batch_size: bool = False
    assumptions: LayerAssumptions | None = None
    local_logs: Sequence[str] = ()

    @property
    def has_doubts(self) -> bool:
        of_gradients = self.gradient_doubt or self.own_gradient_doubt
        return any((self.loss_doubt, of_gradients, self.log_doubt, self.other_doubt))


def plan_step(
    trace: StepTrace, constants: VaryingConstants, conditions: StepConditions
) -> PlannedStep:
    """Derives from a traced step the corrections that make it match single-process training."""
    planned, values = _plan(trace, constants, conditions)
    if planned.loss_doubt is None or not conditions.may_weight:
        return planned
    divisions = masked_mean.find_divisions(trace, values.value_of)
    if not divisions:
        return planned
    weighted, values = _plan(trace, constants, conditions, frozenset(map(id, divisions)))
    means = masked_mean.MaskedMeans(trace, values.value_of, divisions)
    if not _is_exact_if_weighted(trace, weighted, values, means):
        return planned
    logs = {at: means.is_mean(log) for at, log in trace.logged.items() if means.is_divided(log)}
    plan = dataclasses.replace(weighted.plan, weighted_logs=frozenset(filter(logs.get, logs)))
    log_doubt = weighted.log_doubt if all(logs.values()) else planned.log_doubt
    return weighted._replace(plan=plan, log_doubt=log_doubt)


def _is_exact_if_weighted(
    trace: StepTrace, planned: PlannedStep, values: ValuePropagation, means: masked_mean.MaskedMeans
) -> bool:
    """Returns whether a step's updates depend on the examples only through a masked mean."""
    ((loss, _),) = trace.targets.values()
    gradients = [g for given in trace.updates.values() for g in given if g is not None]
    return (
        means.is_mean(loss)
        and not (planned.loss_doubt or planned.gradient_doubt or planned.plan.update_factors)
        and not any(state.history.edits for state in values.writes.values)
        and not means.reads_examples(gradients)
    )


def _plan(
    trace: StepTrace,
    constants: VaryingConstants,
    conditions: StepConditions,
    divisions: frozenset[int] = frozenset(),
) -> tuple[PlannedStep, ValuePropagation]:
    """Repeats the analysis until it has found all gradients and states that need an all-reduce."""
    reduced = frozenset(trace.targets if conditions.needs_occurrences else ())
    read: frozenset[int] = frozenset()
    while True:
        state = AnalysisState(conditions.may_all_reduce, trace.knows_positions, divisions)
        writes = StateWrites(trace.graph, conditions.variables, read)
        values = ValuePropagation(trace, constants, writes, state, reduced, conditions.is_eager)
        needed = _needed_gradients(trace, values, state) if conditions.may_reduce_gradients else ()
        logs = map(values.value_of, (*trace.logged.values(), *trace.other_logs.values()))
        read = read.union(_states_read(trace, values), *(log.history.states for log in logs))
        if reduced.issuperset(needed) and read.isdisjoint(writes.summed):
            return _collect(trace, values, state, reduced, conditions.may_reduce_gradients), values
        reduced = reduced.union(needed)


def _states_read(trace: StepTrace, values: ValuePropagation) -> frozenset[int]:
    """Returns the non-trainable variables on which the weights or other state depend."""
    losses = [values.value_of(target) for target, _ in trace.targets.values()]
    readers = (*losses, *_updates(trace, values), *values.writes.values)
    return merged(value.history for value in readers).states


def _needed_gradients(
    trace: StepTrace, values: ValuePropagation, state: AnalysisState
) -> set[StepPosition]:
    """Returns the gradients that the step uses nonlinearly, which need an early all-reduce."""
    results = [*_updates(trace, values), *map(values.value_of, trace.logged.values())]
    results += [values.value_of(target) for target, _ in trace.targets.values()]
    used = merged(value.history for value in (*results, *values.assigned)).gradients
    # The trace ends at `Optimizer.apply`, below which custom code may read any earlier result.
    needed = {at for at in state.needed_gradients if at in used or trace.has_custom_optimizer}
    # A later forward pass or update may read what was assigned, as in sharpness-aware training.
    if trace.updates or len(trace.targets) > 1:
        assigned = [value for value in values.assigned if value.form is Form.PARTIAL]
        needed |= merged(value.history for value in assigned).gradients
    return needed


def _updates(trace: StepTrace, values: ValuePropagation) -> list[TensorValue]:
    return [values.value_of(tensor) for tensors in trace.updates.values() for tensor in tensors]


def _collect(
    trace: StepTrace,
    values: ValuePropagation,
    state: AnalysisState,
    reduced: frozenset[StepPosition],
    may_share_noise: bool,
) -> PlannedStep:
    losses = {
        position: _differentiated(values, *target) for position, target in trace.targets.items()
    }
    logs = {position: values.value_of(tensor) for position, tensor in trace.logged.items()}
    applied = [v for v in (*_updates(trace, values), *values.assigned) if v.history.gradients]
    own = [value for value in _updates(trace, values) if not value.history.gradients]
    of_losses, of_gradients, of_own, of_logs = histories = [
        merged(value.history for value in group)
        for group in (losses.values(), applied, own, logs.values())
    ]
    dropped = (history.doubt.edits for history in histories if history.doubt is not None)
    # Unproven gradients are left as they are, which is right for any mean over the examples.
    needed = histories if of_own.doubt is None else [of_losses, of_gradients, of_logs]
    edits = merged(needed).edits.difference(*dropped)
    edits = edits.union(*(v.history.edits for v in values.writes.values if not v.history.doubt))
    if reduced:
        edits |= of_gradients.redraws
    # The mean of independent noise would have less variance than the program asks for.
    own_doubt = of_own.doubt
    if may_share_noise:
        edits |= of_own.redraws
    elif of_own.redraws and own_doubt is None:
        noisy = _operations_of(trace)[next(iter(of_own.redraws)).position]
        own_doubt = Doubt(Obstacle.NEEDS_ALL_REDUCE, noisy)
    factors = {position: state.factor_to_remove(v) for position, v in (losses | logs).items()}
    update_factors = _update_factors(trace, values, state, factors)
    signatures = {edit.position.signature for edit in edits}
    plan = LossPlan(
        edits=_by_position(edits),
        factors={position: factor for position, factor in factors.items() if factor != UNSCALED},
        update_factors=update_factors,
        reduced_gradients=reduced,
        reduced_updates=frozenset(
            position
            for position, tensors in trace.updates.items()
            if _are_identical([values.value_of(tensor) for tensor in tensors])
        ),
        gradient_all_reduces=frozenset(
            position
            for position, tensors in trace.all_reduces.items()
            if any(values.value_of(tensor).history.gradients for tensor in tensors)
        ),
        counts={
            position: {signature: counts.get(signature, 0) for signature in signatures}
            for position, counts in trace.counts.items()
        },
        # An XLA-compiled step calls the optimizer outside of the plan.
        all_reduces_in_step=bool(reduced or update_factors)
        or not _can_all_reduce_ahead(trace, edits),
        has_one_update=len(trace.targets) == len(trace.updates) == 1,
        has_several_updates=len(trace.updates) > 1,
        has_custom_gradient=any(
            op.type == "IdentityN" and id(op) in trace.positions
            for op in subgraphs.operations_in(trace.graph)
        ),
        replicated_state=values.writes.replicated,
    )
    return PlannedStep(
        plan,
        loss_doubt=of_losses.doubt,
        gradient_doubt=of_gradients.doubt,
        own_gradient_doubt=own_doubt,
        log_doubt=of_logs.doubt,
        other_doubt=_other_doubt(trace, values),
        assumes_batch_size=state.assumes_batch_size,
        assumptions=state.assumptions,
        local_logs=[
            key for key, log in trace.other_logs.items() if values.value_of(log).depends_on_part
        ],
    )


def _other_doubt(trace: StepTrace, values: ValuePropagation) -> Doubt | None:
    if (padding := ragged.padding_to_longest(trace.graph)) is not None:
        return Doubt(Obstacle.PADS_TO_LONGEST, padding)
    for prediction in trace.predictions:
        value = values.value_of(prediction)
        is_plain = (value.form, value.axis, value.factor) == (Form.ROWS, 0, UNSCALED)
        if value.history.doubt or value.history.edits or not is_plain or value.layout.parts:
            return value.history.doubt or Doubt(Obstacle.MIXES_EXAMPLES, prediction.op)
    return (
        merged(value.history for value in values.writes.values).doubt
        or values.writes.metric_read(_states_read(trace, values))
        or custom_gradients.first_doubt(trace, values.value_of)
    )


def _update_factors(
    trace: StepTrace,
    values: ValuePropagation,
    state: AnalysisState,
    loss_factors: Mapping[StepPosition, ScaleFactor],
) -> dict[StepPosition, list[ScaleFactor]]:
    """Returns the factors of an update's gradients, for each update in which one has a factor."""

    def factor_of(tensor: tf.Tensor) -> ScaleFactor:
        value = values.value_of(tensor)
        if value.history.doubt is not None:
            return UNSCALED
        is_of_sum = any(loss_factors[position].rows > 0 for position in value.history.gradients)
        if is_of_sum and value.factor.rows == 0 > value.factor.replicas:
            # As for a loss, a sum is divided by `per_replica_batch_size * num_replicas_in_sync`.
            state.assumes_batch_size = True
            return UNSCALED
        return state.factor_to_remove(value)

    found = {position: list(map(factor_of, given)) for position, given in trace.updates.items()}
    return {position: factors for position, factors in found.items() if set(factors) - {UNSCALED}}


def _differentiated(
    values: ValuePropagation, target: tf.Tensor, output_gradient: tf.Tensor | None
) -> TensorValue:
    value = values.value_of(target)
    if output_gradient is not None:
        weight = values.value_of(output_gradient)
        value = value.but(factor=value.factor.times(weight.factor)).inheriting(weight.history)
    return declared.summed(value)


def _are_identical(gradients: list[TensorValue]) -> bool:
    """Returns whether gradients have been all-reduced, and changed equally on all replicas."""
    history = merged(value.history for value in gradients)
    is_common = not (history.is_local or history.is_random_key or history.doubt)
    # Removing a power of the share rounds differently on each replica.
    are_replicated = all(v.form is Form.REPLICATED and not v.factor.rows for v in gradients)
    return bool(history.gradients) and is_common and are_replicated


def _by_position(edits: Collection[InputEdit]) -> Mapping[StepPosition, tuple[InputEdit, ...]]:
    grouped = collections.defaultdict(list)
    # All workers must emit the all-reduces of an operation in the same order.
    for edit in sorted(edits, key=lambda edit: (edit.operand, edit.treatment.value)):
        grouped[edit.position].append(edit)
    return {position: tuple(group) for position, group in grouped.items()}


def _can_all_reduce_ahead(trace: StepTrace, edits: Collection[InputEdit]) -> bool:
    """Returns whether the loss all-reduces only counts that can be computed before the step."""
    all_reduces = [edit for edit in edits if edit.treatment.communicates]
    if not all_reduces:
        return True
    edited = _operations_of(trace)
    for edit in all_reduces:
        count = edited[edit.position].inputs[edit.operand]
        is_count = edit.treatment is Treatment.ALL_REDUCE and edit.factor == SUMMED
        if not (is_count and count.shape.rank == 0 and _follows_from_batch(trace, count, edits)):
            return False
    return True


def _operations_of(trace: StepTrace) -> dict[StepPosition, tf.Operation]:
    operations = subgraphs.operations_in(trace.graph)
    return {trace.positions[id(op)]: op for op in operations if id(op) in trace.positions}


def _follows_from_batch(trace: StepTrace, tensor: tf.Tensor, edits: Collection[InputEdit]) -> bool:
    operations = graph_parts.operations_between(trace.batch, tensor)
    edited = {edit.position for edit in edits}
    if operations is None:
        return False
    return not any(trace.positions.get(id(op)) in edited for op in operations)
