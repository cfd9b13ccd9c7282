"""Reports what a worker reads to the coordinator, and receives the errors that it finds."""

import collections

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.session.link import Link, SessionPart
from tf_syncdist.transport.session.shard_link import ShardLink

# A new coordinator gets this many of the latest fingerprints, and of those that begin a pass.
_MAX_RESENT = 8
# A custom loop may read several distributed datasets at a time.
_MAX_OPEN_INPUTS = 16
# If the workers start a `fit` together, the others describe its input within this time.
_OUTLINE_SECONDS = 2.0
# Limits the wait for an error that the coordinator may be unable to prove.
_ERROR_SECONDS = 5.0
# A rejoining worker reads this many batches from the start of a pass, even if it skips the others.
FIRST_BATCHES = 2


class InputReports(SessionPart):
    """Any thread may send a report, and none waits for a reply."""

    def __init__(self, link: Link) -> None:
        super().__init__(link)
        link.route(input_error=self._on_error)
        self._outlines: collections.deque[pb.InputOutline] = collections.deque(maxlen=_MAX_RESENT)
        self._latest: collections.deque[pb.FirstBatch] = collections.deque(maxlen=_MAX_RESENT)
        self._first: dict[tuple[int, int], pb.FirstBatch] = {}
        self._passes: collections.deque[pb.PassSummary] = collections.deque(maxlen=_MAX_RESENT)
        self._has_started = False
        # Whether the job may have read some of the current input before this process has.
        self._is_late = True
        self._keys: collections.deque[int] = collections.deque(maxlen=_MAX_OPEN_INPUTS)
        self._error: pb.InputError | None = None

    def begin_fit(self, key: int, outline: pb.InputOutline | None, is_late: bool) -> None:
        """Starts the input of a `fit`. Errors about earlier `fit` calls no longer apply."""
        with self._changed:
            # The keys of datasets that the script has distributed are odd, and `fit` may read one.
            for earlier in [each for each in self._keys if each % 2 == 0]:
                self._keys.remove(earlier)
            self._begin(key, outline, is_late)

    def _begin(self, key: int, outline: pb.InputOutline | None, is_late: bool) -> None:
        self._keys.append(key)
        self._is_late = is_late
        if outline is not None:
            self._outlines.append(outline)
            self._send_outline(outline)

    def outline_of_job(self, key: int) -> pb.InputOutline | None:
        """Returns the outline of the job's input, if another worker sends it soon."""

        def find() -> pb.InputOutline | None:
            outlines = (record.outline for record in self._link.job_state.message.inputs)
            return next((outline for outline in outlines if outline.key == key), None)

        with self._changed:
            self._changed.wait_for(lambda: find() is not None, _OUTLINE_SECONDS)
            return find()

    def begin_loop(self, key: int, outline: pb.InputOutline | None) -> None:
        with self._changed:
            self._begin(key, outline, is_late=True)

    def send_batch(self, batch: pb.FirstBatch) -> None:
        with self._changed:
            if batch.batch < FIRST_BATCHES and not batch.is_own:
                self._first.pop((batch.input, batch.batch), None)
                self._first[batch.input, batch.batch] = batch
                self._first = dict([*self._first.items()][-_MAX_RESENT:])
            else:
                self._latest.append(batch)
            self._send_batch(batch)

    @property
    def compares_passes(self) -> bool:
        """False for a late worker, which has not read all batches and must not fail the job."""
        return not (self._is_late and self._link.joined_at)

    def send_pass(self, summary: pb.PassSummary) -> None:
        with self._changed:
            self._passes.append(summary)
            self._send_pass(summary)

    def send_means(self, means: pb.LayerMeans) -> None:
        with self._changed:
            self._link.first.send(pb.ToAggregator(layer_means=means))

    def await_error(self) -> None:
        """Waits briefly for an error that this worker's reports are likely to cause."""
        with self._changed:
            self._changed.wait_for(lambda: self._error is not None, _ERROR_SECONDS)

    def take_error(self) -> pb.InputError | None:
        """Returns the reason why this worker must not train on its current input, if any."""
        error = self._error
        if error is None or error.refused:
            return error
        self._error = None
        return error if error.key in self._keys else None

    def _send_outline(self, outline: pb.InputOutline) -> None:
        if self._has_started and outline.key in self._keys:
            outline.joined_at = self._link.joined_at
            self._link.first.send(pb.ToAggregator(input_outline=outline))

    def _send_batch(self, batch: pb.FirstBatch) -> None:
        batch.joined_at = self._link.joined_at if self._is_late else 0
        if self._has_started and (batch.is_positioned or not batch.joined_at):
            self._link.first.send(pb.ToAggregator(first_batch=batch))

    def _send_pass(self, summary: pb.PassSummary) -> None:
        if self._has_started and self.compares_passes:
            self._link.first.send(pb.ToAggregator(pass_summary=summary))

    def _send_all(self) -> None:
        for outline in self._outlines:
            self._send_outline(outline)
        for summary in self._passes:
            self._send_pass(summary)
        for batch in (*self._first.values(), *self._latest):
            self._send_batch(batch)

    def take_state(self) -> None:
        if not self._has_started and self._link.started is not None:
            self._has_started = True
            self._send_all()

    def resend(self, shard: ShardLink, welcome: pb.Welcome, is_new: bool) -> None:
        if shard.is_first:
            self._send_all()

    def _on_error(self, shard: ShardLink, error: pb.InputError, *_: object) -> None:
        if error.refused in (0, self._link.joined_at):
            self._error = error
            self._changed.notify_all()
