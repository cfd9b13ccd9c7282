"""The states of a worker's link to one shard. docs/architecture.md lists the transitions."""

import enum

from tf_syncdist.control.actions import IllegalTransition
from tf_syncdist.control.terms import Terms


class LinkState(enum.Enum):
    NEW = "The worker has not opened a stream yet."
    JOINING = "The worker has sent `Hello`, and waits for `Welcome`."
    READY = "The service has admitted the worker."
    SEARCHING = "The stream has ended, and the worker tries to open another one."
    CLOSED = "The session has ended."


class LinkEvent(enum.Enum):
    CONNECTED = enum.auto()
    WELCOMED = enum.auto()
    REDIRECTED = enum.auto()
    STREAM_ENDED = enum.auto()
    SESSION_CLOSED = enum.auto()


_OPENED = (LinkState.JOINING, LinkState.READY, LinkState.SEARCHING)

# For each event: the states in which it may occur, and the next state. Threads may still deliver
# events in `CLOSED`, where they change nothing.
TRANSITIONS: dict[LinkEvent, tuple[tuple[LinkState, ...], LinkState]] = {
    LinkEvent.CONNECTED: ((LinkState.NEW, LinkState.SEARCHING), LinkState.JOINING),
    # A recovering service welcomes a new incarnation again when it has the job state.
    LinkEvent.WELCOMED: ((LinkState.JOINING, LinkState.READY), LinkState.READY),
    LinkEvent.REDIRECTED: (_OPENED, LinkState.SEARCHING),
    LinkEvent.STREAM_ENDED: (_OPENED, LinkState.SEARCHING),
    LinkEvent.SESSION_CLOSED: ((LinkState.NEW, *_OPENED), LinkState.CLOSED),
}


class ShardRoute:
    """The state and the target of a worker's link to one shard. `ShardLocator` changes both.

    Attributes:
        link_state: The current state. Only `transition` changes it.
        changed_at: When the link last became `JOINING` or `READY`.
        has_connected: Whether the link has ever had a stream.
    """

    def __init__(self, index: int, terms: Terms) -> None:
        self.index, self.terms = index, terms
        self.is_coordinator = index == 0
        self.link_state = LinkState.NEW
        self.changed_at = 0.0
        self.has_connected = False

    @property
    def is_ready(self) -> bool:
        return self.link_state is LinkState.READY

    @property
    def has_stream(self) -> bool:
        return self.link_state in (LinkState.JOINING, LinkState.READY)

    def transition(self, event: LinkEvent) -> None:
        if self.link_state is LinkState.CLOSED:
            return
        sources, target = TRANSITIONS[event]
        if self.link_state not in sources:
            raise IllegalTransition(f"{event.name} cannot occur on a {self.link_state.name} link.")
        self.link_state = target
        self.has_connected |= event is LinkEvent.CONNECTED
