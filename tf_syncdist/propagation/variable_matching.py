"""Pairs a worker's variables with those in a peer's training state.

Models repeat their variables' names, for example after `clear_session`. Positions differ too,
because workers free dropped models at different times, and a restarted worker has not trained the
earlier ones. So a variable is identified by its name and by the latest `fit` that used it.
"""

from collections.abc import Sequence
from typing import NamedTuple

# The name, dtype and shape of a variable.
Spec = tuple[str, str, tuple[int, ...]]


class UsedVariable(NamedTuple):
    spec: Spec
    last_fit: int


def match(own: Sequence[UsedVariable], given: Sequence[UsedVariable]) -> list[int | None]:
    """Returns the position in `given` of each of this worker's variables; `None` if it has none."""
    positions = {variable: position for position, variable in enumerate(given)}
    # If this worker is in a custom loop, the peer may have passed its model to `fit` since.
    own_fit = max((variable.last_fit for variable in own), default=0)
    for variable in sorted(given, key=lambda variable: variable.last_fit):
        if variable.last_fit > own_fit:
            positions.setdefault(UsedVariable(variable.spec, own_fit), positions[variable])
    # A variable without a name has been freed.
    return [positions.get(variable) if variable.spec[0] else None for variable in own]
