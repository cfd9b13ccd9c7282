"""Connects the inputs of a worker to its job: their common order, their checks and their ends."""

import collections
import contextlib
import dataclasses
import functools
import itertools
import logging
import secrets
from collections.abc import Callable, Iterator
from typing import Any

import tensorflow as tf

from tf_syncdist.data import input_warnings, sharding
from tf_syncdist.data.batches.fingerprints import InputCheck
from tf_syncdist.data.batches.fingerprints import describe_own as describe_own
from tf_syncdist.data.batches.rotation import Rotation
from tf_syncdist.data.batches.tally import ExampleTally
from tf_syncdist.data.division.rules import Rules
from tf_syncdist.data.division.streams import RandomStreams
from tf_syncdist.data.order.agreement import OrderAgreement as OrderAgreement
from tf_syncdist.data.order.input_order import InputOrder
from tf_syncdist.data.order.ordered_pipeline import OrderedPipeline
from tf_syncdist.data.order.python_code import derive_seed
from tf_syncdist.data.order.state_journal import KINDS, Boundary, StateJournal, States
from tf_syncdist.data.order.summary import summarize
from tf_syncdist.data.passes import Passes
from tf_syncdist.data.skipping import SkippingInput
from tf_syncdist.data.sources import record_files, source_plan
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.tf_internals.datasets import nodes
from tf_syncdist.transport.collectives.description import Collective, Yields
from tf_syncdist.transport.session.session import Session

_log = logging.getLogger("tf_syncdist")

# Any worker's states keep the order common, but only the chief's include all draws of one process.
# A chief that is catching up may wait for a peer's states instead, so the wait for it is limited.
_OF_LOWEST = Collective("random states", pb.WAIT_FOR_CUTOFF, Yields.FIRST)
_OF_CHIEF = dataclasses.replace(_OF_LOWEST, wait=pb.WAIT_FOR_ALL, among=[0], patience_seconds=10.0)
# The coordinator answers it after all earlier messages of the same worker.
_RECEIPT = Collective("receipt for a pass", pb.WAIT_FOR_NONE)


class JobInputs:
    """The state that all distributed inputs of one worker share.

    Args:
        session: The worker's session.
        controller: The strategy's step controller.
        check_input: Raises the error that the coordinator has found in an input, if any.

    Attributes:
        on_uneven_batch: Called when a custom loop gets a batch that does not divide evenly.
    """

    def __init__(self, session: Session, controller: Any, check_input: Callable[[], None]) -> None:
        self.session, self._check_input = session, check_input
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
        is_sample: bool = True,
    ) -> OpenInput:
        """Sets up the sharding of a dataset, and the order in which all workers read it.

        `is_sample` says whether an epoch need not use each example of a worker's own data once.
        """
        dataset = sharding.in_order(dataset)
        pipeline = OrderedPipeline(
            order, dataset, spare_iterators, whole_batches=source is not None
        )
        summary = summarize(dataset, sharding.is_per_worker(dataset))
        if source is not None:
            # The plan depends on the sizes of files, which must be the same on all hosts.
            summary.sources ^= source_plan.signature(source)
            summary.owners = derive_seed([cut.owners for cut in source_plan.cuts_of(source)])
        summary.file_bytes = 0 if summary.is_per_worker else record_files.local_bytes(dataset)
        summary.has_turns, summary.has_threads = has_turns, order.has_threads

        def send(batch: pb.FirstBatch) -> None:
            # A pipeline that still reads ahead no longer has the common random state.
            if not order.is_finished:
                self.session.input_reports.send_batch(batch)

        tally = None
        needs_tally = not is_sample if summary.is_per_worker else _has_python_order(dataset, order)
        if needs_tally:
            tally = self._tally(order, summary.is_per_worker, steps_per_epoch)
        check = InputCheck(order.key, send, summary, steps_per_epoch, tally)
        rules = Rules(dataset, pipeline.randomness, defers_python=order.may_divide_python)
        streams = RandomStreams(order.worker, next(self._numbers))
        return OpenInput(pipeline, rules, streams, check, self.count_steps)

    def _tally(self, order: InputOrder, is_own: bool, batches: int | None) -> ExampleTally:
        def send(number: int, examples: pb.ExampleSketch) -> None:
            summary = pb.PassSummary(
                key=order.key, input_pass=number, is_own=is_own, examples=examples
            )
            if not order.is_finished:
                self.session.input_reports.send_pass(summary)

        return ExampleTally(send, batches, order.has_threads and not is_own)

    def checked(self, own_batches: tf.data.Dataset, key: int) -> tf.data.Dataset:
        """Returns the result of a dataset function, and compares it with other workers' batches."""
        send, summary = self.session.input_reports.send_batch, pb.InputSummary(is_per_worker=True)
        return InputCheck(key, send, summary).of_own_batches(own_batches)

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
        journal.broadcast = self._broadcaster(fit)
        journal.has_cutoff = not self.session.config.waits_for_all
        journal.is_behind = lambda: controller.step.is_ahead or self.is_replayed(self.count_steps())
        with contextlib.ExitStack() as stack:
            for kind in KINDS:
                read = functools.partial(journal.read, kind)
                stack.enter_context(transfer.serving(fit, kind, read))
            yield

    def _broadcaster(self, fit: int) -> Callable[[Boundary, States | None], States | None]:
        collective = _OF_CHIEF if self.session.config.waits_for_all else _OF_LOWEST
        # Keras reaches some boundaries twice, with callbacks in between.
        visits: collections.Counter[tuple] = collections.Counter()

        def broadcast(boundary: Boundary, states: States | None) -> Any:
            # A collective may name only a step that this worker has reported as complete.
            with self.controller.up_to_date():
                step = self.count_steps()
            visits[boundary, step] += 1
            index = derive_seed(boundary, step, visits[boundary, step])
            return self.session.collectives.broadcast(collective.at(step, fit, index), states)

        return broadcast

    def check_pass(self) -> None:
        """Waits for the coordinator's verdict on a pass, after which a loop may take no step."""
        receipt = _RECEIPT.at(None, self.session.config.worker, secrets.randbits(63))
        self.session.collectives.barrier(receipt)
        self._check_input()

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
        self.controller.notices.say_once(input_warnings.REPEATED_EXAMPLES, is_common=False)

    def warn_of_unweighted_batches(self) -> None:
        self.controller.notices.say_once(input_warnings.UNWEIGHTED_BATCHES, is_common=False)

    def watch(
        self,
        dataset: tf.data.Dataset,
        ends: bool,
        is_common: bool = False,
        skips: bool = False,
        **options: Any,
    ) -> tf.data.Dataset:
        """Lets workers agree on the end of an input, and skip the input of replayed steps.

        Args:
            dataset: This worker's batches.
            ends: Whether the input ends at a step that is not known in advance.
            is_common: Whether it has the same length on all workers.
            skips: Whether a worker that is behind skips batches.
            **options: Further arguments of `BatchChooser`.
        """
        if not (ends or skips):
            return dataset
        chooser = SkippingInput(self.session, self.controller, ends, is_common, skips, **options)
        return chooser.watch(dataset)


def _has_python_order(dataset: tf.data.Dataset, order: InputOrder) -> bool:
    """Returns whether Python code may order the examples, and they can be compared as a whole."""
    # One branch of a `zip` may be shuffled on purpose, as for random negatives.
    has_branches = any(nodes.kind(node) == "Zip" for node in nodes.walk(dataset))
    return order.has_python_code and not order.may_divide_python and not has_branches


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
