"""The result of the analysis: what a replica must change so that its step equals one process's."""

import dataclasses
import enum
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple


class ScaleFactor(NamedTuple):
    """The factor `share ** rows * num_replicas ** replicas` by which a replica's value is off.

    Attributes:
        rows: 1 for a sum over examples and for the batch size, 0 for a mean.
        replicas: -1 for a value that the program has divided by `num_replicas_in_sync`.
    """

    rows: int = 0
    replicas: int = 0

    def times(self, other: ScaleFactor) -> ScaleFactor:
        return ScaleFactor(self.rows + other.rows, self.replicas + other.replicas)

    def power(self, exponent: int) -> ScaleFactor:
        return ScaleFactor(self.rows * exponent, self.replicas * exponent)


UNSCALED, SUMMED = ScaleFactor(), ScaleFactor(rows=1)


class StepPosition(NamedTuple):
    """Identifies an operation or an event in both the probe trace and the real step.

    Attributes:
        branches: For each enclosing `tf.cond`, its number and the branch.
        signature: The type of an operation with the dtype and rank of its first input, or the
            name of an event.
        number: How many others with this signature precede it in the branch.
    """

    branches: tuple[tuple[int, bool], ...]
    signature: tuple
    number: int


class Treatment(enum.Enum):
    """What happens to an input of an operation, after its `ScaleFactor` has been removed."""

    RESCALE = enum.auto()
    # Sum it over the replicas.
    ALL_REDUCE = enum.auto()
    # The operation is a maximum or the like: pass it the results of all replicas.
    GATHER_RESULTS = enum.auto()
    # The operation is a mean over selected rows: divide by the count of the global batch.
    GLOBAL_MEAN = enum.auto()
    # It is noise for a gradient: draw the same numbers on all replicas.
    REDRAW = enum.auto()
    # It is the denominator of a masked mean: keep the replica's own, and weight gradients by it.
    WEIGHT = enum.auto()

    @property
    def communicates(self) -> bool:
        """Whether the operation has to wait for the other replicas."""
        return self not in (Treatment.RESCALE, Treatment.WEIGHT)


class InputEdit(NamedTuple):
    """A change to one input of an operation.

    Attributes:
        position: The operation.
        operand: The index of the input.
        treatment: What happens to the input.
        factor: The factor to remove from it.
        axis: Its batch axis, for `GATHER_RESULTS`.
        distribution: The name of a distribution, for `REDRAW`.
    """

    position: StepPosition
    operand: int
    treatment: Treatment
    factor: ScaleFactor = UNSCALED
    axis: int = 0
    distribution: str = ""


@dataclasses.dataclass(frozen=True)
class LossPlan:
    """The changes to one step. A step whose loss is a plain mean has none.

    Attributes:
        edits: The changes to inputs, by operation.
        factors: The factors to remove from values that the step differentiates or logs.
        update_factors: The factors to remove from the gradients that `optimizer.apply` receives.
        reduced_gradients: Calls of `tape.gradient` whose results are all-reduced at once.
        reduced_updates: Calls of `optimizer.apply` that receive identical gradients on all
            replicas, and so need no all-reduce.
        gradient_all_reduces: The step's own all-reduces that are given gradients.
        weighted_logs: The logged values that are masked means with a replica's own denominator.
        counts: For each `tape.gradient` and `optimizer.apply`, how many operations of each edited
            signature precede it. The real step verifies them.
        gathers: Whether the losses of `compile` are given the global batch.
        all_reduces_in_step: Whether something must be exchanged that cannot be computed from the
            batch ahead of the step. XLA cannot compile such a step.
        has_one_update: Whether the step differentiates one loss, and calls an optimizer once.
        has_several_updates: Whether it calls optimizers more than once.
        has_custom_gradient: Whether it uses `tf.custom_gradient`, which need not be linear.
        replicated_state: The variables, other than weights, that it keeps equal on all replicas.
    """

    edits: Mapping[StepPosition, tuple[InputEdit, ...]] = dataclasses.field(default_factory=dict)
    factors: Mapping[StepPosition, ScaleFactor] = dataclasses.field(default_factory=dict)
    update_factors: Mapping[StepPosition, Sequence[ScaleFactor]] = dataclasses.field(
        default_factory=dict
    )
    reduced_gradients: frozenset[StepPosition] = frozenset()
    reduced_updates: frozenset[StepPosition] = frozenset()
    gradient_all_reduces: frozenset[StepPosition] = frozenset()
    weighted_logs: frozenset[StepPosition] = frozenset()
    counts: Mapping[StepPosition, Mapping[tuple, int]] = dataclasses.field(default_factory=dict)
    gathers: bool = False
    all_reduces_in_step: bool = False
    has_one_update: bool = False
    has_several_updates: bool = False
    has_custom_gradient: bool = False
    replicated_state: Sequence[Any] = ()

    @property
    def positions(self) -> frozenset[StepPosition]:
        """The identifiers of all operations and calls in the step that need a correction."""
        changed = (self.reduced_gradients, self.reduced_updates, self.gradient_all_reduces)
        return frozenset(self.edits).union(self.factors, self.update_factors, *changed)

    @property
    def rescales(self) -> bool:
        """Whether the step has sums over examples, or divides by the number of replicas."""
        edits = (edit for group in self.edits.values() for edit in group)
        has_factors = bool(self.factors or self.update_factors)
        return has_factors or any(edit.treatment is Treatment.RESCALE for edit in edits)

    @property
    def has_denominator(self) -> bool:
        """Whether the denominator of a masked mean replaces the share as the gradients' weight."""
        edits = (edit for group in self.edits.values() for edit in group)
        return any(edit.treatment is Treatment.WEIGHT for edit in edits)

    @property
    def redraws(self) -> bool:
        """Whether the step has random draws that must use the same seed on all replicas."""
        edits = (edit for group in self.edits.values() for edit in group)
        return any(edit.treatment is Treatment.REDRAW for edit in edits)
