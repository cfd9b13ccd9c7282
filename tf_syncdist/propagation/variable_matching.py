"""Pairs a worker's variables with those in a peer's training state.

Models repeat their variables' names, for example after `clear_session`. Positions differ too,
because workers free dropped models at different times, and a restarted worker has not trained the
earlier ones. So a variable is identified by its name and by the latest *section* of the script
that used it. A section is a `fit`, or the custom steps between two of them.
"""

import re
from collections.abc import Sequence
from typing import NamedTuple

# The name, dtype and shape of a variable.
Spec = tuple[str, str, tuple[int, ...]]


class UsedVariable(NamedTuple):
    spec: Spec
    last_section: int


def section_of(fit: int, has_ended: bool) -> int:
    return 2 * fit if has_ended else 2 * fit - 1


def is_of_fit(section: int) -> bool:
    return section % 2 == 1


def unique_name(name: str, namesakes: int) -> str:
    """Distinguishes a variable from the `namesakes` that its section has used before."""
    return f"{name} #{namesakes + 1}" if namesakes else name


def name_in_script(name: str) -> str:
    """Undoes `unique_name`, for messages."""
    return re.sub(r" #\d+$", "", name)


def match(own: Sequence[UsedVariable], given: Sequence[UsedVariable]) -> list[int | None]:
    """Returns the position in `given` of each of this worker's variables; `None` if it has none."""
    positions = {variable: position for position, variable in enumerate(given)}
    # If this worker is in a custom loop, the peer may have passed its model to `fit` since.
    own_section = max((variable.last_section for variable in own), default=0)
    for variable in sorted(given, key=lambda variable: variable.last_section):
        if variable.last_section > own_section:
            positions.setdefault(UsedVariable(variable.spec, own_section), positions[variable])
    # A variable without a name has been freed.
    return [positions.get(variable) if variable.spec[0] else None for variable in own]
