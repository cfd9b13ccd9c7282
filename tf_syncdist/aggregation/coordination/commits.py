"""Confirms that a step is committed, before a worker writes it to a checkpoint.

A worker that is cut off can complete one step whose result reaches no other worker. The others
then recompute that step. A step is committed once a quorum has its result, because every later
recovery includes a member of that quorum.
"""

from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.proto import tf_syncdist_pb2 as pb

# Number of recent steps whose result-history checksums are kept for each worker.
_KEPT_STEPS = 8


class Commits(JobPart):
    """Answers each `CommitRequest` as soon as a quorum has completed its step."""

    def __init__(self, shard: Shard) -> None:
        super().__init__(shard)
        shard.route(commit_request=self._on_commit_request)
        self._requests: dict[int, pb.CommitRequest] = {}
        self._lineages: dict[int, dict[int, int]] = {}

    def record(self, worker: int, step: int, lineage: int) -> None:
        """Records a worker's result-history checksum after a step with an all-reduce."""
        lineages = self._lineages.setdefault(worker, {})
        lineages[step] = lineage
        if len(lineages) > _KEPT_STEPS:
            del lineages[min(lineages)]

    def _on_commit_request(self, worker: int, request: pb.CommitRequest, *_: object) -> None:
        self._requests[worker] = request

    def answer(self) -> None:
        """Replies to commit requests whose step a quorum has completed. Call it after any event."""
        for worker in list(self._requests):
            request = self._requests[worker]
            holders = [w for w in self._quorum.members if self._has_result(w, request.step)]
            if self._quorum.allows(holders):
                del self._requests[worker]
                agreeing = [holder for holder in holders if self._agrees(holder, request)]
                reply = pb.CommitReply(
                    step=request.step, is_committed=self._quorum.allows(agreeing)
                )
                self._streams.tell(worker, pb.ToWorker(commit_reply=reply))

    def _has_result(self, worker: int, step: int) -> bool:
        # A worker that defers its update completes a step only in the next one, which may be
        # waiting for the worker that asks. Under a cutoff, a worker that is further behind also
        # acknowledges the end of the round, but may lack its results.
        position = self._rounds.position(worker)
        is_deferred = self._hello.steps_ahead > 0 and self._rounds.has_heard(worker, step)
        return position > step or (position == step and is_deferred)

    def _agrees(self, worker: int, request: pb.CommitRequest) -> bool:
        lineage = self._lineages.get(worker, {}).get(request.step)
        return not request.HasField("lineage") or lineage in (None, request.lineage)
