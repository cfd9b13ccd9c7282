"""Determines at which points of a `fit` a divided source can be dealt by other shares."""

import tensorflow as tf

from tf_syncdist.data.call_input import CallInput
from tf_syncdist.data.input_plan import (
    UNKNOWN_LENGTH,
    ChangeLimit,
    Division,
    InputPlan,
    InputStart,
    position_after,
)
from tf_syncdist.data.seeking.pipeline_facts import can_be_restarted
from tf_syncdist.data.sources import trial_split
from tf_syncdist.data.sources.source_plan import SourcePlan, without_last_repeat
from tf_syncdist.tf_internals import epoch_iterators
from tf_syncdist.tf_internals.grain_datasets import is_grain

_UNREPEATABLE = "`steps_per_epoch` continues an input that cannot be read a second time"
_ENDLESS = "the input is endless, so its workers never complete a pass together"
# Keras ends each later pass at its count of the first one, and other parts may need more steps.
_UNKNOWN_PASSES = (
    "the input's length is unknown, so with `steps_per_epoch` all its passes must keep the parts "
    "of the first one"
)
_WITHIN_PASS = "the current pass over the input is not complete"


class ChangeLimits:
    """The limits for the training input of one `fit`.

    Args:
        call: The `fit`.
        plan: The plan of its input.
        source: Where its pipeline is cut into equal parts, if it is.
    """

    def __init__(self, call: CallInput, plan: InputPlan, source: SourcePlan | None) -> None:
        self._call, self._plan, self._source = call, plan, source
        self._has_own_source = plan.division is Division.OWN_SOURCE

    @property
    def is_endless(self) -> bool:
        """Whether one iterator serves all epochs, and the workers' passes end at other steps."""
        return self._source is not None and self._plan.batches == tf.data.INFINITE_CARDINALITY

    def at(self, start: InputStart) -> ChangeLimit:
        """Returns the limit at the start of an epoch, or where a resumed job starts."""
        fit, length = self._call.fit_input(), self._plan.batches
        _, batches = position_after(start.epochs, fit, length)
        if not (self._has_own_source and (batches or start.steps)):
            return ChangeLimit()
        if start.steps or length >= 0 or fit.python_batches is not None:
            return ChangeLimit(_WITHIN_PASS, follows_members=False)
        if not self._can_restart():
            return ChangeLimit(_UNREPEATABLE, follows_members=False, is_permanent=True)
        why = _UNKNOWN_PASSES if length == UNKNOWN_LENGTH else _ENDLESS
        if length == UNKNOWN_LENGTH and not self._is_in_first_pass():
            # The number of epochs gives the position only until the input has ended once.
            return ChangeLimit(why, follows_members=False, is_permanent=True)
        # The new parts would be dealt from a pass that the workers have partly read.
        return ChangeLimit(why, mixes_pass=True)

    def _is_in_first_pass(self) -> bool:
        iterator = self._call.epoch_iterator
        return iterator is not None and not epoch_iterators.dataset_of(iterator).passes.number

    def _can_restart(self) -> bool:
        """Returns whether a new iterator can reach the position, as a restarted worker's does."""
        data = self._call.data
        return can_be_restarted(data) if isinstance(data, tf.data.Dataset) else is_grain(data)

    def allows_head(self, num_workers: int) -> bool:
        """Returns whether the first pass over a divided source can be split; see `trial_split`."""
        if self._source is None or not (self._plan.is_open_ended or self.is_endless):
            return False
        steps = 2 * trial_split.head_steps(num_workers)
        return self._may_have(steps) and trial_split.can_split(self._source)

    def _may_have(self, steps: int) -> bool:
        """Returns whether an epoch may have some steps, each of which reads its own batch."""
        fit = self._call.fit_input()
        _, length = (self._source and without_last_repeat(self._source)) or (
            None,
            self._plan.batches,
        )
        lengths = [each for each in (fit.steps_per_epoch, length) if each and each > 0]
        return fit.reads_single_steps and min(lengths, default=steps) >= steps
