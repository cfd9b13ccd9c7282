"""Measures a job's first rounds and chooses, alike on all workers, how gradients travel."""

from collections.abc import Callable, Sequence

import numpy as np

from tf_syncdist.training.runtime.hidden_waits import FORWARD_SHARE
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.session.session import Session

# What a slice costs all processes of a machine together, in CPU time.
_SLICE_SECONDS = 0.0005
# Less is not worth the slices, and cannot be told from noise.
_LEAST_GAIN = 0.05

_STEP_TIMES = Collective("step times", pinned=1)


def choose(measured: Sequence[tuple[float, float]], num_slices: int) -> tuple[bool, str]:
    """Returns whether gradients are to travel by priority, and why in one clause.

    Each worker has measured how long it was from a round's begin until its last gradient was there,
    and from then until the whole result was there: this part of the exchange was not hidden behind
    backpropagation. A worker that is faster than the others waits for them, not for the network. So
    of what workers have waited the least is the network's part.
    """
    if not measured:
        return False, "nothing was measured"
    compute = max(seconds for seconds, _ in measured)
    exposed = min(seconds for _, seconds in measured)
    hidden = min(exposed, compute * FORWARD_SHARE)
    cost = num_slices * _SLICE_SECONDS
    found = (
        f"each step takes {compute + exposed:.3f} s, of which {exposed:.3f} s are spent waiting "
        f"for the network after backpropagation; the next forward pass could hide {hidden:.3f} s "
        f"of that, and sending {num_slices} slices would cost {cost:.3f} s"
    )
    return hidden - cost > _LEAST_GAIN * (compute + exposed), found


# The first rounds trace, connect and warm up.
_FIRST_ROUND = 4
_DECIDES_AT = 16


class PropagationChooser:
    """Lets gradients travel in the order of backpropagation until it is known what is better.

    All workers choose before the same run, from the same figures. A worker that comes later is told
    these by the service, which keeps them for the whole job.

    Attributes:
        in_order: Whether gradients travel in the order of backpropagation.
    """

    def __init__(self, session: Session, say: Callable[[str], None]) -> None:
        self._session = session
        self._say = say
        self.in_order = True
        self._has_chosen = False
        self._measured: list[tuple[float, float]] = []

    def begin(self, run: int, num_slices: int) -> None:
        """Chooses, where that is due; waits for the other workers then."""
        if self._has_chosen or run < _DECIDES_AT:
            return
        own = np.median(self._measured, axis=0).tolist() if self._measured else None
        times = self._session.collectives.all_gather(_STEP_TIMES.at(run, 0), own).values
        by_priority, reason = choose([tuple(pair) for pair in times.values() if pair], num_slices)
        self.in_order, self._has_chosen = not by_priority, True
        name = "by priority" if by_priority else "in the order of backpropagation"
        self._say(f"gradients are sent {name}: {reason}")

    def measured(self, run: int, compute_seconds: float, exposed_seconds: float) -> None:
        if not self._has_chosen and run >= _FIRST_ROUND:
            self._measured.append((compute_seconds, exposed_seconds))
