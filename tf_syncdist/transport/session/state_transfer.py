"""Variables that travel between workers: at the start, and to a worker that needs another's."""

import hashlib
import time
import zlib
from collections import Counter
from collections.abc import Callable, Sequence
from typing import NamedTuple

import numpy as np

from tf_syncdist.errors import ModelMismatchError, ServiceError
from tf_syncdist.hashing import stable_hash
from tf_syncdist.propagation.variable_matching import Spec, UsedVariable, match
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection.connection import Connection
from tf_syncdist.transport.session.link import Link, SessionPart
from tf_syncdist.transport.session.scatter import Scatter
from tf_syncdist.transport.session.shard_link import ShardLink
from tf_syncdist.transport.wire import messages

_CHUNK_BYTES = 2**20

# A receiver of state waits this long before it asks again, so that a worker which is always far
# behind does not keep the others busy ("Replays" in docs/semantics.md).
_STATE_PAUSE_SECONDS = 30.0
# But if no round has ended for so long, the others may be waiting for it.
_STILL_SECONDS = 2.0
# Larger values are hashed by way of a checksum for each block of this size.
_CHECKSUM_BYTES = 2**18


def fingerprint(value: np.ndarray) -> int:
    """Returns 64 bits that differ if the value does."""
    data = np.ascontiguousarray(value).reshape(-1).view(np.uint8)
    if data.size > _CHECKSUM_BYTES:
        # Checksums are four times as fast. Each changed block is missed once in 2**32 cases.
        starts = range(0, data.size, _CHECKSUM_BYTES)
        checksums = [zlib.crc32(data[start : start + _CHECKSUM_BYTES].data) for start in starts]
        data = np.array(checksums, "<u4").view(np.uint8)
    return int.from_bytes(hashlib.blake2b(data, digest_size=8).digest(), "little")


class GivenVariables(NamedTuple):
    """Variables of another worker, as they are before run `run`.

    Args:
        values: `None` for those that this worker keeps: all workers had the same initial value, or
            the peer does not have them.
        rounds: How many rounds the other worker has taken part in; 0 at the start of a job.
        names: At the start, the source's names of the variables.
        told: What the other worker has said of them, but at the start.
        attachment: The further state that the other worker has sent along.
    """

    run: int
    values: list[np.ndarray | None]
    rounds: int = 0
    names: Sequence[str] = ()
    told: pb.StateManifest | None = None
    attachment: bytes | bytearray = b""


class _Incoming:
    """Variables that are being received.

    Args:
        manifest: Says what they are; nothing at the start, where all workers know it.
    """

    def __init__(self, run: int, manifest: pb.StateManifest) -> None:
        self.run = run
        self.manifest = manifest
        self.buffers: dict[int, bytearray] = {}
        self.nbytes = 0
        self.is_complete = manifest.keep or manifest.is_overtaken

    def add(self, chunk: pb.StateChunk, payload: memoryview) -> None:
        buffer = self.buffers.setdefault(chunk.variable, bytearray())
        if chunk.offset != len(buffer):
            raise ServiceError(
                f"The training state from a peer arrived out of order. Expected byte {len(buffer)} "
                f"of variable {chunk.variable}. Received: byte {chunk.offset}."
            )
        # It grows with what has come: a size that another worker claims may be any number.
        buffer += payload
        self.nbytes += payload.nbytes
        last = chunk.variable + 1 == chunk.num_variables
        self.is_complete = last and chunk.offset + payload.nbytes == chunk.total

    def variables(self) -> list[UsedVariable]:
        specs = [(v.name, v.dtype, tuple(v.shape)) for v in self.manifest.variables]
        return _with_sections(specs, self.manifest.last_sections)

    def value(self, position: int, spec: Spec) -> np.ndarray:
        name, dtype, shape = spec
        value = np.frombuffer(self.buffers.get(position, b""), dtype)
        if value.size != int(np.prod(shape)):
            raise ServiceError(
                f"Expected {int(np.prod(shape))} value(s) for {name}. Received: {value.size}. "
                "Every worker must build the same model."
            )
        return value.reshape(shape)


def _with_sections(specs: Sequence[Spec], last_sections: Sequence[int]) -> list[UsedVariable]:
    return list(map(UsedVariable, specs, last_sections or [0] * len(specs)))


class StateTransfer(SessionPart):
    """The part of a session that is about other workers' variables."""

    def __init__(self, link: Link, scatter: Scatter) -> None:
        super().__init__(link)
        self._scatter = scatter
        link.route(
            manifest_verdict=self._on_manifest_verdict,
            state_manifest=self._on_state_manifest,
            state_chunk=self._on_state_chunk,
        )
        self._verdicts: dict[int, pb.ManifestVerdict] = {}
        # Fingerprints of what this worker is about to train.
        self._wanted: Counter[int] = Counter()
        self._incoming: dict[int, _Incoming] = {}
        self._asked_at = -_STATE_PAUSE_SECONDS
        # Fingerprints of the variables that this worker holds in common with others.
        self._common: list[int] = []
        # The latest broadcast of new variables: its source, its step, the variables with the
        # source's names, and the positions of those that it sends.
        self.source = self._start_step = 0
        self._start: Sequence[Spec] = ()
        self._differing: Sequence[int] = ()
        # Whether that source was lost, so that the caller must call `agree` again.
        self.has_new_source = False
        # By which this worker was asked for its state last.
        self._asked_by: Connection | None = None

    def take_state_requests(self) -> list[int]:
        """Returns requests for this worker's state, each of them once."""
        with self._changed:
            requests, self._link.state_requests = self._link.state_requests, []
            self._asked_by = self._link.first.connection
            return requests

    def agree(
        self,
        run: int,
        variables: Sequence[Spec],
        values: Sequence[np.ndarray] = (),
        assign: Callable[[list[np.ndarray | None]], None] | None = None,
        is_outdated: bool = False,
        skips_late_workers: bool = False,
    ) -> bool:
        """Waits until every worker is about to train the same variables, before run `run`.

        Returns whether the others train them already, so that a state is to be asked for. If not,
        `source` holds them from now on. If no values differ, all workers do. Without
        `values`, all of them are given. With `assign`, the source's values may arrive in a scatter,
        and are then passed to that function. `Manifest` describes the last two arguments.
        """
        hashes = [fingerprint(value) for value in values]
        specs = [pb.VariableSpec(name=n, dtype=d, shape=s) for n, d, s in variables]
        manifest = pb.Manifest(step=run, variables=specs, hashes=hashes)
        manifest.is_outdated, manifest.skips_late_workers = is_outdated, skips_late_workers
        # The lock is held from the final verdict on, so that no reconnection intervenes.
        with self._changed:
            self._wanted = Counter(stable_hash([v]) for v in variables)
            try:
                manifest.may_scatter = assign is not None and self._scatter.prepare(run, values)
                verdict = self._await_verdict(manifest)
                if verdict is not None and verdict.scatters:
                    self._take_scatter(verdict, manifest, assign)
                    verdict = self._await_verdict(manifest)
            finally:
                self._scatter.clear()
            if verdict is None:
                self._forget_wanted()
                return True
            if verdict.error:
                raise ModelMismatchError(verdict.error)
            named = zip(verdict.names, variables, strict=True)
            self._start = [(name, *spec[1:]) for name, spec in named]
            self._differing = verdict.differing
            self.source, self._start_step = verdict.source, run
            if self.config.worker == self.source or not self._differing:
                # If a stream breaks before it has given them, the others are to ask for them.
                self.hold(self._start)
                self._asked_by = self._link.first.connection
        return False

    def _await_verdict(self, manifest: pb.Manifest) -> pb.ManifestVerdict | None:
        """Sends a manifest; returns its verdict, or `None` if the job trains the variables."""
        step = manifest.step
        if not self.has_new_source:
            # A late worker also receives the verdicts of broadcasts that it has missed.
            self._verdicts = {s: verdict for s, verdict in self._verdicts.items() if s >= step}
            self._link.say("manifest", lambda: self._are_trained, manifest=manifest)
        self.has_new_source = False

        def is_answered() -> bool:
            # After a reconnection, the manifest is resent and earlier verdicts do not count.
            return self._link.first.is_ready and (step in self._verdicts or self._are_trained)

        what = "all workers to have built their models"
        self._link.wait(is_answered, what, gives_state=lambda: True)
        return self._verdicts.pop(step, None)

    def _take_scatter(
        self,
        verdict: pb.ManifestVerdict,
        manifest: pb.Manifest,
        assign: Callable[[list[np.ndarray | None]], None],
    ) -> None:
        """Takes part in a scatter, and updates the manifest. The caller holds the lock."""
        self._link.said.pop("manifest", None)
        manifest.may_scatter = False
        values = self._scatter.run(verdict)
        self._scatter.clear()
        # Heartbeats need the lock, and a large model takes seconds.
        self._changed.release()
        try:
            for position, value in enumerate(values):
                if value is not None:
                    manifest.hashes[position] = fingerprint(value)
            if any(value is not None for value in values):
                assign(values)
        finally:
            self._changed.acquire()

    def hold(self, variables: Sequence[Spec]) -> None:
        """Takes note of variables that this worker now holds in common with others."""
        with self._changed:
            self._common += [stable_hash([v]) for v in variables]
            self._forget_wanted()

    def hold_all(self) -> None:
        """Makes `agree` treat any variables as new, even if the job has trained their namesakes."""
        with self._changed:
            self._common = list(self._link.job_state.message.variables)

    def give_variables(
        self,
        request: int,
        run: int,
        values: Sequence[np.ndarray],
        variables: Sequence[Spec] = (),
        rounds: int = 0,
        last_sections: Sequence[int] = (),
        attachment: bytes = b"",
    ) -> None:
        """Sends this worker's variables as they are before run `run`.

        Args:
            request: 0 for the start, else the request that this answers.
            variables: What they are, so that the receiver may want some of them, or have them in
                another order; not said at the start.
            rounds: How many rounds this worker has taken part in, one way or another.
            last_sections: The latest section that used each one; see `variable_matching.py`.
            attachment: Further state. It is sent like one more variable, which has no spec.
        """
        if attachment:
            values = [*values, np.frombuffer(attachment, np.uint8)]
        if not request:
            values = [values[number] for number in self._differing]
        stream = self._asked_by or self._link.first.connection
        if variables:
            specs = [pb.VariableSpec(name=n, dtype=d, shape=s) for n, d, s in variables]
            manifest = pb.StateManifest(request=request, step=run, rounds=rounds, variables=specs)
            manifest.last_sections.extend(last_sections)
            exchanges = self._link.exchanges
            manifest.lineage, manifest.is_void = exchanges.lineage, exchanges.is_void
            self._send(stream, pb.ToAggregator(state_manifest=manifest))
        state = {"request": request, "step": run, "num_variables": len(values)}
        for index, value in enumerate(values):
            # As bytes, since NumPy gives no buffer of bfloat16.
            data = memoryview(np.ascontiguousarray(value).reshape(-1).view(np.uint8))
            for offset in range(0, max(1, data.nbytes), _CHUNK_BYTES):
                chunk = pb.StateChunk(variable=index, offset=offset, total=data.nbytes, **state)
                buffer = data[offset : offset + _CHUNK_BYTES]
                self._send(stream, pb.ToAggregator(state_chunk=chunk), buffer)

    def receive_variables(
        self, specs: Sequence[Spec], last_sections: Sequence[int] = ()
    ) -> GivenVariables | None:
        """Waits for a requested state, or for the broadcast of new variables.

        Returns `None` if the broadcast was interrupted. Unless it `has_new_source`, the caller must
        then request a state.
        """
        with self._changed:
            start, self._start = self._start, ()
            given: list[np.ndarray | None] = [None] * len(start)
            names = [name for name, _, _ in start]
            if start and not self._differing:
                return GivenVariables(0, given, names=names)

            def complete() -> _Incoming | None:
                # A state that a failed `fit` has requested is no reply to a broadcast.
                found = (one for key, one in self._incoming.items() if not (start and key))
                return next((one for one in found if one.is_complete), None)

            def has_new_verdict() -> bool:
                return bool(start) and self._start_step in self._verdicts

            def has_ended() -> bool:
                return self._are_trained or has_new_verdict() or complete() is not None

            def received() -> int:
                return sum(i.nbytes for i in self._incoming.values())

            try:
                what = "the variables of an up-to-date worker"
                self._link.wait(has_ended, what, progress=received)
            finally:
                self._link.said.pop("state", None)
            self.has_new_source = has_new_verdict()
            if self.has_new_source:
                return None
            self._forget_wanted()
            if (state := complete()) is None:
                return None
            self._incoming.clear()
            self._changed.notify_all()
            if not start:
                told = state.manifest
                has_values = not (told.keep or told.is_overtaken)
                values = (
                    self._pick(state, _with_sections(specs, last_sections)) if has_values else []
                )
                attachment = state.buffers.get(len(told.variables), b"") if told.variables else b""
                return GivenVariables(state.run, values, told.rounds, (), told, attachment)
            self.hold(start)
        for position, number in enumerate(self._differing):
            given[number] = state.value(position, specs[number])
        return GivenVariables(state.run, given, names=names)

    def _pick(self, state: _Incoming, own: list[UsedVariable]) -> list[np.ndarray | None]:
        """Returns a peer's value for each of this worker's variables; see `GivenVariables`."""
        positions = match(own, state.variables() or own)
        return [
            None if position is None else state.value(position, variable.spec)
            for position, variable in zip(positions, own, strict=True)
        ]

    def request_variables(
        self,
        run: int,
        giver: int | None = None,
        level_will_do: bool = False,
        may_keep: bool = False,
        needs_step: bool = False,
        fit: int = 0,
    ) -> None:
        """Asks for the state of another worker; `receive_variables` waits for it.

        Args:
            run: The first run whose result this worker could not get, or its next run.
            giver: The worker whose state is wanted. If it is gone or behind, another one gives
                its own, as far as this worker at least. Without it any worker that is further is
                asked, at most every 30 s.
            level_will_do: Whether one that is as far as this worker may give its own, too.
            may_keep: Whether this worker's own variables will do if nobody is left to give others.
            needs_step: Whether the source must have completed the step `run`.
            fit: The `fit` in which this worker is, if any.
        """
        request = pb.StateRequest(
            step=run, source=giver, level_will_do=level_will_do, may_keep=may_keep
        )
        request.needs_step, request.fit = needs_step, fit
        with self._changed:
            self._start = ()
            if giver is not None or level_will_do or may_keep:
                what = "the previous state transfer to complete"
                self._link.wait(lambda: "state" not in self._link.said, what)
            else:
                self._pause(run)
                self._asked_at = time.monotonic()
            self._incoming.clear()
            self._link.say("state", to_all=True, state_request=request)

    def _pause(self, run: int) -> None:
        """Waits for some time since the last request, as long as the others go on meanwhile."""
        now = moved_at = time.monotonic()
        while now < min(self._asked_at + _STATE_PAUSE_SECONDS, moved_at + _STILL_SECONDS):
            self._link.check()
            if self._link.job_state.job_over is not None:
                return
            if self._link.exchanges.is_over(run):
                run, moved_at = run + 1, now
                continue
            self._changed.wait(_STILL_SECONDS / 4)
            now = time.monotonic()

    def _send(self, stream: Connection, message: pb.ToAggregator, *buffers: memoryview) -> None:
        """Gives something of a state to the shard that hands it on, without delaying anything.

        Nobody expects the rest of what was begun on a stream that has broken since.
        """
        if self._link.first.is_ready and self._link.first.connection is stream:
            # Whoever receives the state goes on from a run that this worker is known to have done,
            # on all shards.
            for connection in self._link.connections:
                connection.flush()
            stream.send_state(messages.Parts(message, buffers))

    @property
    def _are_trained(self) -> bool:
        """Whether the others train already what this worker is about to."""
        return bool(self._wanted) and self._link.job_state.trains(self._wanted, self._common)

    def _forget_wanted(self) -> None:
        self._wanted = Counter()
        self._link.said.pop("manifest", None)

    def add_to_snapshot(self, shard: ShardLink, snapshot: pb.WorkerSnapshot) -> None:
        if shard.is_first:
            snapshot.variables.extend(self._common)

    def resend(self, shard: ShardLink, welcome: pb.Welcome, is_new: bool) -> None:
        if is_new:
            # A recovery keeps few results, so even a fast worker may now need a state transfer.
            self._asked_at = -_STATE_PAUSE_SECONDS
        if shard.is_first:
            self._link.state_requests.clear()
            self._incoming.clear()
            self._verdicts = {run: v for run, v in self._verdicts.items() if v.error}

    def _on_manifest_verdict(
        self, shard: ShardLink, message: pb.ManifestVerdict, *_: object
    ) -> None:
        # A scatter may have been meant for this worker's previous incarnation.
        if not message.scatters or self._scatter.is_prepared_for(message.step):
            self._verdicts[message.step] = message

    def _on_state_manifest(self, shard: ShardLink, message: pb.StateManifest, *_: object) -> None:
        self._incoming[message.request] = _Incoming(message.step, message)

    def _on_state_chunk(self, shard: ShardLink, chunk: pb.StateChunk, payload: memoryview) -> None:
        if not chunk.request and ("state" in self._link.said or not self._wanted):
            return  # For those that begin; this worker asks for a state, or has one.
        if not (chunk.request or chunk.variable or chunk.offset):
            self._incoming[0] = _Incoming(chunk.step, pb.StateManifest())
        if chunk.request in self._incoming:
            # Else this worker has come while the others were being given it.
            self._incoming[chunk.request].add(chunk, payload)
