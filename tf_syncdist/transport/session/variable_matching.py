"""Pairs a worker's variables with those in a peer's training state.

Names are not unique: models and optimizers repeat theirs after `clear_session`, for example.
Positions differ if one of the workers was restarted, and so lacks the variables of earlier `fit`
calls. The latest `fit` that used a variable tells such namesakes apart.
"""

import collections
from collections.abc import Sequence
from typing import NamedTuple

from tf_syncdist.errors import ModelMismatchError

# The name, dtype and shape of a variable.
Spec = tuple[str, str, tuple[int, ...]]


class UsedVariable(NamedTuple):
    spec: Spec
    last_fit: int


class Matching(NamedTuple):
    """The result of `match`.

    Attributes:
        positions: For each of this worker's variables, its position in the peer's state; `None` if
            it belongs to an earlier `fit` that the peer skipped.
        skipped: The peer's variables from earlier `fit` calls that this worker skipped.
    """

    positions: list[int | None]
    skipped: list[Spec]


def match(own: Sequence[UsedVariable], given: Sequence[UsedVariable]) -> Matching:
    """Pairs the variables; raises a `ModelMismatchError` if the peer lacks one that is needed."""
    # The positions that are still unpaired, by spec and by last `fit`.
    unpaired: dict[Spec, dict[int, collections.deque[int]]] = collections.defaultdict(dict)
    for position, (spec, fit) in enumerate(given):
        unpaired[spec].setdefault(fit, collections.deque()).append(position)

    def take(spec: Spec, fit: int) -> int | None:
        return unpaired[spec][fit].popleft() if unpaired[spec].get(fit) else None

    positions = [take(*variable) for variable in own]
    own_fit, peer_fit = _latest_fit(own), _latest_fit(given)
    # The remaining variables were used again in a `fit` that only one of the workers has begun.
    remaining = [index for index, position in enumerate(positions) if position is None]
    for index in sorted(remaining, key=lambda index: -own[index].last_fit):
        spec, fit = own[index]
        fits = [other for other, left in unpaired[spec].items() if left]
        if fits:
            later_fits = [other for other in fits if other > fit]
            positions[index] = take(spec, min(later_fits, default=max(fits)))
        elif fit == own_fit or peer_fit > own_fit:
            # The steps that this worker is about to skip may have changed the variable.
            raise _missing(spec)
    paired = set(positions)
    skipped = [v.spec for at, v in enumerate(given) if at not in paired and v.last_fit < own_fit]
    return Matching(positions, skipped)


def _latest_fit(variables: Sequence[UsedVariable]) -> int:
    return max((variable.last_fit for variable in variables), default=0)


def _missing(spec: Spec) -> ModelMismatchError:
    name, dtype, shape = spec
    return ModelMismatchError(
        f"Cannot restore from a peer: its training state lacks the variable {name} ({dtype}, shape "
        f"{list(shape)}). Build the same model and use the same optimizer on every worker."
    )
