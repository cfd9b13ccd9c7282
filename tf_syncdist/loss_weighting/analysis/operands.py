"""The inputs of one operation, which the rules convert to the forms that it needs."""

import dataclasses
from collections.abc import Sequence

import tensorflow as tf

from tf_syncdist.loss_weighting.analysis import ragged
from tf_syncdist.loss_weighting.analysis.assumptions import LayerAssumptions
from tf_syncdist.loss_weighting.analysis.plan import (
    SUMMED,
    UNSCALED,
    InputEdit,
    ScaleFactor,
    StepPosition,
    Treatment,
)
from tf_syncdist.loss_weighting.analysis.values import Form, History, Obstacle, TensorValue, merged
from tf_syncdist.tf_internals import op_types

_INTEGER_ARITHMETIC = """Add AddV2 Equal Greater GreaterEqual Less LessEqual Maximum Minimum
    NotEqual Sub""".split()


@dataclasses.dataclass
class AnalysisState:
    """What all operations of one analysis share.

    Attributes:
        may_all_reduce: Whether the step can communicate within what it differentiates.
        knows_positions: See `StepTrace`.
        divisions: The `id`s of the operations that keep the replica's own denominator; see
            `masked_mean.py`.
        outer_tensors: In a function or a branch, the `id`s of the tensors that the step has
            computed outside of it, where they can be all-reduced. Otherwise `None`.
        missed_all_reduces: How often an all-reduce was needed where it is not possible.
        needed_gradients: The calls of `tape.gradient` whose results must be the global ones.
        assumes_batch_size: Whether a multiple of the number of replicas was taken for the size
            of the global batch.
        assumptions: What the analysis has taken for granted about layers.
    """

    may_all_reduce: bool
    knows_positions: bool = False
    divisions: frozenset[int] = frozenset()
    outer_tensors: set[int] | None = None
    missed_all_reduces: int = 0
    needed_gradients: set[StepPosition] = dataclasses.field(default_factory=set)
    assumes_batch_size: bool = False
    assumptions: LayerAssumptions = dataclasses.field(default_factory=LayerAssumptions)

    def factor_to_remove(self, value: TensorValue) -> ScaleFactor:
        """Returns the factor by which a replica's value differs from the single-process value."""
        factor = value.factor
        if value.form is Form.PARTIAL and factor.rows > 0 > factor.replicas:
            # A sum that is divided by `per_replica_batch_size * num_replicas_in_sync`.
            self.assumes_batch_size = True
            return factor._replace(replicas=0)
        return factor


class Operands:
    """Records the edits that give an operation suitable inputs.

    Args:
        op: The operation.
        values: What is known of its inputs.
        position: Its position; `None` if it cannot be edited.
        state: The state of the analysis.

    Attributes:
        values: What is known of the inputs after the edits so far.
    """

    def __init__(
        self,
        op: tf.Operation,
        values: Sequence[TensorValue],
        position: StepPosition | None,
        state: AnalysisState,
    ) -> None:
        self.op, self.values, self.state = op, list(values), state
        self._position = position

    @property
    def history(self) -> History:
        return merged(value.history for value in self.values)

    def indices(self, form: Form) -> list[int]:
        return [index for index, value in enumerate(self.values) if value.form is form]

    def rescale(self, index: int) -> None:
        """Plans to rescale input `index` to the scale that it has in a single process."""
        value = self.values[index]
        if value.factor == UNSCALED:
            return
        if value.is_zero:
            self.values[index] = value.but(factor=UNSCALED)
        elif value.form is Form.PARTIAL and not self.op.inputs[index].dtype.is_floating:
            # An integer would be rounded on each replica.
            self.replicate(index)
        else:
            self._edit(index, Treatment.RESCALE)

    def replicate(self, index: int) -> None:
        """Plans the all-reduce or rescaling that gives an input its single-process value."""
        value = self.values[index]
        if value.form is not Form.PARTIAL:
            self.rescale(index)
        elif id(self.op) in self.state.divisions and index == 1 and self._position is not None:
            # The denominator defines the replica's share, and so keeps its factor as a size does.
            edit = InputEdit(self._position, index, Treatment.WEIGHT)
            weighted = value.inheriting(History(edits=frozenset({edit})))
            self.values[index] = weighted.but(form=Form.REPLICATED)
        elif value.history.gradients:
            # The analysis is repeated with gradients that are reduced where the tape returns them.
            self.state.needed_gradients |= value.history.gradients
            self.values[index] = value.but(form=Form.REPLICATED, factor=UNSCALED)
            self._doubt(index, Obstacle.NEEDS_ALL_REDUCE)
        else:
            self.all_reduce(index, Treatment.ALL_REDUCE)
            self.values[index] = self.values[index].but(form=Form.REPLICATED)

    def all_reduce(self, index: int, treatment: Treatment) -> bool:
        """Plans a collective, such as an all-reduce, on an input; returns whether it can run."""
        value = self.values[index]
        outer = self.state.outer_tensors
        is_possible = self.state.may_all_reduce and (
            outer is None
            or (treatment is Treatment.ALL_REDUCE and id(self.op.inputs[index]) in outer)
        )
        # The shapes of a guessed value may differ between replicas.
        if is_possible and value.history.doubt is None:
            self._edit(index, treatment)
            return True
        self.state.missed_all_reduces += not is_possible
        is_guessed_integer = value.history.doubt and self.op.inputs[index].dtype.is_integer
        if is_guessed_integer and False in ragged.uses_as_number(self.op):
            # It may be a size, for which an estimate of the global value would be out of range.
            self.values[index] = value.but(factor=UNSCALED)
        elif value.factor != UNSCALED:
            self._edit(index, Treatment.RESCALE)
        doubt = History(value.doubted(Obstacle.NEEDS_ALL_REDUCE, self.op).history.doubt)
        if doubt.doubt is not None and doubt.doubt.op is self.op:
            # The replica's own estimate takes the place of the global value, with all its edits.
            doubt = History(doubt.doubt._replace(edits=frozenset()))
        self.values[index] = self.values[index].inheriting(doubt)
        return False

    def count_as_number(self, index: int) -> None:
        """Reclassifies an input that holds the local batch size from a shape to a number."""
        self.values[index] = as_number(self.values[index])

    def note_draws(self) -> None:
        """Records how each input that is a random draw could be made the same on all replicas."""
        for index, value in enumerate(self.values):
            if value.distribution and self._position is not None:
                edit = InputEdit(
                    self._position, index, Treatment.REDRAW, distribution=value.distribution
                )
                redrawn = value.inheriting(History(redraws=frozenset({edit})))
                self.values[index] = redrawn.but(distribution="")

    def _edit(self, index: int, treatment: Treatment) -> None:
        value = self.values[index]
        self.values[index] = value.but(factor=UNSCALED)
        if self._position is None or self._may_be_shape(index):
            # An integer may only be the bound of a loop over this replica's examples.
            is_number = self.op.inputs[index].dtype.is_floating
            self._doubt(
                index, Obstacle.NEEDS_RESCALING if is_number else Obstacle.UNKNOWN_OPERATION
            )
            return
        factor = self.state.factor_to_remove(value)
        edit = InputEdit(self._position, index, treatment, factor, value.axis)
        self.values[index] = self.values[index].inheriting(History(edits=frozenset({edit})))

    def _doubt(self, index: int, obstacle: Obstacle) -> None:
        self.values[index] = self.values[index].doubted(obstacle, self.op)

    def _may_be_shape(self, index: int) -> bool:
        """Returns whether an integer may size a tensor of this replica, and so must stay local."""
        if (
            self.op.inputs[index].dtype.is_floating
            or self.values[index].form is not Form.REPLICATED
        ):
            return False
        if self.op.type not in _INTEGER_ARITHMETIC:
            return self.op.type not in op_types.ASSIGNMENTS
        result = self.op.outputs[0]
        ends_as_number = all(
            user.outputs[0].dtype.is_floating
            if user.type == "Cast"
            else user.type in op_types.ASSIGNMENTS
            for user in result.consumers()
        )
        return not (result.dtype.is_bool or ends_as_number)


def as_number(count: TensorValue) -> TensorValue:
    """Classifies a local example count that is used in arithmetic rather than as a shape."""
    form = Form.PARTIAL if count.layout.is_selected else Form.REPLICATED
    return TensorValue(form, SUMMED, count.history)
