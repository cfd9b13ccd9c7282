"""Worker-side coordination outside rounds: stop requests and the end of the input."""

import math
from typing import Any

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.session.absent_workers import check_can_return
from tf_syncdist.transport.session.link import Link, SessionPart

# The last collective of a `fit`. Once it has closed, the `fit` can no longer fail for all workers.
FIT_END = Collective("end of fit")


class EndsClient(SessionPart):
    """The worker's side of agreeing on where a `fit`, an input pass and the job end.

    An *input pass* is one iteration of the job over its training input. All workers number passes
    and `fit` calls identically, starting at 0, and end each pass at the same step.

    TensorFlow's threads call these methods, possibly for a step ahead of the current one.
    """

    def __init__(self, link: Link) -> None:
        super().__init__(link)
        # This worker's current input pass, as last sent to the aggregator.
        self._entered = pb.EnterPass()

    def wish_stop(self, fit: int, step: int, waits: bool = False) -> None:
        """Asks the aggregator to choose the step at which a `fit` stops, and to notify all workers.

        Args:
            fit: The number of the `fit`.
            step: How many steps this worker has done.
            waits: Whether to wait for the decision. Only then can training stop at this step.
        """
        link, request = self._link, pb.StopRequest(fit=fit, step=step, waits=waits)

        def is_decided() -> bool:
            return link.job_state.step_of(pb.FIT_STOPS, fit) is not None

        with self._changed:
            link.say("stop", is_decided, stop_request=request)
            if waits:
                link.wait(is_decided, "the decision to stop training", gives_state=lambda: True)

    def request_checkpoint(self, fit: int, step: int, waits: bool) -> None:
        """Asks the aggregator for the step of a checkpoint. See `wish_stop` for the arguments."""
        link, request = self._link, pb.StopRequest(fit=fit, step=step, waits=waits, checkpoint=True)

        def is_decided() -> bool:
            state = link.job_state
            is_known = state.step_of(pb.CHECKPOINT_DUE, fit) is not None
            return is_known and not state.is_due(pb.CHECKPOINT_DUE, fit, step - 1)

        with self._changed:
            link.say("checkpoint", is_decided, stop_request=request)
            if waits:
                link.wait(is_decided, "the step of the next checkpoint", gives_state=lambda: True)

    def announce_grace(self, seconds: float) -> None:
        """Asks all services to outlast a SIGTERM by some seconds, for this worker's checkpoint."""
        with self._changed:
            grace = pb.TerminationGrace(seconds=seconds)
            self._link.say("grace", to_all=True, termination_grace=grace)

    def report_failure(self, fit: int, error: pb.RaisedError, waits: bool) -> None:
        """Reports an exception in a `fit`; if `waits`, blocks until the aggregator confirms."""
        last = FIT_END.at(None, fit).header().key
        link, request = self._link, pb.StopRequest(fit=fit, error=error, last_collective=last)

        def is_decided() -> bool:
            return link.job_state.step_of(pb.FIT_FAILS, fit) is not None

        with self._changed:
            link.say("stop", is_decided, stop_request=request)
            if waits:
                link.wait(is_decided, "the aggregator to confirm that training has failed")

    def label_fit(self, fit: int, label: int) -> None:
        """Publishes the label by which a restarted worker recognizes a `fit`."""
        link, message = self._link, pb.FitLabel(fit=fit, label=label)
        with self._changed:
            link.say("label", lambda: fit in link.job_state.labels, fit_label=message)

    def complete_fit(self, fit: int, step: int) -> None:
        """Reports the end of a `fit`, so that workers that are behind restore its result."""
        link = self._link

        def is_recorded() -> bool:
            return link.job_state.step_of(pb.FIT_COMPLETES, fit) is not None

        with self._changed:
            link.say("completed", is_recorded, fit_completed=pb.FitCompleted(fit=fit, step=step))

    def report_epoch(self, begun: pb.EpochBegun) -> None:
        """Reports the start of an epoch, so that rejoining workers know where to resume."""
        link = self._link
        with self._changed:
            link.say("epoch", lambda: not link.job_state.lacks(begun), epoch_begun=begun)

    def begin_pass(self, before: int | None, step: int) -> int:
        """Returns the first step of the next input pass, which also serves as the pass's ID.

        Waits until a majority has left the previous pass. A partitioned worker may be the only one
        to have executed that pass's last step, in which case the other workers end the pass
        earlier.

        Args:
            before: The previous pass, if there was one.
            step: This worker's current step. The other workers may have started the pass some steps
                earlier if they did not wait for this worker.
        """
        with self._changed:
            state = self._link.job_state
            if before is None:
                # If this process was restarted, the other workers may be in the middle of a pass.
                return state.pass_at(step)
            if state.step_of(pb.PASS_ENDS, before) is not None:
                self._link.wait(
                    lambda: state.message.entered_pass > before or state.job_over is not None,
                    "a majority of the workers to finish their pass over the input",
                    gives_state=lambda: step <= self._link.exchanges.finished,
                    is_prefetch=lambda: step > self._link.exchanges.finished,
                )
            input_pass, last = step, before
            while last < (end := state.step_of(pb.PASS_ENDS, last) or 0) <= step:
                input_pass = last = end
            return input_pass

    def enter_step(self, input_pass: int, step: int) -> bool:
        """Enters `input_pass`, and returns whether `step` comes before the end of that pass."""
        with self._changed:
            self._link.check()
            self.enter_pass(input_pass)
            return not self._has_ended(input_pass, step)

    def enter_pass(self, input_pass: int, **end: Any) -> None:
        """Notifies the shards that this worker is in `input_pass`; ends waits in earlier passes.

        Args:
            **end: Fields of `EnterPass` that state where this worker's input ends. Any thread may
                report them as soon as they are known.
        """
        message = pb.EnterPass(input_pass=input_pass, **end)
        with self._changed:
            if _order(message) > _order(self._entered):
                self._entered = message
                self._link.say("pass", to_all=True, enter_pass=message)
                self._changed.notify_all()

    def wait_without_input(self, input_pass: int, step: int) -> bool:
        """Blocks a worker without input until peers complete `step` or the input pass ends.

        Returns:
            Whether the pass ended before that step. If not, this worker must replay the step.
        """
        all_reduces = self._link.exchanges

        def is_settled() -> bool:
            if not self._entered.is_common:
                check_can_return(self._link)
            over = self._link.job_state.job_over
            is_over = all_reduces.is_over(step) or (over is not None and over.step <= step)
            return is_over or self._has_ended(input_pass, step)

        with self._changed:
            what = (
                f"the other workers to complete round {step} or run out of input (this worker has "
                "no input left; with inputs of unequal length, each batch needs a step of its own)"
            )
            # Serve state requests only between steps; during a step, its own thread serves them.
            self._link.wait(
                is_settled,
                what,
                gives_state=lambda: step <= all_reduces.finished,
                is_prefetch=lambda: step > all_reduces.finished,
            )
            return self._has_ended(input_pass, step) or not all_reduces.is_over(step)

    def _has_ended(self, input_pass: int, step: int) -> bool:
        end = self._link.job_state.step_of(pb.PASS_ENDS, input_pass)
        return input_pass < self._entered.input_pass or (end is not None and end <= step)


def _order(message: pb.EnterPass) -> tuple[int, float]:
    """Returns a sort key by which a newer `EnterPass` message supersedes an older one."""
    return message.input_pass, -message.end if message.HasField("end") else -math.inf
