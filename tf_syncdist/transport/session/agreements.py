"""What workers agree on outside rounds: gathers, where training stops, and where input ends."""

import math
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from tf_syncdist.errors import ServiceError
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.session.link import Link, SessionPart
from tf_syncdist.transport.session.shard_link import ShardLink
from tf_syncdist.transport.wire import messages

_NOTHING = np.empty(0)


class Gathered(NamedTuple):
    """What the contributors' values come to, and the rest of a `GatherResult` of the contract."""

    values: np.ndarray
    contributors: Sequence[int]
    reference: int
    hashes: Sequence[int]
    stop: bool


class GathersClient(SessionPart):
    """The part of a session that is about gathers."""

    def __init__(self, link: Link) -> None:
        super().__init__(link)
        link.route(gather_result=self._on_gather_result)
        self._gathered: dict[tuple[int, int], tuple[pb.GatherResult, memoryview]] = {}
        self._awaited: tuple[int, int] | None = None

    def gather(
        self, kind: Any, serial: int, run: int, values: np.ndarray = _NOTHING, **more: Any
    ) -> Gathered:
        """Takes part in a gather and waits for what comes of it, perhaps without this worker.

        Args:
            serial: Which one of that kind, counted alike by every worker.
            run: How many runs this worker has done.
            values: float64 vector, summed over the workers but for its end.
            **more: What else a `Gather` of the contract says.
        """
        body = pb.Gather(kind=kind, serial=serial, run=run, **more)
        vector = np.ascontiguousarray(values, "<f8")
        with self._changed:
            if not self.has_gathered(kind, serial):
                self._link.say("gather", payload=vector.data.cast("B"), gather=body)
            self._awaited = (kind, serial)
            name = pb.GatherKind.Name(kind).lower()
            what = f"the other workers' part in gather {serial} ({name}) after run {run}"
            while (gathered := self._find(kind, serial)) is None:
                self._link.wait(lambda: self.has_gathered(kind, serial), what, lambda: True)
            self._awaited = None
            self._link.said.pop("gather", None)
        found, payload = gathered
        total = np.frombuffer(payload, "<f8")
        if total.size != values.size:
            raise ServiceError(f"Expected {values.size} gathered values. Received: {total.size}.")
        hashes = tuple(found.hashes)
        return Gathered(total, tuple(found.contributors), found.reference, hashes, found.stop)

    def has_gathered(self, kind: int, serial: int) -> bool:
        """Returns whether the others have told already what came of a gather."""
        with self._changed:
            return self._find(kind, serial) is not None

    def _find(self, kind: int, serial: int) -> tuple[pb.GatherResult, memoryview] | None:
        chosen = self._link.job_state.choice(kind, serial)
        return chosen or self._gathered.get((kind, serial))

    def _on_gather_result(
        self, shard: ShardLink, message: pb.GatherResult, payload: memoryview
    ) -> None:
        # What others gathered after runs that this worker is past is of no use to it any more. The
        # last of each kind is for a service that is started again.
        self._gathered = {
            key: (m, p)
            for key, (m, p) in self._gathered.items()
            if m.run >= self._link.exchanges.finished
            or key == self._awaited
            or m.kind != message.kind
        }
        self._gathered[message.kind, message.serial] = (message, payload)

    def give_stored(self, shard: ShardLink) -> None:
        for message, payload in self._gathered.values() if shard.is_first else ():
            stored = messages.encode(pb.ToAggregator(stored_gather=message), payload)
            shard.connection.send(stored)


class EndsClient(SessionPart):
    """The part of a session that is about the end: of a training, an input pass and the job.

    An *input pass* is one iteration of the job over its training input. All workers count passes
    alike from 0, and trainings (`fit`) too, and all of them end a pass at the same number of runs.

    TensorFlow's threads call these methods, perhaps for a run ahead of the one in progress.
    """

    def __init__(self, link: Link) -> None:
        super().__init__(link)
        # In which pass this worker is. Older ones are done with.
        self._said = pb.EnterPass()

    def wish_stop(self, fit: int, run: int, waits: bool = False) -> None:
        """Requests that a `fit` stops; the service decides where, and tells every worker.

        Args:
            fit: The number of the `fit`.
            run: How many steps this worker has done.
            waits: Whether to wait for the decision. Only then can training stop at this step.
        """
        link, request = self._link, pb.StopRequest(fit=fit, run=run, waits=waits)

        def is_decided() -> bool:
            return link.job_state.run_of(pb.FIT_STOPS, fit) is not None

        with self._changed:
            link.say("stop", is_decided, stop_request=request)
            if waits:
                link.wait(is_decided, "the decision to stop training", gives_state=lambda: True)

    def request_checkpoint(self, fit: int, run: int, waits: bool) -> None:
        """Asks the service to choose a step for a checkpoint. See `wish_stop` for the arguments."""
        link, request = self._link, pb.StopRequest(fit=fit, run=run, waits=waits, checkpoint=True)

        def is_decided() -> bool:
            chosen = link.job_state.run_of(pb.CHECKPOINT_DUE, fit)
            return chosen is not None and chosen >= run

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
        """Reports that an exception has left a `fit`; `waits` for the service's answer."""
        link, request = self._link, pb.StopRequest(fit=fit, error=error)

        def is_decided() -> bool:
            return link.job_state.run_of(pb.FIT_FAILS, fit) is not None

        with self._changed:
            link.say("stop", is_decided, stop_request=request)
            if waits:
                link.wait(is_decided, "the service to confirm that training has failed")

    def begin_epoch(self, fit: int, epoch: int, run: int) -> None:
        """Says where the job is, for workers that come back."""
        link, begun = self._link, pb.EpochBegun(fit=fit, epoch=epoch, run=run)
        with self._changed:
            link.say("epoch", lambda: not link.job_state.lacks(begun), epoch_begun=begun)

    def begin_pass(self, before: int | None, run: int) -> int:
        """Returns the run with which an input pass begins, which is its name.

        Who is cut off may be the only one that has done the last run of the pass before, and the
        others end that without it. So this waits until most members have left that pass.

        Args:
            before: The pass before, if there was one.
            run: The run that this worker is in. Others may have begun the pass some runs ago, if
                they did not wait for this worker.
        """
        with self._changed:
            state = self._link.job_state
            if before is None:
                # Others may be in the middle of a pass, if this process is a new one.
                return state.pass_at(run)
            if state.run_of(pb.PASS_ENDS, before) is not None:
                self._link.wait(
                    lambda: state.message.entered_pass > before or state.job_over is not None,
                    "most workers to end their pass over the input",
                    gives_state=lambda: run <= self._link.exchanges.finished,
                )
            input_pass, last = run, before
            while last < (end := state.run_of(pb.PASS_ENDS, last) or 0) <= run:
                input_pass = last = end
            return input_pass

    def enter_run(self, input_pass: int, run: int) -> bool:
        """Returns whether a run is part of an input pass, which this worker enters by that."""
        with self._changed:
            self._link.check()
            self.enter_pass(input_pass)
            return not self._has_ended(input_pass, run)

    def enter_pass(self, input_pass: int, **end: Any) -> None:
        """Takes no more input in the passes before one, and ends this worker's waits for it.

        Args:
            **end: Where this worker's input ends in it, as an `EnterPass` of the contract says.
                That may be said as soon as it is known, on any thread.
        """
        said = pb.EnterPass(input_pass=input_pass, **end)
        with self._changed:
            if _order(said) > _order(self._said):
                self._said = said
                self._link.say("pass", to_all=True, enter_pass=said)
                self._changed.notify_all()

    def wait_without_input(self, input_pass: int, run: int) -> bool:
        """Waits until a run is over for which this worker has no input, or does not take place.

        Returns:
            Whether the pass has ended before it. If not, this worker is to replay the run.
        """
        exchanges = self._link.exchanges

        def is_settled() -> bool:
            over = self._link.job_state.job_over
            is_over = exchanges.is_over(run) or (over is not None and over.run <= run)
            return is_over or self._has_ended(input_pass, run)

        with self._changed:
            what = f"the end of round {run}, for which it has no input, or of the others' input"
            # Not while a run is in progress: its thread answers for itself.
            self._link.wait(is_settled, what, lambda: run <= exchanges.finished)
            return self._has_ended(input_pass, run) or not exchanges.is_over(run)

    def _has_ended(self, input_pass: int, run: int) -> bool:
        end = self._link.job_state.run_of(pb.PASS_ENDS, input_pass)
        return input_pass < self._said.input_pass or (end is not None and end <= run)


def _order(said: pb.EnterPass) -> tuple[int, float]:
    """Returns what tells which of two messages of a worker is news after the other."""
    return said.input_pass, -said.end if said.HasField("end") else -math.inf
