"""Fetches the result of a completed `fit` from a peer, and serves this worker's results.

A state transfer copies live variables, and so has to wait until its source is between two steps. A
result is a file: the thread that receives the request answers it, whatever the script is doing. A
rejoining worker fetches the job's files and random states in the same way.
"""

import contextlib
import math
import time
from collections.abc import Callable, Iterator
from typing import Protocol

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.session.link import Link, SessionPart
from tf_syncdist.transport.session.shard_link import ShardLink
from tf_syncdist.transport.wire import messages

_CHUNK_BYTES = 2**20
# A request is lost if the source's connection breaks, so it is repeated after this time.
_REPLY_SECONDS = 5.0
# The pause before peers that do not have the result yet are asked again.
_POLL_SECONDS = 0.2
# Peers reach a pass or an epoch at about the same time, unless their `fit` stops before it.
_INPUT_SECONDS, _INPUT_POLL_SECONDS = 30.0, 0.01


class ResultSource(Protocol):
    """The results that this worker keeps."""

    def read(self, fit: int, offset: int, size: int) -> tuple[bytes, int]:
        """Returns a chunk of a result, and the size of the whole; 0 if there is no result."""

    def is_pending(self, fit: int) -> bool:
        """Returns whether this worker is still computing that result."""


# Given a number, returns data about an input if there is any, and whether it is still to come.
InputSource = Callable[[int], tuple[bytes, bool]]


class ResultTransfer(SessionPart):
    """Both ends of a transfer. The owner of the results must call `serve`."""

    def __init__(self, link: Link) -> None:
        super().__init__(link)
        link.route(fit_result_request=self._on_request, fit_result_chunk=self._on_chunk)
        self._source: ResultSource | None = None
        self._input_sources: dict[tuple[int, str], InputSource] = {}
        self._request: pb.FitResultRequest | None = None
        self._reply: tuple[pb.FitResultChunk, bytes] | None = None

    def serve(self, source: ResultSource) -> None:
        self._source = source

    @contextlib.contextmanager
    def serving(self, fit: int, topic: str, source: InputSource) -> Iterator[None]:
        """Returns a context in which peers can fetch a topic about the input of a `fit`."""
        self._input_sources[fit, topic] = source
        try:
            yield
        finally:
            del self._input_sources[fit, topic]

    def fetch(
        self, fit: int, topic: str = "", number: int = 0, max_seconds: float = math.inf
    ) -> bytearray | None:
        """Returns the result of the lowest peer that has one; `None` if no peer has it in time.

        With a `topic`, it returns what a peer is `serving` for that and the `number` instead.
        Every peer is asked once, even if `max_seconds` is 0.
        """
        seconds = min(self.config.timeout_seconds, max_seconds)
        deadline = time.monotonic() + (min(seconds, _INPUT_SECONDS) if topic else seconds)
        peers = [peer for peer in range(self.config.num_workers) if peer != self.config.worker]
        while True:
            for peer in list(peers):
                result, is_pending = self._fetch_from(peer, fit, topic, number)
                if result is not None:
                    return result
                if not is_pending:
                    peers.remove(peer)
            if not peers or time.monotonic() >= deadline:
                return None
            time.sleep(_INPUT_POLL_SECONDS if topic else _POLL_SECONDS)

    def _fetch_from(
        self, peer: int, fit: int, topic: str, number: int
    ) -> tuple[bytearray | None, bool]:
        """Returns a peer's result, or else `None` and whether to ask that peer again."""
        result, worker = bytearray(), self.config.worker
        while True:
            request = pb.FitResultRequest(
                fit=fit,
                offset=len(result),
                source=peer,
                receiver=worker,
                topic=topic,
                number=number,
            )
            request.joined_at = self._link.joined_at
            chunk, data = self._ask(request)
            if not data:
                return None, chunk.is_pending
            result += data
            if len(result) >= chunk.total:
                return result, False

    def _ask(self, request: pb.FitResultRequest) -> tuple[pb.FitResultChunk, bytes]:
        link, deadline = self._link, time.monotonic() + self.config.timeout_seconds
        with self._changed:
            self._request, self._reply = request, None
            while self._reply is None and time.monotonic() < deadline:
                link.check()
                link.first.send(pb.ToAggregator(fit_result_request=request))
                self._changed.wait_for(lambda: self._reply or link.has_failed, _REPLY_SECONDS)
            return self._reply or (pb.FitResultChunk(), b"")

    def _on_chunk(self, shard: ShardLink, chunk: pb.FitResultChunk, payload: memoryview) -> None:
        if chunk.request == self._request:
            self._reply = (chunk, bytes(payload))

    def _on_request(self, shard: ShardLink, request: pb.FitResultRequest, *_: object) -> bool:
        reply, data = pb.FitResultChunk(request=request), b""
        if request.topic:
            # Two late workers must not wait for each other, nor swap their inputs' states.
            own = (self._link.joined_at, self.config.worker)
            is_senior = not own[0] or own < (request.joined_at, request.receiver)
            if is_senior and (read := self._input_sources.get((request.fit, request.topic))):
                data, reply.is_pending = read(request.number)
                reply.total, data = len(data), data[request.offset : request.offset + _CHUNK_BYTES]
        elif self._source is not None:
            # In this order, because the result may be stored between the two calls.
            reply.is_pending = self._source.is_pending(request.fit)
            data, reply.total = self._source.read(request.fit, request.offset, _CHUNK_BYTES)
        shard.send_encoded(
            messages.encode(pb.ToAggregator(fit_result_chunk=reply), memoryview(data))
        )
        return False
