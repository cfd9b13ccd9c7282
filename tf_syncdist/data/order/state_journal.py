"""Records the states of an input's seeded random generators, for workers that start later.

Such a generator continues its sequence from pass to pass, as in one process. So a worker that has
not read all earlier batches needs its state, from a checkpoint or from a peer.
"""

import math
from collections.abc import Callable

import numpy as np

from tf_syncdist.transport.collectives import value_trees

# A kind and a number: the start of a pass, the start of an epoch, or the end of either.
Boundary = tuple[str, int | str]
States = list[np.ndarray]
PASS, BEGIN, END = "pass", "begin", "end"
# These hold the values that callbacks have set on a `PyDataset` before its epoch hooks.
BEGIN_HOOK, END_HOOK = "begin hook", "end hook"
# The variables that select the examples of a tf.data input, at the start of an epoch.
SELECTION = "selection"
KINDS = PASS, BEGIN, END, BEGIN_HOOK, END_HOOK, SELECTION


class StateJournal:
    """The states at the end of every pass and at the start of the last one. Any thread may `read`.

    A resumed job needs the starts and ends of all epochs, to repeat the shuffles of a `PyDataset`.

    Attributes:
        entries: The states that this worker has had.
        restored: Those of a checkpoint, which replace them.
        fetch: Returns a peer's serialized states at a boundary. It waits at most the given number
            of seconds for peers that have not reached the boundary.
        broadcast: Returns the chief's states at a boundary, given this worker's or `None`.
        is_behind: Returns whether this worker skips the batches of its current step.
        is_late: Whether it has joined this `fit` late. It then asks at every boundary, because
            other code draws from the same generators, and may do so once in each process.
        has_cutoff: Whether the job does not wait for stragglers.
    """

    def __init__(self) -> None:
        self.entries: dict[Boundary, States] = {}
        self.restored: dict[Boundary, States] = {}
        self.fetch: Callable[[str, int, float], bytearray | None] = lambda *_: None
        self.broadcast: Callable[[Boundary, States | None], States | None] = lambda *_: None
        self.is_behind: Callable[[], bool] = bool
        self.is_late = self.has_cutoff = self._was_behind = False
        # For each kind, the number of the latest boundary that this worker has passed.
        self._passed: dict[str, int] = {}
        # Unlike a checkpoint, a restarted peer may need the start of a pass that is long over.
        self._for_peers: dict[Boundary, States] = {}

    def restore(self, entries: dict[Boundary, States]) -> None:
        self.entries, self.restored = dict(entries), dict(entries)
        self._for_peers = dict(entries)

    def look_up(
        self, kind: str, number: int, own: States | None, own_seconds: float | None = None
    ) -> States | None:
        """Returns the job's states at a boundary, unless this worker's own are as good.

        Args:
            kind: The kind of the boundary.
            number: Its number.
            own: This worker's states; `None` if they are meant to differ from the chief's.
            own_seconds: If this worker has skipped batches, how long it would take to create them.
        """
        was_behind, self._was_behind = self._was_behind, self.is_behind()
        has_lagged = was_behind or self._was_behind or own_seconds is not None
        if (kind, number) in self.restored:
            return self.restored[kind, number]
        is_complete = not (self.is_late or has_lagged)
        # The chief alone may have drawn numbers since the last boundary, as for a sample text.
        of_chief = None
        if own is not None and not self._was_behind:
            of_chief = self.broadcast((kind, number), own if is_complete else None)
        if of_chief is not None and own is not None and len(of_chief) == len(own):
            return of_chief
        if is_complete:
            return None
        if has_lagged:
            # Two such workers must not wait for each other.
            self.pass_over(kind, number)
        # The only peer that has yet to reach the boundary may be a straggler.
        is_patient = self.is_late or not self.has_cutoff
        data = self.fetch(kind, number, math.inf if is_patient else own_seconds or 0.0)
        return None if data is None else value_trees.from_buffer(memoryview(data))

    def earlier(self, kind: str, number: int) -> States | None:
        """Returns the states at a boundary if the job has passed it before this worker."""
        if (kind, number) in self.restored or not (self.is_late or self.is_behind()):
            return self.restored.get((kind, number))
        data = self.fetch(kind, number, 0.0)
        return value_trees.from_buffer(memoryview(data)) if data else None

    def record(self, kind: str, number: int | str, states: States) -> None:
        kept = {key: value for key, value in self.entries.items() if not key[0] == kind == PASS}
        self.entries = kept | {(kind, number): states}
        self._for_peers[kind, number] = states
        self.pass_over(kind, number)

    def pass_over(self, kind: str, number: int | str) -> None:
        """Keeps peers from waiting for this worker's states at a boundary."""
        if isinstance(number, int):
            self._passed[kind] = number

    def read(self, kind: str, number: int) -> tuple[bytes, bool]:
        """Returns the serialized states at a boundary, and whether they are still to come."""
        # In this order, because another thread may record the states between the two lines.
        is_pending = number > self._passed.get(kind, -math.inf)
        states = self._for_peers.get((kind, number))
        return b"" if states is None else b"".join(value_trees.to_buffers(states)), is_pending
