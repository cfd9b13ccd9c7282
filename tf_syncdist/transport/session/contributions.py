"""Sends a worker's gradient slices to the shards, directly or through shared memory."""

import functools
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np

from tf_syncdist.propagation import rows
from tf_syncdist.propagation.queue import Urgency
from tf_syncdist.propagation.slices import Bucket, ExchangePlan, Slice
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection.connection import SliceMessage
from tf_syncdist.transport.session.exchanges import ExchangesClient
from tf_syncdist.transport.session.link import Link, SessionPart
from tf_syncdist.transport.session.shard_link import ShardLink
from tf_syncdist.transport.wire import messages, packing
from tf_syncdist.transport.wire.malloc import keep_freed_memory

# Tensors by their numbers: one-dimensional arrays, or `Rows` for those that are sent by rows.
_Flat = Mapping[int, Any]


class ContributionSender(SessionPart):
    """Sends slices, and sends those of the current step again after a reconnection."""

    def __init__(self, link: Link, exchanges: ExchangesClient) -> None:
        super().__init__(link)
        link.route(cutoff_plan=self._on_cutoff_plan)
        self._exchanges, self._shares = exchanges, exchanges.shares
        self._cutoff_plan: pb.CutoffPlan | None = None

    def send(
        self,
        run: int,
        exchange: int,
        plan: ExchangePlan,
        arrays: Mapping[int, np.ndarray | rows.Rows] | Sequence[np.ndarray | rows.Rows],
        buckets: Sequence[Bucket] | None = None,
        weight: float | None = None,
        on_absence: pb.Absence = pb.SKIP,
    ) -> None:
        """Sends this worker's values of some buckets of an exchange.

        Args:
            arrays: The tensors by their numbers, those that travel by rows as `Rows`. They must
                stay as they are until the result has come. Empty if this worker keeps them back.
            buckets: What is sent; everything by default.
            weight: The factor by which the values have been multiplied; see `Contribution.weight`.
            on_absence: What the aggregator does if a worker with a share is missing.
        """
        buckets = plan.buckets if buckets is None else buckets
        tensors = [t for bucket in buckets for t in bucket.tensors] if len(arrays) else []
        flat: _Flat = {t: packing.flattened(arrays[t]) for t in tensors}
        elapsed = self._exchanges.elapsed_seconds()
        for part in (s for bucket in buckets for s in bucket.slices):
            header = packing.header_of(part, plan, run, exchange)
            header.elapsed_seconds, header.withheld = elapsed, not flat
            header.worker_shares[:], header.on_absence = self._link.worker_shares, on_absence
            if weight is not None:
                header.weight = weight
            if part.shard and self._cutoff_plan is not None:
                header.plan.CopyFrom(self._cutoff_plan)
            if not (part.shard or part.index):
                header.lineage = self._exchanges.lineage
            with_values = self.slice_message(header, part, flat)
            shard = self._link.shards[part.shard]
            memory = shard.memory or self._link.neighbours
            can_share = flat and not part.row_elements
            reference = memory.offer(header, part, plan, flat) if can_share else None
            with self._changed:
                if self._exchanges.is_gone(run):
                    # The job has discarded this round, so it would ignore the slice.
                    return
                shard.last.offered.append(with_values)
                # After a reconnection, the shard cannot read the previous stream's shared memory.
                is_mapped = memory in (shard.memory, self._link.neighbours)
                message = with_values
                if reference is not None and is_mapped:
                    message = with_values._replace(data=reference)
                self.post_slice(shard, message)

    def slice_message(self, header: pb.Contribution, part: Slice, flat: _Flat) -> SliceMessage:
        """Returns a slice's queued message, which is dropped if its round completes first."""
        make = functools.partial(_contribution, header, part, flat)
        urgency = Urgency(header.step, header.all_reduce, part.priority)
        name = f"slice {part.index} of shard {part.shard}"
        is_over = functools.partial(self._exchanges.is_over, header.step)
        return SliceMessage(make, urgency, part.nbytes, name, is_over)

    def post_slice(self, shard: ShardLink, message: SliceMessage) -> None:
        """Sends a slice's values, or a reference to them in shared memory."""
        if not self._exchanges.has_priority(message.urgency.priority):
            shard.send_encoded(
                message if self._shares is None else self._shares.in_turn(shard, message)
            )
        elif shard.is_ready:
            # The reports of earlier steps must arrive first.
            shard.connection.flush()
            shard.connection.send_slice(message)

    def resend(self, shard: ShardLink, welcome: pb.Welcome, is_new: bool) -> None:
        for offered in shard.last.offered:
            self.post_slice(shard, offered)

    def _on_cutoff_plan(self, shard: ShardLink, message: pb.CutoffPlan, *_: object) -> bool:
        self._cutoff_plan = message
        return False


def _contribution(header: pb.Contribution, part: Slice, flat: _Flat) -> messages.Sent:
    """Returns a message with the values of a slice, which stay where they are.

    A sparse table is sent as rows, unless its dense slice is smaller.
    """
    keep_freed_memory()
    table = flat[part.spans[0].tensor] if flat and part.row_elements else None
    if not isinstance(table, rows.Rows):
        pieces = [piece.data for piece in packing.buffers_of(part, flat)] if flat else []
        return messages.Parts(pb.ToAggregator(contribution=header), pieces)
    ((_, start, stop),) = part.spans
    first, last = start // part.row_elements, stop // part.row_elements
    found = rows.between(table, first, last)
    if found.nbytes < part.nbytes:
        header.row_elements = part.row_elements
        return messages.encode(pb.ToAggregator(contribution=header), *rows.pack(found))
    dense = rows.dense(found, last - first).reshape(-1).view(np.uint8)
    return messages.encode(pb.ToAggregator(contribution=header), dense)
