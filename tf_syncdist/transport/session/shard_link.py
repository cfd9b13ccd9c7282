"""A worker's resources for one shard. The session's lock guards them."""

from tf_syncdist.control.link_state import LinkState, ShardRoute
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection.connection import Connection, Outgoing
from tf_syncdist.transport.connection.waiting_time import WaitingTime
from tf_syncdist.transport.session.results import LastSteps
from tf_syncdist.transport.session.shared_memory import SharedMemory
from tf_syncdist.transport.wire import messages


class ShardLink:
    """The stream to one shard, and what the worker has received on it.

    Attributes:
        route: The link's state and target, which the `ShardLocator` maintains.
        connection: The newest stream; it exists once `route.has_connected`.
        welcome: The last `Welcome`.
        downtime: For how long the worker has been searching for the shard since then.
        memory: The memory that is shared with the aggregator, if that runs on this machine.
        has_neighbours: Whether other workers of this machine offer their values for this shard.
        coming: When a large result started to arrive, and its size.
    """

    connection: Connection

    def __init__(self, route: ShardRoute) -> None:
        self.route, self.terms = route, route.terms
        self.index, self.is_first = route.index, route.is_coordinator
        self.has_neighbours = False
        self.welcome: pb.Welcome | None = None
        self.downtime: WaitingTime | None = None
        self.memory: SharedMemory | None = None
        self.coming: tuple[float, int] | None = None
        self.last = LastSteps()

    @property
    def is_ready(self) -> bool:
        """Whether the aggregator has admitted the worker. Until then, messages are dropped."""
        return self.route.link_state is LinkState.READY

    def send(self, message: pb.ToAggregator) -> None:
        """Queues a message, or drops it unless the link `is_ready`."""
        self.send_encoded(messages.encode(message))

    def send_encoded(self, message: Outgoing) -> None:
        """Like `send`, for a message that has been encoded."""
        if self.is_ready:
            self.connection.send(message)

    def send_urgent(self, message: pb.ToAggregator) -> None:
        """Like `send`, but the message overtakes the queued ones."""
        if self.is_ready:
            self.connection.send_ahead(messages.encode(message))

    def close(self) -> None:
        """Ends the stream and releases the memory. May be called twice."""
        if self.route.has_connected:
            self.connection.close()
        if self.memory is not None:
            self.memory.close()
