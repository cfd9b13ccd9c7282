"""Who gets whose variables: at the start, for new models, and workers that fell behind."""

import itertools
from collections import Counter
from collections.abc import Collection, Iterable
from typing import NamedTuple

import grpc

from tf_syncdist.aggregation.coordination.variable_specs import Variable, first_difference
from tf_syncdist.aggregation.rounds.round_events import RoundError
from tf_syncdist.aggregation.workers.outbox import Refused
from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.aggregation.workers.rejections import invalid
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire import messages

# More than any model has; a manifest takes time and memory by their number.
_MOST_VARIABLES = 100_000

# A worker waits for the verdict on its variables, and for a state, before it goes on. A manifest
# takes much more memory than a request.
_MOST_STARTS = 4
_MOST_REQUESTS = 16

# How long a worker that needs a state waits for somebody who has one.
_NOBODY_SECONDS = 45.0

# A broadcast waits this long for a worker that has missed its heartbeats. Tracing a large model can
# block them for several seconds.
_SILENT_SECONDS = 30.0


class Request(NamedTuple):
    """Who needs a state, and who was asked for it; see `StateRelay.ask`."""

    receiver: int
    giver: int
    asked: pb.StateRequest


class _Start:
    """The broadcast of new variables before a step. Its source is the lowest up-to-date worker."""

    def __init__(self) -> None:
        self.manifests: dict[int, tuple[Variable, ...]] = {}
        self.hashes: dict[int, tuple[int, ...]] = {}
        self.may_scatter = True
        self.skips_late_workers = False
        self.outdated: set[int] = set()
        self.source = 0
        # Unresponsive or late workers that it has started without. They restore a peer's state.
        self.skipped: frozenset[int] = frozenset()
        self.agreed = False
        self.given = False
        self.failed = False

    @property
    def differing(self) -> list[int]:
        """The positions of the variables whose values differ between workers."""
        own, count = self.hashes[self.source], len(self.manifests[self.source])
        if len(own) != count:
            return list(range(count))
        others = set(self.hashes.values()) - {own}
        return [n for n, one in enumerate(own) if any(h[n : n + 1] != (one,) for h in others)]


class StateRelay(JobPart):
    """Finds out who gives whose variables to whom, and hands them on.

    Which variables workers train in common is in the job's state.
    """

    def __init__(self, shard: Shard) -> None:
        super().__init__(shard)
        shard.route(
            manifest=self._on_manifest,
            scattered_chunk=self._on_scattered_chunk,
            state_chunk=self._on_state_chunk,
            state_manifest=self._on_state_manifest,
            state_request=self._on_state_request,
        )
        self._starts: dict[int, _Start] = {}
        self._requests: dict[int, Request] = {}
        self._ids = itertools.count(1)
        self._silent_since: dict[int, float] = {}
        # Requests for which there is nobody to ask at the moment, and when they came.
        self._pending: dict[int, tuple[pb.StateRequest, float]] = {}
        # By giver, how many bytes it has sent without being told that it may send more.
        self._unsaid: Counter[int] = Counter()

    # Variables that all begin to train.

    @property
    def waiting_workers(self) -> set[int]:
        """The workers that wait for the others to begin training a model."""
        # The step of an earlier start was abandoned.
        starts = (start for step, start in self._starts.items() if step >= self._rounds.runs_over)
        return {
            w for start in starts if not (start.agreed or start.failed) for w in start.manifests
        }

    def waits(self) -> dict[str, frozenset[int]]:
        """Returns what is waited for, and the workers that have not sent it yet."""
        return {
            f"initial variable synchronization before step {run} is still pending": self._expected
            - start.manifests.keys()
            for run, start in self._starts.items()
            if not start.agreed
        }

    def _on_manifest(self, worker: int, message: pb.Manifest, *_: object) -> None:
        run, count = message.step, len(message.variables)
        if count > _MOST_VARIABLES:
            raise invalid(
                f"Expected at most {_MOST_VARIABLES} variables. Received: {count} of them from "
                f"worker {worker}."
            )
        if run not in self._starts:
            # The step of an earlier start was abandoned if it is over without an agreement.
            over = self._rounds.runs_over
            self._starts = {r: s for r, s in self._starts.items() if s.agreed or r >= over}
            starts = self._starts.items()
            mine = [r for r, s in starts if not s.agreed and worker in s.manifests]
            _check_waiting(worker, mine, _MOST_STARTS)
        start = self._starts.setdefault(run, _Start())
        start.manifests[worker] = Variable.all_of(message)
        start.hashes[worker] = tuple(message.hashes)
        start.may_scatter &= message.may_scatter
        start.skips_late_workers |= message.skips_late_workers
        if message.is_outdated:
            start.outdated.add(worker)
        if worker == start.source and start.agreed and not (start.given or start.failed):
            # It has not heard that all agree, and that it is to give them.
            self._tell_verdict(run, "")
        self.decide()

    @property
    def _expected(self) -> frozenset[int]:
        roster = self._roster
        # A source that has only lost its connection keeps its role: the script may have loaded
        # weights on worker 0 alone, and a source does not listen for another worker's values.
        sources = {0, *(start.source for start in self._starts.values() if not start.given)}
        # These take no part in a broadcast, and wait until the others have completed its step.
        joining = {worker for worker, (asked, _) in self._pending.items() if asked.needs_step}
        return (roster.expected | roster.counted | (roster.disconnected & sources)) - joining

    def _find_unresponsive(self) -> frozenset[int]:
        now, silent = self._clock(), self._roster.expected - self._roster.counted
        self._silent_since = {worker: self._silent_since.get(worker, now) for worker in silent}
        return frozenset(w for w in silent if now - self._silent_since[w] > _SILENT_SECONDS)

    def decide(self) -> None:
        """Starts each broadcast for which all workers are ready, or whose source has been lost."""
        everyone, unresponsive = self._expected, self._find_unresponsive()
        for step, start in self._starts.items():
            late = self._roster.catching_up if start.skips_late_workers else ()
            skipped = unresponsive.union(late).difference(start.manifests)
            expected = everyone - skipped
            is_settled = start.failed or start.given or (start.agreed and start.source in expected)
            if is_settled or not expected or not expected <= start.manifests.keys():
                continue
            start.agreed, start.skipped = True, skipped
            start.source = min(expected - start.outdated or expected)
            error = first_difference(start.manifests, start.source)
            start.failed = bool(error)
            if start.may_scatter and not error and start.differing:
                self._start_scatter(step, start)
                continue
            self._tell_verdict(step, error)
            if not error and not start.differing:
                self._give(start)

    def _start_scatter(self, step: int, start: _Start) -> None:
        """Has the source send its values through all shards, and awaits new manifests."""
        verdict = pb.ManifestVerdict(
            step=step, differing=start.differing, source=start.source, scatters=True
        )
        for worker in start.manifests:
            self._streams.tell(worker, pb.ToWorker(manifest_verdict=verdict))
        start.agreed = start.may_scatter = False
        start.manifests.clear()
        start.hashes.clear()

    def _tell_verdict(self, run: int, error: str) -> None:
        self._log(error or f"all workers train the same variables starting at step {run}")
        start = self._starts[run]
        names = [v.name for v in start.manifests[start.source]]
        differing = [] if error else start.differing
        verdict = pb.ManifestVerdict(
            step=run, error=error, names=names, differing=differing, source=start.source
        )
        for worker in self._streams:
            if worker not in start.skipped:
                self._streams.tell(worker, pb.ToWorker(manifest_verdict=verdict))

    def _give(self, start: _Start) -> None:
        """Takes note that all workers hold the variables of a start alike."""
        start.given = True
        self._hold(v.fingerprint for v in start.manifests[start.source])

    # States on their way.

    def _on_state_chunk(self, worker: int, message: pb.StateChunk, payload: memoryview) -> None:
        end = message.offset + payload.nbytes
        if end > message.total or not message.variable < message.num_variables <= _MOST_VARIABLES:
            raise invalid(
                "Invalid state transfer. Expected a valid byte range of one of at most "
                f"{_MOST_VARIABLES} variables. Received: bytes {message.offset} to {end} of "
                f"{message.total}, of variable {message.variable} of {message.num_variables}, from "
                f"worker {worker}."
            )
        # The field numbers of a chunk differ between the two directions, so it is wrapped anew.
        relayed = messages.encode(pb.ToWorker(state_chunk=message), payload)
        is_last = message.variable + 1 == message.num_variables and end == message.total
        self._unsaid[worker] += payload.nbytes
        if message.request:
            receiver = self._receiver(worker, message.request, is_last)
            self._hand_on(relayed, self._streams.keys() & {receiver})
            return
        start = self._starts.get(message.step)
        if start is None or not start.agreed or worker != start.source:
            raise RoundError(
                f"Expected the initial variables from worker {start.source if start else 0}, and "
                "only after all workers have reported matching variable lists. Received: "
                f"worker={worker}, step={message.step}."
            )
        self._hand_on(relayed, self._streams.keys() - {worker} - start.skipped)
        if is_last and not start.given:
            self._give(start)

    def _on_scattered_chunk(
        self, worker: int, message: pb.ScatteredChunk, payload: memoryview
    ) -> None:
        relayed = messages.encode(pb.ToWorker(scattered_chunk=message), payload)
        self._unsaid[worker] += payload.nbytes
        self._hand_on(relayed, self._streams.keys() - {worker})

    def _hand_on(self, relayed: bytes, receivers: Collection[int]) -> None:
        def look() -> None:
            with self._lock:
                self._let_more_come()

        for receiver in receivers:
            self._streams[receiver].put(relayed)
            self._streams[receiver].then(look)
        self._let_more_come()

    def _let_more_come(self) -> None:
        """Lets workers send more of their states, unless somebody has yet to read enough."""
        most = messages.STATE_CREDIT_BYTES
        if self._unsaid and all(
            outbox.unread_bytes < most or outbox.is_silent for outbox in self._streams.values()
        ):
            unsaid, self._unsaid = self._unsaid, Counter()
            for giver, nbytes in unsaid.items():
                self._streams.tell(giver, pb.ToWorker(ack=pb.Ack(state_bytes=nbytes)))

    def _on_state_manifest(self, worker: int, message: pb.StateManifest, *_: object) -> None:
        """Hands on what the following pieces of a worker's state are."""
        # The source may have completed the receiver's `fit` since it was asked.
        self._cancel_overtaken()
        receiver = self._receiver(worker, message.request)
        if receiver is not None:
            self._streams.tell(receiver, pb.ToWorker(state_manifest=message))

    def _receiver(self, worker: int, request: int, is_last: bool = False) -> int | None:
        """Returns who receives a piece of a state, or `None` if the request was given up."""
        known = self._requests.get(request)
        if known is None:
            return None
        if known.giver != worker:
            raise RoundError(
                f"Expected the training state for request {request} from worker {known.giver}, "
                f"which the aggregator selected as the source. Received: worker={worker}."
            )
        if is_last:
            del self._requests[request]
        return known.receiver

    # Who gives its state to a worker that fell behind.

    @property
    def sources(self) -> set[int]:
        """The workers that have been asked for their training state, and have not sent it."""
        return {request.giver for request in self._requests.values()}

    def _on_state_request(self, worker: int, message: pb.StateRequest, *_: object) -> None:
        # A giver can answer between two runs only, so no round may wait for the receiver.
        self._roster.suspend(worker)
        if not self._rounds.follows:
            self.ask(worker, message)

    def ask(self, receiver: int, asked: pb.StateRequest) -> None:
        """Asks an up-to-date worker for its state, now or when there is one."""
        mine = [i for i, r in self._requests.items() if r.receiver == receiver]
        _check_waiting(receiver, mine, _MOST_REQUESTS)
        at, position = self._rounds.position(receiver), self._rounds.position
        able = [w for w in self._roster.state_sources if w != receiver and position(w) >= at]
        if asked.needs_step:
            # A peer may be waiting for the receiver within that step.
            begun = self._rounds.begun if self._hello.waits_for_absent else position
            able = [w for w in able if begun(w) > asked.step or w in self._roster.done]
        further = [w for w in able if position(w) > at]
        # With deferred updates, the receiver can be one step ahead of a healthy worker.
        nearby = [w for w in self._roster.state_sources if w != receiver and position(w) >= at - 1]
        _, since = self._pending.pop(receiver, (asked, self._clock()))
        is_named = asked.HasField("source")
        if (end := self._end_of_fit(asked)) is not None:
            # The peers' variables may have changed since, so only the result of that `fit` will do.
            reply = pb.StateManifest(step=end, rounds=self._rounds.rounds, is_overtaken=True)
            self._streams.tell(receiver, pb.ToWorker(state_manifest=reply))
            return
        if asked.needs_step and nearby:
            # A peer that is still tracing that step may take long.
            since = self._clock()
        if is_named and asked.source in able:
            giver = asked.source
        elif further or (able and (is_named or asked.level_will_do)):
            giver = max(further or able, key=lambda w: (position(w), -w))
        elif asked.may_keep and not nearby:
            self._log(
                f"worker {receiver} keeps its variables: no peer is available to restore them from"
            )
            self._roster.resume(receiver)
            keep = pb.StateManifest(step=at, keep=True)
            self._streams.tell(receiver, pb.ToWorker(state_manifest=keep))
            return
        else:
            self._pending[receiver] = (asked, since)
            return
        request = next(self._ids)
        self._requests[request] = Request(receiver, giver, asked)
        self._log(f"worker {giver} sends its training state to worker {receiver}")
        self._streams.tell(giver, pb.ToWorker(give_state=pb.GiveState(request=request)))

    def _end_of_fit(self, asked: pb.StateRequest) -> int | None:
        """Returns the last step of the receiver's `fit`, if the job has completed it."""
        return self._quorum.state.step_of(pb.FIT_COMPLETES, asked.fit)

    def _cancel_overtaken(self) -> None:
        for number, request in list(self._requests.items()):
            if self._end_of_fit(request.asked) is not None:
                del self._requests[number]
                self.ask(request.receiver, request.asked)

    def tick(self) -> None:
        """Asks again for the workers that could be given nothing before."""
        if self._silent_since:
            self.decide()
        self._cancel_overtaken()
        self._let_more_come()
        for receiver, (asked, since) in list(self._pending.items()):
            if self._clock() - since > _NOBODY_SECONDS and receiver in self._streams:
                del self._pending[receiver]
                text = (
                    f"Worker {receiver} could not restore its training state: no up-to-date worker "
                    f"was available within {_NOBODY_SECONDS:g} s. Restart the job; with "
                    "tf_syncdist.callbacks.BackupAndRestore, it resumes from the last backup."
                )
                self._streams[receiver].close(Refused(grpc.StatusCode.FAILED_PRECONDITION, text))
                continue
            self.ask(receiver, asked)

    # Who comes and goes.

    def enter(self, worker: int, fingerprints: Iterable[int]) -> None:
        """Takes note of a worker that comes back, and of what it holds in common with others."""
        more = Counter(fingerprints) - Counter(self._quorum.state.message.variables)
        for start in self._starts.values() if more else ():
            # Its stream broke before it had given all. So the others have to ask for it.
            start.given |= start.agreed and start.source == worker
        self._hold(more.elements())

    def drop(self, worker: int) -> None:
        """Takes note that a worker's stream is gone; who waits for its state is given another's."""
        self._pending.pop(worker, None)
        gone = {i: r for i, r in self._requests.items() if worker in (r.receiver, r.giver)}
        self._requests = {i: r for i, r in self._requests.items() if i not in gone}
        for request in gone.values():
            if request.receiver != worker:
                self.ask(request.receiver, request.asked)

    def _hold(self, fingerprints: Iterable[int]) -> None:
        """Lets everybody know of more variables that workers train in common."""
        self._quorum.write(variables=[*self._quorum.state.message.variables, *fingerprints])


def _check_waiting(worker: int, waiting: list[int], most: int) -> None:
    if len(waiting) >= most:
        raise RoundError(
            f"A worker can have at most {most} variable synchronization requests pending. "
            f"Received: another request from worker {worker}, whose pending requests are {waiting}."
        )
