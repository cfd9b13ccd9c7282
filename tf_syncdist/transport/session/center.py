"""A worker's part in a center that the service holds, and with which workers mix their models.

Nobody waits for another worker here, but where there is no center yet. A slice travels as a request
and its answer; so many bytes are on their way at a time that the service keeps little besides the
center itself.

The first shard decides which center it is and who gives it. So a worker asks the other shards only
when the first one has answered, and who is asked to give it gives to the first one last: the others
learn there that the center is there, and it is one worker's on all shards. Only if that worker
fails when it has given to some shards, another one gives to the rest.
"""

from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from tf_syncdist.errors import ModelMismatchError, ServiceError
from tf_syncdist.propagation.slices import ExchangePlan, Slice
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.session.link import Link, SessionPart
from tf_syncdist.transport.session.shard_link import ShardLink
from tf_syncdist.transport.session.state_transfer import Spec
from tf_syncdist.transport.wire import messages
from tf_syncdist.transport.wire.packing import buffers_of, copies_out, copy

_WINDOW_BYTES = 16 * 2**20


class Mixed(NamedTuple):
    """What came of an exchange with the center.

    Args:
        staleness: How often a slice had taken in other values since this worker's were read; the
            most of all slices.
        too_stale: How many of them have left this worker's values out for that.
    """

    staleness: int
    slices: int
    too_stale: int


class CenterClient(SessionPart):
    """The part of a session that is about the center. One thread at a time may use it."""

    def __init__(self, link: Link) -> None:
        super().__init__(link)
        link.route(center_state=self._on_center_state, center_value=self._on_center_value)
        self._plan: ExchangePlan | None = None
        # What is said of the center, but for how much of it a shard has.
        self._about = pb.CenterOpen()
        self._forget()
        # What was asked for and not answered, and what asks for it again.
        self._asked: dict[tuple[int, int], tuple[Slice, messages.Parts]] = {}
        self._answers: list[tuple[Slice, pb.CenterValue, memoryview]] = []
        # Another process of this worker begins with another number.
        self._serial = link.incarnation

    def _forget(self) -> None:
        """Begins with another center."""
        # By shard and slice, the newest values that this worker has of it, and their version.
        self._newest: dict[tuple[int, int], tuple[int, Sequence[memoryview]]] = {}
        # The versions that it trains with. It may look at the center without going on from it.
        self._base: dict[tuple[int, int], int] = {}
        # The shards that have it, and those that know that this worker wants it.
        self._there: set[int] = set()
        self._opened: set[int] = set()
        # Whether the first shard asks for it, and whether it was looked for once more.
        self._wanted = self._sought = False
        self._error = ""

    def open_center(
        self,
        variables: Sequence[Spec],
        plan: ExchangePlan,
        values: Sequence[np.ndarray],
        key: tuple[int, int] = (0, 0),
    ) -> tuple[list[np.ndarray], tuple[int, int]]:
        """Waits until there is a center, and returns what it holds and which it is.

        Where this worker begins, another center will do if the others are there.

        Args:
            values: Flat arrays, which are the center if this worker is asked for it.
            key: Which center it is: `fit` and `revision` of `CenterOpen` in the contract.
        """
        specs = [pb.VariableSpec(name=n, dtype=d, shape=s) for n, d, s in variables]
        with self._changed:
            self._about = pb.CenterOpen(variables=specs, layout=plan.layout)
            (self._about.fit, self._about.revision), self._about.joins = key, self._plan is None
            self._plan, self._own = plan, values
            self._forget()
            self._send_open(0)
            self._link.wait(
                lambda: bool(self._error) or len(self._there) == len(self._link.shards),
                "a worker to upload the central model (worker 0 in a new job)",
            )
            if self._error:
                raise ModelMismatchError(self._error)
            key = (self._about.fit, self._about.revision)
        return self.read_center(goes_on_from_it=True), key

    def read_center(self, goes_on_from_it: bool = False) -> list[np.ndarray]:
        """Returns what the center holds now, as flat arrays.

        If this worker only looks, what it mixes next is as stale as if it had not.
        """
        return self.mix(None, goes_on_from_it)[0]

    def mix(
        self, values: Sequence[np.ndarray] | None, goes_on_from_it: bool = True
    ) -> tuple[list[np.ndarray], Mixed]:
        """Lets the center take in values, if any, by the rule of the job; returns its answer."""
        plan = self._plan
        found = [np.empty(spec.elements, spec.dtype) for spec in plan.specs]
        todo: list[list[Slice]] = [[] for _ in self._link.shards]
        for part in reversed(plan.slices):
            todo[part.shard].append(part)
        pending = [0] * len(todo)
        with self._changed:
            self._serial = (self._serial + 1) % 2**64
            self._answers.clear()

        def ask(shard: int) -> None:
            while todo[shard] and pending[shard] < _WINDOW_BYTES:
                pending[shard] += todo[shard][-1].nbytes
                self._ask_center(todo[shard].pop(), values)

        staleness = too_stale = 0
        try:
            for shard in range(len(todo)):
                ask(shard)
            for _ in plan.slices:
                with self._changed:
                    self._link.wait(
                        lambda: bool(self._answers), "the reply to a request for the central model"
                    )
                    part, answer, payload = self._answers.pop()
                if len(payload) != part.nbytes:
                    raise ServiceError(
                        f"Expected {part.nbytes} bytes for slice {part.index} of the central "
                        f"model. Received: {len(payload)}. Every task must run the same version of "
                        "tf_syncdist."
                    )
                copy(copies_out(part, payload, found))
                staleness = max(staleness, answer.staleness)
                too_stale += answer.verdict == pb.CENTER_TOO_STALE
                pending[part.shard] -= part.nbytes
                ask(part.shard)
        finally:
            with self._changed:
                self._asked.clear()
                self._link.reuse_memory((self._serial, 1))
        if goes_on_from_it:
            self._base = {key: version for key, (version, _) in self._newest.items()}
        return found, Mixed(staleness, len(plan.slices), too_stale)

    def _ask_center(self, part: Slice, values: Sequence[np.ndarray] | None) -> None:
        shard, serial = part.shard, self._serial
        action = pb.CENTER_READ if values is None else pb.CENTER_MIX
        request = self._request(part, action, self._base.get((shard, part.index), 0), serial)
        again = message = messages.Parts(request, () if values is None else _bytes_of(part, values))
        memory = self._link.shards[shard].memory
        if memory is not None and values is not None:
            location = memory.put(serial, 0, self._plan, part, dict(enumerate(values)))
            if location is not None:
                message = messages.Parts(pb.ToAggregator(center_request=request.center_request), ())
                message.header.center_request.location.CopyFrom(location)
        with self._changed:
            self._asked[shard, part.index] = (part, again)
            if shard in self._there:
                # On a new stream nothing is known of the memory of the one before.
                is_known = memory is self._link.shards[shard].memory
                self._link.shards[shard].send_encoded(message if is_known else again)

    def _request(
        self, part: Slice, action: pb.CenterAction, version: int, serial: int = 0
    ) -> pb.ToAggregator:
        request = pb.CenterRequest(
            action=action,
            slice=part.index,
            serial=serial,
            version=version,
            dtype=part.dtype.upper(),
            elements=part.elements,
            layout=self._about.layout,
        )
        return pb.ToAggregator(center_request=request)

    def _send_open(self, shard: int) -> None:
        self._opened.add(shard)
        self._there.discard(shard)
        plan = self._plan
        opened = pb.CenterOpen(num_slices=plan.num_slices[shard], nbytes=plan.nbytes[shard])
        opened.MergeFrom(self._about)
        self._link.shards[shard].send(pb.ToAggregator(center_open=opened))

    def add_to_snapshot(self, shard: ShardLink, snapshot: pb.WorkerSnapshot) -> None:
        if self._plan is not None and self._has_center(shard.index):
            held = [v for (owner, _), (v, _) in self._newest.items() if owner == shard.index]
            snapshot.center_version = sum(held) + 1
            snapshot.center_fit, snapshot.center_revision = self._about.fit, self._about.revision

    def resend(self, shard: ShardLink, welcome: pb.Welcome, is_new: bool) -> None:
        self._there.discard(shard.index)
        self._wanted &= not shard.is_first
        if shard.index in self._opened:
            self._send_open(shard.index)

    def _on_center_state(self, sender: ShardLink, message: pb.CenterState, *_: object) -> None:
        if message.error:
            self._error = message.error
            return
        shard, center, key = sender.index, self._about, (message.fit, message.revision)
        if key != (center.fit, center.revision) and (shard or not center.joins):
            return  # Said before this worker went on to another one.
        if not shard:
            (center.fit, center.revision), center.joins = key, False
            self._wanted = message.give
            if message.give:
                # A shard that is started again now has to ask this worker, and nobody else.
                self._begin_center()
            for other in {*range(len(self._link.shards))} - self._opened:
                self._send_open(other)
        elif message.give:
            # The others may have left the center of which the first shard has told. If that tells
            # of the same one again, it is lost here, and this worker's values will do.
            is_left = 0 in self._there and not self._has_center(shard)
            if is_left and not self._sought:
                self._sought = center.joins = True
                self._opened.clear()
                self._send_open(0)
            else:
                self._give_center(shard)
        if message.there:
            self._there.add(shard)
            for (owner, _), (_, again) in self._asked.items():
                if owner == shard:
                    sender.send_encoded(again)
        if self._wanted and self._there.issuperset(range(1, len(self._link.shards))):
            self._wanted = False
            self._give_center(0)

    def _has_center(self, shard: int) -> bool:
        """Returns whether this worker has the center of a shard, or was asked to give one."""
        count = sum(owner == shard for owner, _ in self._newest)
        return count == self._plan.num_slices[shard]

    def _begin_center(self) -> None:
        """Takes this worker's own values for the center, where it has had no others."""
        for part in self._plan.slices:
            own = (0, _bytes_of(part, self._own))
            self._newest.setdefault((part.shard, part.index), own)

    def _give_center(self, shard: int) -> None:
        self._begin_center()
        for part in self._plan.slices:
            if part.shard == shard:
                version, values = self._newest[shard, part.index]
                request = self._request(part, pb.CENTER_GIVE, version)
                self._link.shards[shard].send_encoded(messages.Parts(request, values))

    def _on_center_value(
        self, shard: ShardLink, message: pb.CenterValue, payload: memoryview
    ) -> None:
        if message.serial == self._serial:
            part, _ = self._asked.pop((shard.index, message.slice), (None, None))
            if part is not None:
                self._newest[shard.index, part.index] = (message.version, [payload])
                self._answers.append((part, message, payload))


def _bytes_of(part: Slice, values: Sequence[np.ndarray]) -> list[memoryview]:
    return [buffer.data for buffer in buffers_of(part, values)]
