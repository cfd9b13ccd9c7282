"""Connects the inputs of a worker to its job: their common order, their checks and their ends."""

import contextlib
import dataclasses
import functools
import itertools
import logging
from collections.abc import Callable, Iterator
from typing import Any

import tensorflow as tf

from tf_syncdist.data import input_warnings, sharding
from tf_syncdist.data.batches.fingerprints import InputCheck
from tf_syncdist.data.batches.fingerprints import describe as describe
from tf_syncdist.data.batches.rotation import Rotation
from tf_syncdist.data.division.rules import Rules
from tf_syncdist.data.division.streams import RandomStreams
from tf_syncdist.data.order.agreement import OrderAgreement as OrderAgreement
from tf_syncdist.data.order.input_order import InputOrder
from tf_syncdist.data.order.ordered_pipeline import OrderedPipeline
from tf_syncdist.data.order.python_code import derive_seed
from tf_syncdist.data.order.state_journal import END, PASS, StateJournal
from tf_syncdist.data.order.summary import summarize
from tf_syncdist.data.passes import Passes
from tf_syncdist.data.skipping import SkippingInput
from tf_syncdist.data.sources import source_plan
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.session.session import Session

_log = logging.getLogger("tf_syncdist")


class JobInputs:
    """The state that all distributed inputs of one worker share.

    Args:
        session: The worker's session.
        controller: The strategy's step controller.

    Attributes:
        on_uneven_batch: Called when a custom loop gets a batch that does not divide evenly.
    """

    def __init__(self, session: Session, controller: Any) -> None:
        self.session = session
        self.controller = controller
        self.on_uneven_batch: Callable[[], None] = lambda: None
        self._numbers = itertools.count()

    def open(
        self,
        dataset: tf.data.Dataset,
        order: InputOrder,
        steps_per_epoch: int | None = None,
        spare_iterators: int = 0,
        source: source_plan.SourcePlan | None = None,
        has_turns: bool = False,
    ) -> "OpenInput":
        """Sets up the sharding of a dataset, and the order in which all workers read it."""
        dataset = sharding.in_order(dataset)
        pipeline = OrderedPipeline(
            order, dataset, spare_iterators, whole_batches=source is not None
        )
        summary = summarize(dataset, sharding.is_per_worker(dataset))
        if source is not None:
            # The plan depends on the sizes of files, which must be the same on all hosts.
            summary.sources ^= source_plan.signature(source)
            summary.owners = derive_seed([cut.owners for cut in source_plan.cuts_of(source)])
        summary.has_turns, summary.has_threads = has_turns, order.has_threads

        def send(batch: pb.FirstBatch) -> None:
            # A pipeline that still reads ahead no longer has the common random state.
            if not order.is_finished:
                self.session.input_reports.send_batch(batch)

        check = InputCheck(order.key, send, summary, steps_per_epoch)
        rules = Rules(dataset, pipeline.randomness, defers_python=order.may_divide_python)
        streams = RandomStreams(order.worker, next(self._numbers))
        return OpenInput(pipeline, rules, streams, check, self.count_steps)

    def passes_over(
        self, dataset: tf.data.Dataset, order: InputOrder, can_checkpoint: bool
    ) -> Passes:
        """Returns the passes over a dataset that the script has created for this worker."""
        pipeline = OrderedPipeline(order, dataset)
        return Passes(pipeline, self.count_steps, can_checkpoint=can_checkpoint)

    @contextlib.contextmanager
    def sharing_random_states(self, fit: int, journal: StateJournal) -> Iterator[None]:
        """Returns a context in which a worker that skips batches gets a peer's random states."""
        transfer, controller = self.session.fit_results, self.controller
        journal.fetch = functools.partial(transfer.fetch, fit)
        journal.has_cutoff = not self.session.config.waits_for_all
        journal.is_behind = lambda: controller.is_ahead or self.is_replayed(self.count_steps())
        with contextlib.ExitStack() as stack:
            for kind in (PASS, END):
                read = functools.partial(journal.read, kind)
                stack.enter_context(transfer.serving(fit, kind, read))
            yield

    def count_steps(self) -> int:
        return int(self.controller.run)

    def count_missed_steps(self) -> int:
        """Returns the distance to the last step that was surely over when this worker connected."""
        return int(self.session.wait_started().run) - 2 - self.count_steps()

    def is_replayed(self, step: int) -> bool:
        return bool(self.controller.replays(step))

    def knows_end_of_pass(self, step: int) -> bool:
        """Returns whether the job is still in the pass that contains `step`, or records its end."""
        state = self.session.job_state.message
        ends = (one for one in state.decided if one.kind == pb.PASS_ENDS)
        return state.entered_pass <= step or any(one.about <= step < one.step for one in ends)

    def announce(self, text: str) -> None:
        """Logs a message that all workers have, on one of them."""
        if self.controller.notices.speaks_for_job:
            _log.warning(text)

    def warn_of_padding(self) -> None:
        self.controller.say_once(input_warnings.REPEATED_EXAMPLES, is_common=False)

    def watch(
        self,
        dataset: tf.data.Dataset,
        ends: bool,
        is_common: bool = False,
        skips: bool = False,
        is_short: Callable[[], bool] = bool,
        must_read: Callable[[int], bool] = lambda index: False,
    ) -> tf.data.Dataset:
        """Lets workers agree on the end of an input, and skip the input of replayed steps.

        Args:
            dataset: This worker's batches.
            ends: Whether the input ends at a step that is not known in advance.
            is_common: Whether it has the same length on all workers.
            skips: Whether a worker that is behind skips batches.
            is_short: See `BatchChooser`.
            must_read: See `BatchChooser`.
        """
        if not (ends or skips):
            return dataset
        chooser = SkippingInput(
            self.session, self.controller, ends, is_common, skips, is_short, must_read
        )
        return chooser.watch(dataset)


@dataclasses.dataclass(frozen=True)
class OpenInput:
    """Everything that is needed to divide one dataset and to read it in the common order."""

    pipeline: OrderedPipeline
    rules: Rules
    streams: RandomStreams
    check: InputCheck
    count_steps: Callable[[], int]

    def passes(
        self,
        creates_own: bool = False,
        can_checkpoint: bool = False,
        rotation: Rotation | None = None,
    ) -> Passes:
        return Passes(
            self.pipeline,
            self.count_steps,
            self.check,
            creates_own,
            can_checkpoint,
            rotation,
            self.streams.states,
        )
