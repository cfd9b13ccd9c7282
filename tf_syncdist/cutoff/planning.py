"""What an adaptive policy is told of the rounds that are over, and what it plans for the next."""

import dataclasses
import math
from collections.abc import Mapping
from typing import Any, NamedTuple, Protocol

import numpy as np


class RoundTimes(NamedTuple):
    """How long each worker took for one round.

    A round *opens* when the one before is closed or, if all workers begin later, with the first of
    them: time that everybody spends elsewhere, in an evaluation for instance, does not count.

    Args:
        run: The run that the round is of.
        seconds: float64, [num_workers]. Seconds from the opening until all values of the worker had
            arrived; NaN where they had not when the round was over.
        closed_seconds: Seconds from the opening until the round was closed. A worker that is
            present and has no time of its own needed more than this.
        present: bool, [num_workers]. Whether the worker could take part. Nothing is known of the
            time of one that could not.
    """

    run: int
    seconds: np.ndarray
    closed_seconds: float
    present: np.ndarray


class Plan(NamedTuple):
    """What a policy wants of a round before its first contribution has come.

    Args:
        count: With how many contributions the round closes, 1 to workers.
        expected_seconds: When the policy expects that, in seconds from the round's opening; `None`
            if it does not say.
        reason: One clause that tells a human why.
    """

    count: int  # type: ignore[assignment]  # It hides a method of tuples.
    expected_seconds: float | None
    reason: str


class Planner(Protocol):
    """The memory of an adaptive policy. Pure: the same rounds give the same plans."""

    def observe(self, times: RoundTimes) -> None:
        """Takes note of a round that is over; rounds come in order."""

    def plan(self) -> Plan:
        """Returns the plan for the next round."""


class SliceView(NamedTuple):
    """What a policy may look at when it decides about one slice of a round.

    Args:
        now: Time of the decision, in seconds of the service's monotonic clock.
        opened_at: Time of the round's first arrival, on the same clock.
        contributions: How many contributions the slice has.
        possible: How many it can have at most, now that some workers may have left.
        num_workers: How many workers the job was started with.
        plan: What the policy's planner has planned for the round; `None` if it has none, or as long
            as it has not.
    """

    now: float
    opened_at: float
    contributions: int
    possible: int
    num_workers: int
    plan: Plan | None = None


class Decision(NamedTuple):
    """A policy's answer.

    Args:
        close: Whether the slice closes now, with what it has.
        wait_until: When to ask again if nothing arrives before; `None` for never.
        reason: One clause that tells a human why.
        ask_at: With how many contributions to ask again, if neither the plan nor how many are
            possible changes before; `None` for one more.
    """

    close: bool
    wait_until: float | None
    reason: str
    ask_at: int | None = None


class CutoffPolicy(Protocol):
    """What the service needs of a policy. All that there are are frozen dataclasses."""

    def replicas_to_aggregate(self, num_workers: int) -> int:
        """Returns N, by which `all_reduce(SUM)` is scaled: by default all workers."""
        return num_workers

    def planner(self, num_workers: int) -> Planner | None:
        """Returns a new memory of rounds that are over; `None` if the policy needs none."""
        return None

    def decide(self, view: SliceView) -> Decision:
        """Decides whether a slice closes."""

    def get_config(self) -> dict[str, Any]:
        """Returns the arguments that recreate the policy."""
        return dataclasses.asdict(self)  # type: ignore[call-overload]

    @classmethod
    def from_config(cls, config: Mapping[str, Any]) -> Any:
        """Returns the policy whose `get_config` gave this."""
        return cls(**config)


class PlannedPolicy(CutoffPolicy):
    """What policies have in common that close rounds as planned."""

    # No fewer than this fraction of the workers, whatever the plan is.
    min_fraction: float = 0.25

    def decide(self, view: SliceView) -> Decision:
        """Closes a slice with as many contributions as are planned, or all as long as none are."""
        plan = view.plan
        if plan is None:
            decision = close_after(view.num_workers, view)
            return decision._replace(reason=f"{decision.reason}; nothing is planned yet")
        least = least_count(self.min_fraction, view.num_workers)
        decision = close_after(max(plan.count, least), view)
        if not decision.close:
            return decision
        expected = "" if plan.expected_seconds is None else f" in {plan.expected_seconds:.3g} s"
        planned = f"planned {plan.count}{expected}: {plan.reason}"
        return Decision(True, None, f"{decision.reason}; {planned}")


def close_after(count: int, view: SliceView) -> Decision:
    needed = min(count, view.possible)
    if view.contributions < needed or not view.contributions:
        return Decision(False, None, f"{view.contributions} of {needed} contributions", needed)
    if needed < count:
        return Decision(True, None, f"only {needed} of {count} workers are left to wait for")
    return Decision(True, None, f"the first {needed} of {view.num_workers} are in")


def least_count(min_fraction: float, num_workers: int) -> int:
    # A third of three workers is one, although 3 * (1 / 3) may be computed as a little more.
    return max(1, math.ceil(min_fraction * num_workers - 1e-9))


def check(is_valid: bool, name: str, value: object, what: str) -> None:
    """Raises a `ValueError` about an argument that is not valid, and says what is."""
    if not is_valid:
        raise ValueError(
            f"Expected `{name}` to be {what}. "
            f"Received: {name}={value!r} (of type {type(value).__name__})."
        )


def check_number(name: str, value: Any, most: float, what: str) -> None:
    is_number = isinstance(value, (int, float)) and not isinstance(value, bool)
    check(is_number and 0 < value <= most, name, value, what)


def check_integer(name: str, value: Any, least: int) -> None:
    is_integer = isinstance(value, int) and not isinstance(value, bool)
    check(is_integer and value >= least, name, value, f"an integer of at least {least}")


def check_min_fraction(min_fraction: Any) -> None:
    check_number("min_fraction", min_fraction, 1, "a fraction of the workers, in (0, 1]")
