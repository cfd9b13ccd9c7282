"""Tells of cutoffs: choices to workers, rounds to the planner."""

import collections
import re
import statistics
from collections.abc import Callable, Collection

import numpy as np

from tf_syncdist.aggregation.adaptive_cutoff.planner_thread import Planning, TraceFile
from tf_syncdist.aggregation.rounds.round_events import Closed
from tf_syncdist.aggregation.workers.part import JobPart, Shard
from tf_syncdist.aggregation.workers.rejections import invalid
from tf_syncdist.control.delegates import delegates_of, has_delegates, substitutes
from tf_syncdist.cutoff import Plan, RoundTimes, is_fixed
from tf_syncdist.proto import tf_syncdist_pb2 as pb

# The first shard may have closed rounds of which another one has no slice yet.
_RUNS_AHEAD = 2**16

_RECENT_ROUNDS = 100

# How long a reason that has been said before is not said again.
_AGAIN_SECONDS = 60.0


class CutoffRelay(JobPart):
    """What is said and done about cutoffs besides closing slices.

    The first shard has a part of every exchange. So it chooses for all whose values are in a round,
    and delegates relay its choice. It has a planner, too, if the policy does.

    Args:
        on_plan: See `Planning`, also for `on_planner_failed`.

    Attributes:
        is_used: Whether anything is said about the closing of slices.
    """

    def __init__(
        self,
        shard: Shard,
        on_plan: Callable[[int, Plan], None],
        on_planner_failed: Callable[[str, Exception], None],
    ) -> None:
        super().__init__(shard)
        shard.route(round_choice=self._on_round_choice)
        self._tells_choices = self._rounds.chooses and not self._hello.shard
        self._told = pb.RoundChoice()
        self._choice_requests = 0
        # The last rounds that had a time, with their plans, and why the last one was closed.
        self._recent: collections.deque[tuple[RoundTimes, Plan | None]]
        self._recent = collections.deque(maxlen=_RECENT_ROUNDS)
        self._reason = ""
        self._reasons = None if is_fixed(shard.policy) else Reasons()
        self.is_used = self._tells_choices or self._reasons is not None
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

    def ended(self, times: tuple[RoundTimes, ...]) -> None:
        """Takes note of rounds that are over."""
        for one in times:
            if self._reasons is not None:
                plan = self._rounds.last_plan
                self._recent.append((one, plan))
                if plan is not None:
                    self._reason = plan.reason
            if self._planning is not None:
                self._planning.tell(one)

    def look(self, closed: tuple[Closed, ...]) -> None:
        """Says what is to be said after anything that may have closed slices."""
        if self._rounds.cutoff.failure and not self._failure_told:
            self._tell_failure()
        if not closed:
            return
        first, run = closed[0], closed[-1].key.run
        if self._tells_choices and (run != self._told.step or not self._told.workers):
            self._told = pb.RoundChoice(step=run, workers=sorted(self._rounds.chosen(run)))
            chosen = closed[-1].contributors
            for worker in delegates_of(chosen) if has_delegates(chosen) else self._streams:
                self._streams.tell(worker, pb.ToWorker(round_choice=self._told))
        # Only the slice with which a round's workers are chosen is closed for a reason of its own.
        if first.reason and self._reasons is not None:
            if not self._is_planned:
                self._reason = first.reason
            if self._reasons.is_news(first.reason, self._clock()):
                self._log(f"round {first.key.run}: {first.reason}")

    def request_choice(self, step: int) -> None:
        """Asks a few workers for a choice that is missing, in case its delegates have failed."""
        for worker in substitutes(self._roster.here, self._choice_requests):
            self._streams.tell(worker, pb.ToWorker(want_choice=step))
        self._choice_requests += 1

    def _on_round_choice(
        self, worker: int, message: pb.RoundChoice, *_: object
    ) -> tuple[Closed, ...]:
        """Takes a choice of the first shard's that a worker has handed on."""
        last = self._rounds.runs_over + _RUNS_AHEAD
        num_workers = self._rounds.num_workers
        chosen = set(message.workers)
        follows = self._rounds.chooses and not self._tells_choices
        if not follows or not chosen or max(chosen) >= num_workers or message.step > last:
            raise invalid(
                f"Invalid choice of contributors. Expected a non-empty subset of the {num_workers} "
                f"workers for a step up to {last}, sent to a non-coordinator shard whose cutoff "
                f"does not wait for all workers. Received: {sorted(chosen)[:99]} for step "
                f"{message.step} from worker {worker}."
            )
        return self._rounds.choose(message.step, chosen, self._clock())

    def catch_up(self, worker: int) -> None:
        """Tells a worker that comes late what the others have been told."""
        if self._told.workers:
            self._streams.tell(worker, pb.ToWorker(round_choice=self._told))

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
