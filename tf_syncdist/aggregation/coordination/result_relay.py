"""Forwards requests for the result of a `fit`, and their replies, between two workers.

The receiver requests one chunk at a time and retries, so the relay keeps no state.
"""

from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire import messages


class ResultRelay(JobPart):
    """Answers in place of a source that is disconnected or unresponsive."""

    def __init__(self, shard: Shard) -> None:
        super().__init__(shard)
        shard.route(fit_result_request=self._on_request, fit_result_chunk=self._on_chunk)

    def _on_request(self, worker: int, request: pb.FitResultRequest, *_: object) -> None:
        request.receiver, roster = worker, self._roster
        if request.source in roster.responsive:
            self._streams.tell(request.source, pb.ToWorker(fit_result_request=request))
            return
        may_return = request.source in roster.needs_results | roster.connected
        reply = pb.FitResultChunk(request=request, is_pending=may_return)
        self._streams.tell(worker, pb.ToWorker(fit_result_chunk=reply))

    def _on_chunk(self, worker: int, chunk: pb.FitResultChunk, payload: memoryview) -> None:
        outbox = self._streams.get(chunk.request.receiver)
        if outbox is not None and chunk.request.source == worker:
            outbox.put(messages.encode(pb.ToWorker(fit_result_chunk=chunk), payload))
