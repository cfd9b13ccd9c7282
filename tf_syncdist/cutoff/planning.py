"""What an adaptive policy is told of the rounds that are over, and what it plans for the next."""

import dataclasses
import math
from collections.abc import Mapping
from typing import Any, NamedTuple, Protocol

import numpy as np


class RoundTimes(NamedTuple):
    """The step time of each worker in one round.

    A round opens when the previous one closes or, if all workers start later, when the first worker
    starts. Time that all workers spend outside training, such as in evaluation, is excluded.

    Attributes:
        run: Step number of the round.
        seconds: float64, shape `(num_workers,)`. Time from the opening until all of a worker's
            gradients arrived; NaN if they had not arrived when the round closed.
        closed_seconds: Duration of the round. A present worker with a NaN time took longer.
        present: bool, shape `(num_workers,)`. Whether each worker was able to take part.
        gap_seconds: Time between the previous round and this one, as for the update.
        late_seconds: float64, shape `(num_workers,)`, or `None`. For a late worker, its step time
            as estimated from its latest steps; NaN if that is unknown.
    """

    run: int
    seconds: np.ndarray
    closed_seconds: float
    present: np.ndarray
    gap_seconds: float = 0.0
    late_seconds: np.ndarray | None = None

    def with_late_workers(self) -> RoundTimes:
        """Returns the round with the times that late workers would need after a punctual start."""
        if self.late_seconds is None:
            return self
        is_late = self.present & np.isnan(self.seconds)
        estimates = np.maximum(self.late_seconds, self.closed_seconds)
        return self._replace(seconds=np.where(is_late, estimates, self.seconds), late_seconds=None)


class Plan(NamedTuple):
    """An adaptive policy's cutoff for a round, chosen before the first gradient arrives.

    Attributes:
        count: Number of contributions to wait for, from 1 to the number of workers.
        expected_seconds: Predicted duration of the round, or `None` without a prediction.
        reason: Short explanation for reports.
        limit_seconds: Time since the start of the round after which fewer contributions may
            suffice, or `None` to wait for `count` however long that takes.
    """

    count: int  # type: ignore[assignment]  # It hides a method of tuples.
    expected_seconds: float | None
    reason: str
    limit_seconds: float | None = None


class Planner(Protocol):
    """The state of an adaptive policy. The same observed rounds always yield the same plans."""

    def observe(self, times: RoundTimes) -> None:
        """Records the step times of a completed round. Rounds are passed in order."""

    def plan(self) -> Plan:
        """Returns the plan for the next round."""


class SliceView(NamedTuple):
    """The input to a policy's decision about one gradient slice of a round.

    Attributes:
        now: Time of the decision, in seconds on the aggregator's monotonic clock.
        opened_at: Time of the slice's first arrival, on the same clock.
        contributions: Number of workers whose gradients for the slice have arrived.
        possible: Maximum number of contributions, given that workers may have left.
        num_workers: Number of workers that the job started with.
        plan: The plan for this round, or `None` if there is no planner or no plan yet.
        round_started_at: When the round started, as in `RoundTimes`; `None` if that is unknown.
        last_arrival_at: Time of the slice's latest contribution.
        stalled: Number of the `possible` workers that were late for the previous round, and have
            sent nothing since it ended.
    """

    now: float
    opened_at: float
    contributions: int
    possible: int
    num_workers: int
    plan: Plan | None = None
    round_started_at: float | None = None
    last_arrival_at: float = 0.0
    stalled: int = 0


class Decision(NamedTuple):
    """A policy's decision on whether to stop waiting for a gradient slice.

    Attributes:
        close: Whether to close the slice now, with the contributions received so far.
        wait_until: When to call the policy again if nothing arrives; `None` for no timeout.
        reason: Short explanation for reports.
        ask_at: Number of contributions at which to call the policy again, unless the plan or the
            number of possible contributions changes first; `None` for the next contribution.
    """

    close: bool
    wait_until: float | None
    reason: str
    ask_at: int | None = None


class CutoffPolicy(Protocol):
    """The interface of a straggler policy. All built-in policies are frozen dataclasses."""

    def replicas_to_aggregate(self, num_workers: int) -> int:
        """Returns N, by which `all_reduce(SUM)` is scaled: by default all workers."""
        return num_workers

    def planner(self, num_workers: int) -> Planner | None:
        """Returns a new planner, or `None` if the policy does not adapt to past rounds."""
        return None

    def decide(self, view: SliceView) -> Decision:
        """Decides whether to stop waiting for contributions to a gradient slice."""

    def get_config(self) -> dict[str, Any]:
        """Returns the arguments that recreate the policy."""
        return dataclasses.asdict(self)  # type: ignore[call-overload]

    @classmethod
    def from_config(cls, config: Mapping[str, Any]) -> Any:
        """Creates a policy from the output of `get_config`."""
        return cls(**config)


class PlannedPolicy(CutoffPolicy):
    """What policies have in common that close rounds as planned."""

    # No fewer than this fraction of the workers, whatever the plan is.
    min_fraction: float = 0.25

    def decide(self, view: SliceView) -> Decision:
        """Closes a slice at the planned count. Without a plan, waits for all workers."""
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
    return Decision(True, None, f"the first {needed} of {view.num_workers} workers arrived")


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


def check_min_gain(min_gain: Any) -> None:
    if min_gain is not None and min_gain != 0:
        check_number("min_gain", min_gain, 100, "a number from 0 to 100, such as 0.1, or None")


def check_min_fraction(min_fraction: Any) -> None:
    check_number("min_fraction", min_fraction, 1, "a fraction of the workers, in (0, 1]")
