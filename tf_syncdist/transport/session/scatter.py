"""Sends initial variables through all shards, so that no link carries them once per worker.

Each shard relays an equal part to all workers, as it does with a result. Nothing is repeated after
a failure. Instead, the workers compare hashes again afterwards, and the coordinator relays the
variables that still differ (`state_transfer.py`).
"""

import time
from collections.abc import Mapping, Sequence

import numpy as np

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.session.excluded_shards import ExcludedShards
from tf_syncdist.transport.session.link import Link, SessionPart
from tf_syncdist.transport.session.shard_link import ShardLink
from tf_syncdist.transport.wire import messages

# For less than this, the second comparison costs more than the scatter saves.
_MIN_BYTES = 2**20
# With two workers, the variables cross each link only once anyway.
_MIN_WORKERS = 3
_CHUNK_BYTES = 2**20
# A receiver leaves the rest to the coordinator after this long without a chunk.
_STALL_SECONDS = 15.0


class Scatter(SessionPart):
    """The source's and the receivers' side of a scatter."""

    def __init__(self, link: Link, shares: ExcludedShards | None) -> None:
        super().__init__(link)
        link.route(scattered_chunk=self._on_chunk)
        self._shares = shares
        # This worker's own values, while chunks for them may arrive.
        self._own: Sequence[np.ndarray] = ()
        # By position: the bytes of a variable, and how many of them have arrived.
        self._buffers: dict[int, np.ndarray] = {}
        self._received: dict[int, int] = {}
        self._received_at = 0.0
        self._step = 0
        self._is_interrupted = False

    def prepare(self, step: int, values: Sequence[np.ndarray]) -> bool:
        """Returns whether a scatter would help, and if so accepts chunks until `clear`.

        Call it before sending the manifest, because chunks can overtake the coordinator's verdict.
        """
        with self._changed:
            self.clear()
            is_spread = self.config.num_workers >= _MIN_WORKERS and len(self._busy_shards()) > 1
            if is_spread and sum(value.nbytes for value in values) >= _MIN_BYTES:
                self._step, self._own = step, values
            return bool(self._own)

    def is_prepared_for(self, step: int) -> bool:
        return bool(self._own) and step == self._step

    def clear(self) -> None:
        with self._changed:
            self._own, self._buffers, self._received = (), {}, {}
            self._is_interrupted = False

    def run(self, verdict: pb.ManifestVerdict) -> list[np.ndarray | None]:
        """Sends or receives the differing variables; returns the new value of each variable.

        The values are all `None` unless all have arrived. This worker may succeed a lost source,
        and must not have a mixture of two models then.
        """
        with self._changed:
            differing = {position: self._own[position] for position in verdict.differing}
            if verdict.source == self.config.worker:
                self._send(differing)
                return [None] * len(self._own)
            sizes = {position: one.nbytes for position, one in differing.items() if one.nbytes}
            self._wait(sizes, verdict.source)
            values: list[np.ndarray | None] = [None] * len(self._own)
            for position in sizes if self._received == sizes else ():
                own = differing[position]
                values[position] = self._buffers.pop(position).view(own.dtype).reshape(own.shape)
            return values

    def _busy_shards(self) -> list[ShardLink]:
        idle = () if self._shares is None else self._shares.last_idle.shards
        return [shard for shard in self._link.shards if shard.is_ready and shard.index not in idle]

    def _send(self, values: Mapping[int, np.ndarray]) -> None:
        shards = self._busy_shards()
        if not shards:
            return
        share = -(-sum(value.nbytes for value in values.values()) // len(shards))
        sent = 0
        for position, value in values.items():
            data = np.ascontiguousarray(value).reshape(-1).view(np.uint8).data
            offset = 0
            while offset < len(data):
                part = data[offset : offset + min(_CHUNK_BYTES, share - sent % share)]
                chunk = pb.ScatteredChunk(step=self._step, variable=position, offset=offset)
                message = messages.Parts(pb.ToAggregator(scattered_chunk=chunk), [part])
                shards[sent // share].connection.send_state(message)
                offset += len(part)
                sent += len(part)

    def _wait(self, sizes: dict[int, int], source: int) -> None:
        self._received_at = time.monotonic()
        stall_seconds = min(_STALL_SECONDS, self.config.timeout_seconds / 4)

        def has_ended() -> bool:
            is_stalled = time.monotonic() - self._received_at > stall_seconds
            is_lost = self._is_interrupted or source not in self._link.job_state.members
            return is_stalled or is_lost or self._received == sizes

        what = f"the initial variables of worker {source}"
        self._link.wait(has_ended, what, progress=lambda: self._received_at)

    def _on_chunk(self, shard: ShardLink, chunk: pb.ScatteredChunk, payload: memoryview) -> None:
        position, end = chunk.variable, chunk.offset + payload.nbytes
        is_expected = chunk.step == self._step and position < len(self._own)
        if not is_expected or end > self._own[position].nbytes:
            return
        if position not in self._buffers:
            self._buffers[position] = np.zeros(self._own[position].nbytes, np.uint8)
        self._buffers[position].data[chunk.offset : end] = payload
        self._received[position] = self._received.get(position, 0) + payload.nbytes
        self._received_at = time.monotonic()

    def resend(self, shard: ShardLink, welcome: pb.Welcome, is_new: bool) -> None:
        self._is_interrupted = True
