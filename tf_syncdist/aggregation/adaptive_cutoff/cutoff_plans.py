"""Feeds an adaptive cutoff's planner, distributes its plans, and reports its decisions."""

import collections
import math
import re
import statistics
from collections.abc import Callable, Collection

import numpy as np

from tf_syncdist.aggregation.adaptive_cutoff.planner_thread import Planning, TraceFile
from tf_syncdist.aggregation.rounds.round_events import Closed
from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.aggregation.workers.rejections import invalid
from tf_syncdist.cutoff import RoundTimes
from tf_syncdist.cutoff.planning import Plan
from tf_syncdist.cutoff.policies.registry import is_fixed
from tf_syncdist.proto import tf_syncdist_pb2 as pb

_RECENT_ROUNDS = 100

# How long a reason that has been said before is not said again.
_AGAIN_SECONDS = 60.0


class CutoffPlans(JobPart):
    """Connects a shard to the planner of an adaptive policy.

    Only the coordinator has a planner, because it has a slice of every all-reduce. It sends each
    plan to the workers, which attach the newest one to their slices for the other shards.

    Args:
        on_plan: See `Planning`, also for `on_planner_failed`.
    """

    def __init__(
        self,
        shard: Shard,
        on_plan: Callable[[int, Plan], None],
        on_planner_failed: Callable[[str, Exception], None],
    ) -> None:
        super().__init__(shard)
        self._announced: pb.ToWorker | None = None
        # The last rounds that had a time, with their plans, and why the last one was closed.
        self._recent: collections.deque[tuple[RoundTimes, Plan | None]]
        self._recent = collections.deque(maxlen=_RECENT_ROUNDS)
        self._reason = ""
        self._reasons = None if is_fixed(shard.policy) else Reasons()
        # To whom it was said that the policy failed.
        self._failure_logged = self._failure_told = False
        self._is_planned = False
        self._planning: Planning | None = None
        if self._hello.shard:
            return
        num_workers, path, planner = self._hello.num_workers, shard.record_trace, None
        try:
            planner = shard.policy.planner(num_workers)
        except Exception as e:  # noqa: BLE001 - no policy is worth a job
            self._rounds.cutoff.fail("start planning", e)
        self._is_planned = planner is not None
        if self._is_planned or path:
            trace = TraceFile(path, num_workers, self._log) if path else None
            self._planning = Planning(planner, on_plan, on_planner_failed, self._log, trace)

    def ended(self, times: tuple[RoundTimes, ...], has_compiled: bool = False) -> None:
        """Records completed rounds. The planner and the trace omit those with a compilation."""
        for one in times:
            if self._reasons is not None:
                plan = self._rounds.last_plan
                self._recent.append((one, plan))
                if plan is not None:
                    self._reason = plan.reason
            if self._planning is not None and not has_compiled:
                self._planning.tell(one)

    def look(self, closed: tuple[Closed, ...]) -> None:
        """Says what is to be said after anything that may have closed slices."""
        if self._rounds.cutoff.failure and not self._failure_told:
            self._tell_failure()
        if closed and self._reasons is not None and not self._rounds.follows:
            self._explain(closed[-1], self._reasons)

    def _explain(self, closed: Closed, reasons: Reasons) -> None:
        if not self._is_planned:
            self._reason = closed.reason
        if reasons.is_news(closed.reason, self._clock()):
            self._log(f"round {closed.key.run}: {closed.reason}")

    def announce(self, plan: Plan) -> None:
        """Sends the workers a new plan for the other shards."""
        if not self.shard.has_other_shards:
            return
        cutoff_plan = pb.CutoffPlan(count=plan.count, limit_seconds=plan.limit_seconds)
        message = pb.ToWorker(cutoff_plan=cutoff_plan)
        if message != self._announced:
            self._announced = message
            self._streams.tell_all(message)

    def adopt(self, worker: int, message: pb.Contribution) -> tuple[Closed, ...]:
        """Uses the plan that a worker has attached to a slice, unless the round has one."""
        count, num_workers = message.plan.count, self._rounds.num_workers
        limit = message.plan.limit_seconds if message.plan.HasField("limit_seconds") else None
        if not 1 <= count <= num_workers or not 0 <= (limit or 0) < math.inf:
            raise invalid(
                f"Expected a cutoff plan with a count from 1 to {num_workers} and a finite time "
                f"limit. Received: count={count}, limit_seconds={limit} from worker {worker}."
            )
        plan = Plan(count, None, "planned by the coordinator", limit)
        return self._rounds.set_plan(message.step, plan, self._clock())

    def catch_up(self, worker: int) -> None:
        """Sends the newest plan to a worker that has connected since."""
        if self._announced is not None:
            self._streams.tell(worker, self._announced)

    def report(self) -> pb.CutoffReport | None:
        """Returns what the policy has chosen lately, if it chooses."""
        if self._reasons is None:
            return None
        failure = self._rounds.cutoff.failure
        report = pb.CutoffReport(
            policy=str(self.shard.policy), reason=self._reason, failure=failure
        )
        if self._recent:
            describe(self._recent, report)
        return report

    def close(self, timeout_seconds: float) -> None:
        """Ends the planning. May be called twice; not with the job's lock held."""
        if self._planning is not None:
            self._planning.close(timeout_seconds)

    def _tell_failure(self) -> None:
        text = f"full sync from now on, because the cutoff policy {self._rounds.cutoff.failure}"
        if not self._failure_logged:
            self._failure_logged = True
            self._log(text)
            if self._is_planned:
                self.announce(Plan(self._rounds.num_workers, None, "full sync"))
        if 0 in self._streams:
            self._failure_told = True
            self._streams.tell(0, pb.ToWorker(notice=pb.Notice(text=text)))


def describe(recent: Collection[tuple[RoundTimes, Plan | None]], report: pb.CutoffReport) -> None:
    """Reports how rounds were closed, of which each has the plan by which it was."""
    # Late ones may have a time, too.
    counts = [int(np.sum(t.seconds <= t.closed_seconds + 1e-9)) for t, _ in recent]
    report.rounds = len(counts)
    report.mean_count = statistics.fmean(counts)
    report.least, report.most = min(counts), max(counts)
    # Times are compared with what was expected, if anything was.
    planned = [
        (t, plan.expected_seconds)
        for t, plan in recent
        if plan is not None and plan.expected_seconds is not None
    ]
    if planned:
        report.expected_seconds = statistics.median(seconds for _, seconds in planned)
    report.closed_seconds = statistics.median(t.closed_seconds for t, _ in planned or recent)


class Reasons:
    """Says a reason when it changes, and not with every round.

    Reasons that differ by nothing but numbers are taken for the same.
    """

    def __init__(self) -> None:
        self._last = ""
        self._said: dict[str, float] = {}

    def is_news(self, reason: str, now: float) -> bool:
        """Returns whether a reason is to be said."""
        kind = re.sub(r"[\d.]+(e[-+]?\d+)?", "#", reason)
        if kind == self._last:
            return False
        self._last = kind
        # Two reasons may take turns.
        if now - self._said.get(kind, -_AGAIN_SECONDS) < _AGAIN_SECONDS:
            return False
        self._said[kind] = now
        return True
