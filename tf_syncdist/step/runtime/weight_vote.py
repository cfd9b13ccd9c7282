"""Decides whose weights the job keeps when its workers have diverged. No I/O, clocks or locks."""

import collections
from collections.abc import Collection, Mapping
from typing import NamedTuple


class Ballot(NamedTuple):
    """What one worker knows of its variables, each of which has an ID.

    Attributes:
        fingerprints: A hash of each variable's value.
        assigned: The variables that its script has assigned since the workers last agreed.
        has_nan: Whether any variable contains NaN.
        lacks_state: Whether it was restarted, and its callbacks may have assigned wrong values.
    """

    fingerprints: Mapping[int, int]
    assigned: Collection[int] = ()
    has_nan: bool = False
    lacks_state: bool = False


class Election(NamedTuple):
    """The worker whose weights all adopt. With `is_tied`, it may be the damaged one."""

    source: int
    is_tied: bool = False


def elect(ballots: Mapping[int, Ballot]) -> Election:
    """Chooses the largest group of workers with equal weights, preferably one without NaN.

    If the script has caused the difference, as by loading weights on the chief alone, the lowest
    worker wins instead. A worker that lacks state has no vote, unless all do.
    """
    ballots = {worker: one for worker, one in ballots.items() if not one.lacks_state} or ballots
    # A restarted worker lacks the variables of earlier models.
    common = sorted(set.intersection(*(set(one.fingerprints) for one in ballots.values())))
    by_values: dict[tuple[int, ...], list[int]] = collections.defaultdict(list)
    for worker in sorted(ballots):
        by_values[tuple(ballots[worker].fingerprints[key] for key in common)].append(worker)

    def strength(group: list[int]) -> tuple[bool, int]:
        return not ballots[group[0]].has_nan, len(group)

    of_lowest, *others = by_values.values()
    lowest, rivals = of_lowest[0], max(others, key=strength, default=None)
    if rivals is None or _is_scripted(ballots[lowest], [ballots[worker] for worker in rivals]):
        return Election(lowest)
    if strength(rivals) > strength(of_lowest):
        return Election(rivals[0])
    return Election(lowest, is_tied=strength(rivals) == strength(of_lowest))


def elect_after_failure(
    ballots: Mapping[int, Ballot], interrupted: Collection[int], failed: int
) -> tuple[int, set[int]]:
    """Returns whose values count after a failed `fit`, and the variables to copy from that worker.

    Args:
        ballots: Those of the workers that have the job's training state.
        interrupted: The variables that any worker's steps have used in that `fit`.
        failed: The worker that raised the exception.
    """
    if not ballots:
        return failed, set()
    source = min(ballots, key=lambda worker: (ballots[worker].has_nan, worker != failed, worker))
    # The next regular comparison decides about values that the script has assigned.
    assigned = {key for ballot in ballots.values() for key in ballot.assigned}
    return source, {
        key
        for key, value in ballots[source].fingerprints.items()
        if key in interrupted and key not in assigned
        if any(ballot.fingerprints.get(key, value) != value for ballot in ballots.values())
    }


def _is_scripted(lowest: Ballot, rivals: list[Ballot]) -> bool:
    """Returns whether the script's assignments can explain a difference."""
    of_rivals = {key for ballot in rivals for key in ballot.assigned}
    # An assignment can also affect other variables, as a learning rate does.
    if not of_rivals.issuperset(lowest.assigned):
        return True
    own, theirs = lowest.fingerprints, rivals[0].fingerprints
    return any(own[key] != theirs[key] for key in of_rivals if key in own and key in theirs)
