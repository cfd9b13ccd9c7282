"""Divides the input of a `fit` again while it trains, if the workers' parts have to change."""

from collections.abc import Callable

import tensorflow as tf

from tf_syncdist.strategies.replica_input.auto_shares import AutoShares
from tf_syncdist.strategies.replica_input.missing_shares import MissingShares
from tf_syncdist.training.balancing.shares import Shares
from tf_syncdist.training.data import input_warnings
from tf_syncdist.training.data.division import rules
from tf_syncdist.training.data.input_plan import InputPlan, InputStart, position_after
from tf_syncdist.training.data.iterators import WorkerDataset
from tf_syncdist.training.keras_hooks.keras_call import KerasCall
from tf_syncdist.training.tf_internals import epoch_iterators
from tf_syncdist.training.tf_internals.datasets import nodes
from tf_syncdist.transport.session.session import Session

# A new iterator reads a pass from its start. The job does not wait for more epochs than this.
_MAX_REREAD_EPOCHS = 3
# Automatic shares are first chosen after this many steps, because an epoch may take hours.
_TRIAL_STEPS = 10
# The job warns if it uses some examples this many times as often as others.
_MAX_IMBALANCE = 1.05


class FitDivision:
    """The workers' parts of the batches of one `fit` that waits for all workers.

    Args:
        session: This worker's session, which holds the current shares.
        call: The `fit`.
        plan: The plan of its input.
        divide: Returns the input with the session's shares, for a shift and a start.
        missing: Chooses the shift.
        auto: Chooses the shares, unless they are constant.
        warn_of_parts: If the workers have fixed parts of a source, logs that their sizes differ.
    """

    def __init__(
        self,
        session: Session,
        call: KerasCall,
        plan: InputPlan,
        divide: Callable[[int, InputStart], WorkerDataset],
        missing: MissingShares,
        auto: AutoShares | None,
        warn_of_parts: Callable[[str], None] | None,
    ) -> None:
        self._session, self._call, self._plan, self._divide = session, call, plan, divide
        self._missing, self._auto = missing, auto
        self._shares, self._shift = session.worker_shares, 0
        self._is_on_trial, self._warn_of_parts = False, warn_of_parts

    def begin_epoch(self, epoch: int) -> None:
        call = self._call
        completed = epoch - call.first_epoch
        is_first = completed == call.input_start.epochs
        shares = self._shares
        if self._auto is not None:
            shares = self._auto.agree(epoch, shares, "" if is_first else self._why_fixed(completed))
            self._is_on_trial = not completed and self._can_change_early()
        later = InputStart(completed, is_late=call.input_start.is_late, is_recovery=False)
        start = call.input_start if is_first else later
        self._use(shares, self._missing.shift(epoch), start, is_in_epoch=False)

    def end_batch(self, batch: int) -> None:
        if self._auto is not None and self._is_on_trial and batch + 1 == _TRIAL_STEPS:
            shares = self._auto.agree(self._call.first_epoch, self._shares, step=_TRIAL_STEPS)
            start = InputStart(steps=_TRIAL_STEPS, is_recovery=False)
            self._use(shares, self._shift, start, is_in_epoch=True)

    def _use(self, shares: Shares, shift: int, start: InputStart, is_in_epoch: bool) -> None:
        self._session.is_first_step |= shares != self._session.worker_shares
        self._session.worker_shares = shares
        if (shares, shift) != (self._shares, self._shift):
            self._shares, self._shift = shares, shift
            dataset = self._divide(shift, start)
            epoch_iterators.replace_dataset(self._call.epoch_iterator, dataset, is_in_epoch)

    def end_epoch(self) -> None:
        self._missing.end_epoch()
        if self._warn_of_parts is not None and self._call.epoch_iterator is not None:
            ratio = epoch_iterators.dataset_of(self._call.epoch_iterator).seeker.imbalance()
            if ratio > _MAX_IMBALANCE:
                self._warn_of_parts(input_warnings.unequal_parts(ratio))
                self._warn_of_parts = None

    def _can_change_early(self) -> bool:
        fit, data = self._call.fit_input(), self._call.data
        lengths = [
            steps for steps in (fit.steps_per_epoch, self._plan.batches) if steps and steps > 0
        ]
        is_long = min(lengths, default=0) >= 2 * _TRIAL_STEPS
        # TensorFlow would discard a partly filled cache, with an alarming message.
        pipeline = nodes.walk(data) if isinstance(data, tf.data.Dataset) else ()
        has_cache = any(nodes.kind(node) in nodes.CACHES for node in pipeline)
        return is_long and fit.reads_single_steps and not has_cache and self._can_reread()

    def _can_reread(self) -> bool:
        data = self._call.data
        if isinstance(data, tf.data.Dataset):
            return not self._plan.agrees_on_end and rules.can_be_reread(data)
        return bool(self._call.examples)

    def _why_fixed(self, epochs: int) -> str:
        """Returns why a new iterator cannot continue the input after some epochs, or ""."""
        call, fit = self._call, self._call.fit_input()
        _, batches = position_after(epochs, fit, self._plan.batches)
        if not batches or call.examples:
            return ""
        if not self._can_reread():
            return "`steps_per_epoch` continues an input that cannot be read a second time"
        if batches > _MAX_REREAD_EPOCHS * (fit.steps_per_epoch or 0):
            return f"{batches} batches of the input would have to be read a second time"
        return ""
