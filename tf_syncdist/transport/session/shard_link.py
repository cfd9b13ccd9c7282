"""All that a worker knows of one shard. The session's lock guards it."""

import math

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection.connection import Connection, Outgoing
from tf_syncdist.transport.connection.standby import Terms, WaitingTime
from tf_syncdist.transport.session.results import LastRuns
from tf_syncdist.transport.session.shared_memory import SharedMemory
from tf_syncdist.transport.wire import messages


class ShardLink:
    """One worker's link to one shard.

    Attributes:
        terms: Where the shard is. One that cannot move stays in term 0.
        connection: The newest stream; only there once `is_opened`.
        is_ready: Whether the worker was let in on that stream, and it has not broken.
        open_since: When that stream was opened or let in; infinite once it has broken.
        welcome: The last one.
        down: For how long the shard has been looked for since.
        memory: What is shared with the shard, if it is on this machine.
        has_neighbours: Whether other workers of this machine offer their values for it.
        coming: Since when a large result is coming from there, and its size.
    """

    connection: Connection

    def __init__(self, index: int, terms: Terms) -> None:
        self.index, self.is_first, self.terms = index, index == 0, terms
        self.is_opened = self.is_ready = self.has_neighbours = False
        self.welcome: pb.Welcome | None = None
        self.open_since = math.inf
        self.down: WaitingTime | None = None
        self.memory: SharedMemory | None = None
        self.coming: tuple[float, int] | None = None
        self.last = LastRuns()

    def tell(self, message: pb.ToAggregator) -> None:
        self.post(messages.encode(message))

    def post(self, message: Outgoing) -> None:
        if self.is_ready:
            self.connection.send(message)

    def tell_ahead(self, message: pb.ToAggregator) -> None:
        if self.is_ready:
            self.connection.send_ahead(messages.encode(message))

    def close(self) -> None:
        """Ends the stream and gives the memory back. May be called twice."""
        for one in (self.connection if self.is_opened else None, self.memory):
            if one is not None:
                one.close()
