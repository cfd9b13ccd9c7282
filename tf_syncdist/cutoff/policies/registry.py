"""The cutoff policies that users choose from, and how they travel to the service."""

import dataclasses
import json
import sys

from tf_syncdist.cutoff.planning import (
    CutoffPolicy,
    Decision,
    SliceView,
    check_min_fraction,
    check_number,
    close_after,
    least_count,
)
from tf_syncdist.cutoff.policies.learned import LearnedCutoff
from tf_syncdist.cutoff.policies.order_statistics import Elfving, OrderStatistics


@dataclasses.dataclass(frozen=True)
class Deadline(CutoffPolicy):
    """Uses the gradients that arrive within a fixed time after the first worker's.

    Args:
        seconds: How long each slice of the gradients waits after its first arrival; must be
            positive. Set it to the usual spread between workers, plus the transfer time on a slow
            link. Raise it if healthy workers are reported as late.
        min_fraction: Minimum fraction of workers to wait for, even after the deadline, in (0, 1].
            Lower it if more than half of the workers can be slow at once. Default: 0.5.

    Raises:
        ValueError: If an argument has the wrong type or is out of range.

    Example:

    >>> from tf_syncdist.cutoff import Deadline, SliceView
    >>> policy = Deadline(seconds=0.5)
    >>> view = SliceView(now=7.2, opened_at=7.0, contributions=3, possible=4, num_workers=4)
    >>> close, wait_until, reason, _ = policy.decide(view)
    >>> close, wait_until, reason
    (False, 7.5, '3 of 4 workers have arrived, and 0.3 s are left')
    >>> policy.decide(view._replace(now=7.5)).reason
    'the 0.5 s deadline expired with 3 of 4 workers'
    """

    seconds: float
    min_fraction: float = 0.5

    def __post_init__(self) -> None:
        what = "a positive, finite number of seconds; `FullSync()` waits for all workers"
        check_number("seconds", self.seconds, sys.float_info.max, what)
        check_min_fraction(self.min_fraction)

    def decide(self, view: SliceView) -> Decision:
        """Closes a slice once all workers contribute, or `min_fraction` after the deadline."""
        there = f"{view.contributions} of {view.num_workers} workers"
        if view.contributions >= max(1, view.possible):
            return Decision(True, None, f"all available workers have contributed: {there}")
        due = view.opened_at + self.seconds
        if view.now < due:
            left = f"{due - view.now:.3g} s are left"
            return Decision(False, due, f"{there} have arrived, and {left}")
        least = least_count(self.min_fraction, view.num_workers)
        if view.contributions >= min(least, view.possible):
            return Decision(True, None, f"the {self.seconds:g} s deadline expired with {there}")
        return Decision(False, None, f"{self.seconds:g} s have passed, but {there} are too few")


@dataclasses.dataclass(frozen=True)
class FullSync(CutoffPolicy):
    """Waits for every worker that is still in the job: plain synchronous SGD."""

    def decide(self, view: SliceView) -> Decision:
        """Closes a slice once all available workers have contributed."""
        return close_after(view.num_workers, view)


@dataclasses.dataclass(frozen=True)
class BackupWorkers(CutoffPolicy):
    """Uses the first gradients that arrive, and drops those of the `b` slowest workers.

    Args:
        b: Number of workers that a step does not wait for, from 0 to workers - 1. Raise it if the
            report shows that the straggler varies from step to step.

    Raises:
        ValueError: If `b` is negative or not an integer.

    References:
        Chen, Pan, Monga, Bengio, Jozefowicz: Revisiting Distributed Synchronous SGD,
        arXiv 1604.00981, algorithm for Sync-Opt.
    """

    b: int

    def __post_init__(self) -> None:
        if isinstance(self.b, bool) or not isinstance(self.b, int) or self.b < 0:
            raise ValueError(
                "`backup_workers` must be an integer of at least 0. "
                f"Received: backup_workers={self.b!r} (of type {type(self.b).__name__}). "
                "Use 0 for plain synchronous SGD."
            )

    def replicas_to_aggregate(self, num_workers: int) -> int:
        """Returns N = workers - b."""
        if self.b >= num_workers:
            raise ValueError(
                "`backup_workers` must be smaller than the number of workers, because the first "
                "N = workers - backup_workers contributions make an update. "
                f"Received: backup_workers={self.b} with {num_workers} worker(s). "
                f"Use at most {num_workers - 1}, or start more workers."
            )
        return num_workers - self.b

    def decide(self, view: SliceView) -> Decision:
        """Closes a slice at N contributions, or earlier if no more can arrive."""
        return close_after(view.num_workers - self.b, view)


def is_fixed(policy: CutoffPolicy) -> bool:
    """Returns whether a policy waits for a fixed number of workers."""
    return isinstance(policy, FullSync | BackupWorkers)


def waits_for_all(policy: CutoffPolicy) -> bool:
    """Returns whether a policy always waits for all available workers."""
    return isinstance(policy, FullSync) or (isinstance(policy, BackupWorkers) and not policy.b)


_POLICIES = {
    cls.__name__: cls
    for cls in (FullSync, BackupWorkers, Deadline, Elfving, OrderStatistics, LearnedCutoff)
}


def serialize(policy: CutoffPolicy) -> str:
    """Serializes a built-in policy to JSON, for sending to the aggregator."""
    name = type(policy).__name__
    if _POLICIES.get(name) is not type(policy):
        raise ValueError(
            f"Expected a cutoff policy of tf_syncdist ({', '.join(sorted(_POLICIES))}), because "
            f"the aggregator evaluates it. Received: cutoff={policy!r} (of type {name})."
        )
    return json.dumps({"class_name": name, "config": policy.get_config()}, sort_keys=True)


def deserialize(text: str) -> CutoffPolicy:
    """Returns the policy that `serialize` wrote; only known classes are built."""
    try:
        data = json.loads(text)
        cls, config = _POLICIES[data["class_name"]], data["config"]
        return cls.from_config(config)
    except (ValueError, KeyError, TypeError, RecursionError) as e:
        raise ValueError(
            'Expected a cutoff policy such as {"class_name": "BackupWorkers", "config": {"b": 1}} '
            f"with one of the classes {', '.join(sorted(_POLICIES))}. "
            f"Received: {text[:200]!r} ({type(e).__name__}: {e})."
        ) from e
