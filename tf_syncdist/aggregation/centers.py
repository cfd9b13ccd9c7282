"""Hosts one shard of the central models with which asynchronous workers average their weights.

A worker uploads each central model (*center*). A restarted service requests it from the worker with
the newest copy. Workers wait for each other only while a center is missing.

Each training has its own center, and gets a new one whenever the user's script assigns the
variables. Workers advance independently, so several centers may exist at once.
"""

import dataclasses
from collections.abc import Collection, Mapping
from typing import Any

import numpy as np

from tf_syncdist.aggregation.coordination.variable_specs import Variable, first_difference
from tf_syncdist.aggregation.workers.limits import MOST_SLICES, SLICE_BYTES
from tf_syncdist.aggregation.workers.member import WorkerMemory
from tf_syncdist.aggregation.workers.outbox import Outbox
from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.aggregation.workers.rejections import invalid
from tf_syncdist.control.recovery import GRACE_SECONDS
from tf_syncdist.mixing.center_policies import CenterPolicy
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.models.model_holder import Model, ModelHolder
from tf_syncdist.transport.wire import messages

# The training in which a center began, and its revision.
Key = tuple[int, int]

_DTYPES: dict[int, np.dtype] = {pb.FLOAT32: np.dtype("<f4"), pb.FLOAT64: np.dtype("<f8")}


class Center:
    """One shard's part of a central model, as described by the first worker to open it.

    Attributes:
        workers: The workers that have opened it, with matching variables, on their current stream.
        source: The worker that was asked to upload it.
        layout: How the variables are cut into slices.
    """

    def __init__(
        self, worker: int, message: pb.CenterOpen, policy: CenterPolicy, most_bytes: int
    ) -> None:
        self._policy = policy
        self.workers: set[int] = set()
        self.source: int | None = None
        self._reference, self._variables = worker, Variable.all_of(message)
        self.layout, self._num_slices = message.layout, message.num_slices
        self._slices: dict[int, ModelHolder] = {}
        self._bytes = min(message.nbytes, sum(v.elements for v in self._variables) * 8)
        nbytes = self._bytes + self._num_slices * SLICE_BYTES
        if self._num_slices > MOST_SLICES or nbytes > most_bytes:
            raise invalid(
                f"The central model is too large. Expected at most {MOST_SLICES} slices and "
                f"{most_bytes} bytes (--max_worker_bytes of the aggregator). Received: "
                f"{self._num_slices} slices and up to {nbytes} bytes from worker {worker}."
            )

    @property
    def is_complete(self) -> bool:
        return len(self._slices) == self._num_slices

    @property
    def nbytes(self) -> int:
        return sum(part.model.values[0].nbytes for part in self._slices.values())

    @property
    def version(self) -> int:
        return sum(part.model.version for part in self._slices.values())

    def is_of(self, message: pb.CenterOpen) -> bool:
        found = (message.layout, message.num_slices, Variable.all_of(message))
        return found == (self.layout, self._num_slices, self._variables)

    def difference(self, worker: int, message: pb.CenterOpen) -> str:
        """Returns an error if a worker's variables do not match the central model's."""
        models = {self._reference: self._variables, worker: Variable.all_of(message)}
        return first_difference(models, self._reference)

    def leave(self, worker: int) -> None:
        """Discards a departing worker's incomplete upload of the central model."""
        self.workers.discard(worker)
        if worker == self.source and not self.is_complete:
            self.source, self._slices = None, {}

    def store_slice(self, worker: int, request: pb.CenterRequest, values: np.ndarray) -> None:
        left, part = self._bytes - self.nbytes, request.slice
        is_due = part < self._num_slices and part not in self._slices and values.nbytes <= left
        if worker != self.source or not is_due:
            raise invalid(
                f"Invalid upload of the central model. Expected each of {self._num_slices} slices "
                f"once, from the worker that the aggregator selected, and at most {left} more "
                f"bytes. Received: slice {part} with {values.nbytes} bytes from worker {worker}."
            )
        self._slices[part] = ModelHolder(Model(request.version, [values.copy()]), self._policy)

    def claim(self, worker: int, request: pb.CenterRequest) -> ModelHolder:
        part = self._slices.get(request.slice)
        if part is not None:
            (held,) = part.model.values
            if (held.dtype, held.size) == (_DTYPES[request.dtype], request.elements):
                return part
        raise invalid(
            "Expected an existing slice of the central model, with matching dtype and size. "
            f"Received: slice {request.slice} with {request.elements} value(s) of dtype "
            f"{request.dtype} from worker {worker}."
        )


@dataclasses.dataclass(slots=True, eq=False)
class _Mixer:
    """The aggregator's record of a worker that averages its model with a central model.

    Attributes:
        at: The center that the worker has requested.
        held: The previous service's center that the worker can still upload, if any.
        version: The version of `held`.
        counts: How many of its updates were accepted or too stale.
        counted: The last exchange included in `counts`.
    """

    at: Key | None = None
    held: Key | None = None
    version: int = 0
    counts: pb.WorkerReport = dataclasses.field(default_factory=pb.WorkerReport)
    counted: int | None = None

    def count(self, answer: pb.CenterValue) -> None:
        """Updates the worker's accepted and too-stale counters, once per update (on slice 0)."""
        if answer.slice or self.counted == answer.serial:
            return
        self.counted, counts = answer.serial, self.counts
        if answer.verdict == pb.CENTER_TOO_STALE:
            counts.too_stale += 1
            return
        counts.mixed += 1
        counts.staleness_sum += answer.staleness
        counts.staleness_max = max(counts.staleness_max, answer.staleness)


class Centers(JobPart):
    """The central models on one shard; empty if the strategy uses none.

    No upload is requested before `go_on`, because a worker with a newer copy may still connect.
    """

    def __init__(self, shard: Shard) -> None:
        super().__init__(shard)
        shard.route(center_open=self._on_center_open, center_request=self._on_center_request)
        self._begun_at = self._clock()
        self._mixers = [_Mixer() for _ in range(self._hello.num_workers)]
        self._centers: dict[Key, Center] = {}
        # Whether the aggregator has started to request uploads.
        self.goes_on = False
        # Absent workers, some of which must reconnect before averaging resumes.
        self._lacking: Collection[int] = ()
        # Whether any center has been uploaded.
        self._has_begun = False

    def waits(self) -> Collection[int]:
        """Returns the workers that block others from using a central model."""
        if self._lacking or not self.goes_on:
            return self._lacking
        return {
            self._chosen(key) if center.source is None else center.source
            for key, center in self._centers.items()
            if center.workers and not center.is_complete
        }

    def tick(self, are_enough: bool) -> None:
        """Suspends model averaging without a quorum, because the job may have failed over."""
        if self.shard.center_policy is None:
            return
        if self._clock() - self._begun_at > GRACE_SECONDS:
            # A worker that has not connected may have a newer center.
            self.go_on()
        before, everybody = self._lacking, range(self._hello.num_workers)
        self._lacking = () if are_enough else {*everybody} - self._roster.live
        if before and not self._lacking:
            # Notified workers repeat their unanswered requests.
            for key in self._centers:
                self._announce_complete(key)

    def go_on(self, snapshots: Mapping[int, pb.WorkerSnapshot] | None = None) -> None:
        """Asks workers to upload the central models; after a restart, their newest copies."""
        if self.goes_on and snapshots is None:
            return
        for worker, snapshot in (snapshots or {}).items():
            if snapshot.center_version:
                mixer = self._mixers[worker]
                mixer.held = (snapshot.center_fit, snapshot.center_revision)
                mixer.version, self._has_begun = snapshot.center_version, True
        self.goes_on = True
        self._choose()

    def _on_center_open(self, worker: int, message: pb.CenterOpen, *_: object) -> None:
        """Attaches a worker to a central model, and notifies it once that model is available."""
        policy = self.shard.center_policy
        if policy is None:
            raise invalid(
                f"Worker {worker} requested the central model, but this job has none. Use the same "
                "strategy on all workers."
            )
        self.reopen(worker)
        key, mixers = (message.fit, message.revision), self._mixers
        mixer = mixers[worker]
        # Ignore this worker's previous process, and disconnected workers.
        if message.joins and all(mixers[w].at != key for w in self._roster.expected - {worker}):
            alike = [k for k, center in self._centers.items() if center.is_of(message)]
            key = max((*alike, *(one.held for one in mixers if one.held)), default=key)
        mixer.at = key
        if mixer.held != key:
            # The worker has advanced to another center, and will not upload the old one.
            mixer.held = None
        if key not in self._centers:
            self._centers[key] = Center(worker, message, policy, self.shard.worker_bytes)
        error = self._centers[key].difference(worker, message)
        if error:
            self._tell(worker, key, error=error)
        else:
            self._centers[key].workers.add(worker)
            if self._centers[key].is_complete:
                self._tell(worker, key, there=True)
        self._forget()
        self._choose()

    def reopen(self, worker: int, is_new: bool = False) -> None:
        """Requires a reconnected or restarted worker to open its central model again."""
        mixer = self._mixers[worker]
        if is_new:
            mixer.held = None
        if mixer.at in self._centers:
            self._centers[mixer.at].leave(worker)
        # The worker may have been chosen to upload a center that it never opened.
        self._choose()

    def leave(self, worker: int, for_good: bool) -> None:
        self.reopen(worker, for_good)
        if for_good:
            self._mixers[worker].at = None
            self._forget()

    def _on_center_request(
        self, worker: int, request: pb.CenterRequest, payload: memoryview, outbox: Outbox
    ) -> None:
        """Serves a request to read or update the central model. Copies outside the lock."""
        with self._lock:
            if self._streams.get(worker) is not outbox:
                return
            values = values_of(request, payload, self._members[worker].memory, worker)
            key, center = self._center_of(worker, request)
            if values is not None and request.action == pb.CENTER_GIVE:
                center.store_slice(worker, request, values)
                if center.is_complete:
                    self._has_begun = True
                    for mixer in self._holders(key).values():
                        mixer.held = None
                    self._announce_complete(key)
                    self._log(
                        f"worker {worker} uploaded the central model ({center.nbytes} bytes, "
                        f"version {center.version})"
                    )
                return
            if self._lacking and request.action == pb.CENTER_MIX:
                # The worker retries when it is notified that the center is available.
                return
            part = center.claim(worker, request)
        answer = part.serve(worker, request, None if values is None else [values])
        message: Any = answer.header
        with self._lock:
            if values is not None:
                self._mixers[worker].count(message.center_value)
            if self._streams.get(worker) is outbox:
                outbox.put(answer)

    def clear(self) -> None:
        self._centers = {}

    def report(self, reply: pb.ReportReply) -> None:
        reply.center_bytes = sum(center.nbytes for center in self._centers.values())
        for worker, mixer in zip(reply.workers, self._mixers, strict=True):
            worker.MergeFrom(mixer.counts)

    # Helpers.

    def _center_of(self, worker: int, request: pb.CenterRequest) -> tuple[Key, Center]:
        key = self._mixers[worker].at or (-1, -1)
        center = self._centers.get(key)
        if center is None or worker not in center.workers or request.layout != center.layout:
            raise invalid(
                f"Worker {worker} sent a request for the central model without first registering "
                "matching variables."
            )
        return key, center

    def _holders(self, key: Key) -> dict[int, _Mixer]:
        return {worker: mixer for worker, mixer in enumerate(self._mixers) if mixer.held == key}

    def _chosen(self, key: Key) -> int:
        """Returns the worker that must upload a central model; it may not be connected yet."""
        # Include disconnected workers: their copies are worth waiting for until eviction.
        holders = self._holders(key)
        if holders:
            return max(holders, key=lambda w: (holders[w].version, -w))
        # Worker 0 uploads a job's first center; any worker that needs a later one may upload it.
        # Shard 0 chooses, and the other shards learn of a center from its source worker.
        is_first = not (self._hello.shard or self._has_begun) and (self._mixers[0].at or key) <= key
        return 0 if is_first and 0 in self._roster.expected else min(self._centers[key].workers)

    def _choose(self) -> None:
        """Requests an upload of each awaited central model that has no source worker yet."""
        for key, center in list(self._centers.items()) if self.goes_on else ():
            if center.source is None and center.workers and not center.is_complete:
                chosen = self._chosen(key)
                if chosen in center.workers:
                    center.source = chosen
                    self._tell(chosen, key, give=True)

    def _forget(self) -> None:
        wanted = {mixer.at for mixer in self._mixers}
        if self._roster.expected:
            # Keep the newest center for a worker that joins after all others have finished.
            wanted.add(
                max((k for k, c in self._centers.items() if c.is_complete), default=(-1, -1))
            )
        self._centers = {k: c for k, c in self._centers.items() if k in wanted}

    def _announce_complete(self, key: Key) -> None:
        center = self._centers[key]
        for worker in sorted(center.workers) if center.is_complete else ():
            self._tell(worker, key, there=True)

    def _tell(self, worker: int, key: Key, **fields: Any) -> None:
        state = pb.CenterState(fit=key[0], revision=key[1], **fields)
        self._streams.tell(worker, pb.ToWorker(center_state=state))


def values_of(
    request: pb.CenterRequest, payload: memoryview, memory: WorkerMemory | None, worker: int
) -> np.ndarray | None:
    """Returns a request's model values without copying them; `None` for a read request."""
    dtype = _DTYPES.get(request.dtype)
    nbytes = request.elements * (dtype.itemsize if dtype is not None else 8)
    data: np.ndarray | None = np.frombuffer(payload, np.uint8)
    if request.HasField("location"):
        data = None
        if memory is not None and nbytes <= messages.MAX_PAYLOAD_BYTES and not payload.nbytes:
            data = memory.read(request.location, nbytes)
    is_read = request.action == pb.CENTER_READ
    wanted = 0 if is_read else nbytes
    actions = (pb.CENTER_READ, pb.CENTER_MIX, pb.CENTER_GIVE)
    if dtype is None or request.action not in actions or data is None or data.nbytes != wanted:
        raise invalid(
            "Invalid request for the central model. Expected a known action and, except for a "
            f"read, {request.elements} value(s) of float32 or float64. Received: "
            f"action={request.action}, dtype={request.dtype}, {payload.nbytes} bytes for slice "
            f"{request.slice} from worker {worker}."
        )
    return None if is_read else data.view(dtype)
