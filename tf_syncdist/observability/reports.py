"""The report of a job: for every worker, how often it was in time."""

import statistics
import types
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from tf_syncdist.observability import examples, outliers
from tf_syncdist.observability.examples import ExampleCount

# Input is slow if a worker has waited for this fraction of its step time, and this long in all. A
# busy or throttled host causes shorter waits, by interrupting a worker while it fetches a batch.
_SLOW_INPUT_SHARE, _SLOW_INPUT_SECONDS = 0.2, 1.0
# Smaller differences from the median worker, as a part of the steps or in time, make no outlier.
_TOLERATED_FRACTION, _TOLERATED_SECONDS = 0.02, 0.002


def notable_input_share(input_seconds: float, step_seconds: float) -> float:
    """Returns the fraction of step time spent waiting for input, or 0 unless the input is slow."""
    share = input_seconds / step_seconds if step_seconds > 0 else 0.0
    return share if share >= _SLOW_INPUT_SHARE and input_seconds >= _SLOW_INPUT_SECONDS else 0.0


class WorkerReport(NamedTuple):
    """One worker's statistics in a `Report`. A round is one global step.

    Attributes:
        worker: Index of the worker.
        contributed: Rounds that used the worker's gradients. A round that used only some of their
            slices counts by that fraction.
        late: The rest of the rounds in which it computed gradients.
        partly_used: Rounds that used only some of its slices.
        replayed: Rounds whose result it applied without computing gradients, including `missed`.
        missed: Rounds that it skipped by restoring its training state from a peer.
        mean_delay_seconds: Mean arrival delay behind the first worker, over the rounds in which it
            computed gradients.
        nonfinite: Rounds in which it withheld its gradients because they contained NaN or Inf.
        step_seconds: Total step time, including the wait for input.
        input_seconds: Total time spent waiting for input, beyond the 2 ms per step and 0.1 s per
            epoch that even input in memory can take.
        busy_seconds: Median time of its recent steps, with input and callbacks, but without waits
            for all-reduces; 0 if unknown.
        uncounted: With a cutoff, rounds whose outcome is unknown, because the worker was lost
            together with the coordinating aggregator.
    """

    worker: int
    contributed: int
    late: int
    partly_used: int
    replayed: int
    missed: int
    mean_delay_seconds: float
    nonfinite: int = 0
    step_seconds: float = 0.0
    input_seconds: float = 0.0
    busy_seconds: float = 0.0
    uncounted: int = 0

    @property
    def input_share(self) -> float:
        """The fraction of step time that the worker waited for input, from 0 to 1."""
        return self.input_seconds / self.step_seconds if self.step_seconds else 0.0


class CutoffReport(NamedTuple):
    """The recent decisions of an adaptive straggler policy.

    Attributes:
        policy: Description of the policy.
        rounds: Number of recent rounds covered. If it is 0, the statistics are undefined.
        mean_count: Mean number of contributions per round.
        least: Minimum number of contributions per round.
        most: Maximum number of contributions per round.
        closed_seconds: Median duration of a round.
        expected_seconds: Median predicted duration, or `None` without predictions.
        reason: Explanation of the latest plan or decision.
        failure: Why the job fell back to full sync; empty if it did not.
    """

    policy: str
    rounds: int
    mean_count: float
    least: int
    most: int
    closed_seconds: float
    expected_seconds: float | None
    reason: str
    failure: str

    def describe(self, num_workers: int) -> str:
        """Returns a one-line summary of the report."""
        if not self.rounds:
            line = f"{self.policy} has not closed a round yet"
        else:
            line = (
                f"{self.policy} closed the last {self.rounds} rounds with {self.least} to "
                f"{self.most} of {num_workers} contributions (mean {self.mean_count:.1f}), after "
                f"{self.closed_seconds:.3g} s"
            )
            if self.expected_seconds is not None:
                line += f" (predicted: {self.expected_seconds:.3g} s)"
            if self.reason:
                line += f"; {self.reason}"
        return f"{line}; fell back to full sync, because {self.failure}" if self.failure else line


class TimingReport(NamedTuple):
    """Median times of the recent updates. Steps that accumulate gradients count as one update.

    Attributes:
        update_seconds: A whole update, including input, callbacks and waits for slower workers.
        compute_seconds: One worker's time for everything but all-reduces.
        communication_seconds: The part of the all-reduces that backpropagation did not hide,
            without waits for slower workers.
    """

    update_seconds: float
    compute_seconds: float
    communication_seconds: float


class Report(NamedTuple):
    """Statistics of a synchronous job. Print the report for a readable summary.

    With more than 12 workers, the summary lists only the outliers individually.

    Attributes:
        rounds: Number of completed rounds (global steps).
        workers: One entry per worker, ordered by index.
        refused: Number of calls, streams and messages rejected by the first aggregator, by reason.
        cutoff: Decisions of the straggler policy; `None` if it waits for a fixed number of workers.
        used_work: With `partial`, the fraction of each worker's microbatches that was used, as
            counted by the reporting worker; otherwise empty.
        idle: Hosts excluded from gradient aggregation because of a slow network link or a late
            aggregator, such as "the machine of worker 3" or "ps 2".
        unreached: Addresses of hosts excluded from gradient aggregation because a worker could not
            reach their aggregator when the job started.
        inherited_rounds: Rounds completed before the job failed over to the current aggregator.
            The workers' times and `partly_used` do not cover these rounds.
        timing: Where the time of an update goes; `None` for one worker, and in the first steps.
        late_aggregators: The hosts whose aggregators often get no CPU time, each with the mean
            delay in seconds. Those that are not in `idle` delay every round.
        waits_for_all: Whether the job has no cutoff. Its workers then have `late` and `replayed`
            rounds for other reasons than their speed, such as catching up after a restart.
        examples: For each `fit`, how many examples have reached an update, and why others have not.
        is_elastic: Whether `workers` are slots, of which some may never have been used.
    """

    rounds: int
    workers: tuple[WorkerReport, ...]
    refused: Mapping[str, int] = types.MappingProxyType({})
    cutoff: CutoffReport | None = None
    used_work: tuple[float, ...] = ()
    idle: tuple[str, ...] = ()
    unreached: tuple[str, ...] = ()
    inherited_rounds: int = 0
    timing: TimingReport | None = None
    late_aggregators: Mapping[str, float] = types.MappingProxyType({})
    waits_for_all: bool = False
    examples: tuple[ExampleCount, ...] = ()
    is_elastic: bool = False

    def __str__(self) -> str:
        if not self.workers:
            return f"{self.rounds} steps by a single worker"
        there = [w for w in self.workers if _has_taken_part(w) or not self.rounds]
        others = [] if self.is_elastic else [w.worker for w in self.workers if w not in there]
        count = f"{len(there)} of {len(self.workers)}" if others else str(len(there))
        lines = [f"{self.rounds} steps with {count} worker{'s' * (count != '1')}"]
        lines += self._worker_lines(there)
        if others:
            indices = outliers.index_ranges(others)
            lines.append(f"worker{'s' * (len(others) > 1)} {indices} took part in no step")
        if left_out := examples.describe(self.examples):
            lines.append(f"training has {left_out}")
        if self.cutoff is not None:
            lines.append(self.cutoff.describe(len(self.workers)))
        for host in self.idle:
            why = "because its network is slow"
            if host in self.late_aggregators:
                why = "because its aggregator often gets no CPU time"
            lines.append(f"{host} is excluded from gradient aggregation, {why}")
        lines += [
            f"the machine at {address} is excluded from gradient aggregation, because some workers "
            "cannot reach its aggregator"
            for address in self.unreached
        ]
        if self.refused:
            reasons = ", ".join(f"{n} x {reason}" for reason, n in sorted(self.refused.items()))
            lines.append(f"the aggregator refused {sum(self.refused.values())} times: {reasons}")
        return "\n".join(lines)

    def _worker_lines(self, workers: Sequence[WorkerReport]) -> list[str]:
        median = statistics.median([w.mean_delay_seconds for w in workers] or [0.0])
        usual = statistics.median_low([w.busy_seconds for w in workers] or [0.0])
        if len(workers) <= outliers.MAX_LISTED:
            return [self._worker_line(w, median, usual) for w in workers]
        used = [self.used_work[w.worker] if self.used_work else 1.0 for w in workers]
        waits = [notable_input_share(w.input_seconds, w.step_seconds) for w in workers]
        tolerated_delay = max(_TOLERATED_SECONDS, _TOLERATED_FRACTION * usual)
        listed = outliers.find(
            ([-w.contributed for w in workers], _TOLERATED_FRACTION * self.rounds),
            ([w.mean_delay_seconds for w in workers], tolerated_delay),
            ([w.nonfinite for w in workers], 0),
            (waits, _TOLERATED_FRACTION),
            ([-fraction for fraction in used], _TOLERATED_FRACTION),
        )
        rest = [w for position, w in enumerate(workers) if position not in listed]
        return [
            *(self._worker_line(workers[position], median, usual) for position in listed),
            f"{outliers.name_rest(len(rest), len(workers))} {self._summary(rest, median)}",
        ]

    def _worker_line(self, w: WorkerReport, median: float, usual_seconds: float) -> str:
        """Describes a worker, given the medians of all workers' delays and step times."""
        behind = (w.mean_delay_seconds - median) * 1000
        than = "slower than" if behind > 0 else "faster than"
        delay = "as fast as" if abs(behind) < 0.5 else f"{abs(behind):.0f} ms {than}"
        speed = f"{delay} the median"
        if _late_rounds(w) > w.contributed and w.busy_seconds:
            # Its delay covers only the few rounds in which it has computed gradients.
            usual = 1000 * usual_seconds
            speed = f"needs {1000 * w.busy_seconds:.0f} ms per step (median: {usual:.0f} ms)"
        return f"worker {w.worker} {self._figures([w], speed)}"

    def _summary(self, workers: Sequence[WorkerReport], median: float) -> str:
        behind = 1000 * max(w.mean_delay_seconds - median for w in workers)
        delay = "no" if behind <= 0.5 else f"at most {behind:.0f} ms"
        return self._figures(workers, f"{delay} slower than the median")

    def _figures(self, workers: Sequence[WorkerReport], speed: str) -> str:
        """Describes one worker by its figures, or several by the ranges of those."""
        its, was = ("its", "was") if len(workers) == 1 else ("their", "were")
        counts, late = [w.contributed for w in workers], [_late_rounds(w) for w in workers]
        count = "all" if {*counts} == {self.rounds} else f"{outliers.span(counts)} of"
        line = f"took part in {count} {self.rounds} steps"
        if self.used_work:
            used = outliers.span(100 * self.used_work[w.worker] for w in workers)
            line += f" with {used} % of {its} microbatches"
        if any(late):
            # Without a cutoff, "too late" would send the reader looking for a straggler.
            event = "only applied the result of" if self.waits_for_all else f"{was} too late for"
            line += f", {event} {outliers.span(late)}"
        absent = [max(0, self.rounds - w.contributed - _late_rounds(w)) for w in workers]
        if any(absent):
            line += f", {was} absent from {outliers.span(absent)}"
        if any(unknown := [min(n, w.uncounted) for n, w in zip(absent, workers, strict=True)]):
            some = outliers.span(unknown)
            line += f" ({some} may only be uncounted, because the aggregator changed)"
        if any(nonfinite := [w.nonfinite for w in workers]):
            line += f", withheld gradients with NaN or Inf in {outliers.span(nonfinite)}"
        line += f", {speed}"
        if any(notable_input_share(w.input_seconds, w.step_seconds) for w in workers):
            shares = outliers.span(100 * w.input_share for w in workers)
            line += f", waited for input {shares} % of the time"
        return line


def _has_taken_part(worker: WorkerReport) -> bool:
    return bool(worker.contributed + worker.late + worker.replayed + worker.uncounted)


def _late_rounds(worker: WorkerReport) -> int:
    # Rounds that a worker skipped by restoring from a peer count as absent, not late.
    return worker.late + worker.replayed - worker.missed


def epoch_numbers(before: Report, after: Report, seconds: float) -> dict[str, float]:
    """Returns the `job_` log values (docs/monitoring.md) for the time between two reports.

    With a single worker, there is only `job_rounds_per_second`.
    """
    rounds = after.rounds - before.rounds
    numbers = {"job_rounds_per_second": rounds / seconds if seconds > 0 else 0.0}
    if not after.workers:
        return numbers
    # A restarted service may have lost some counters.
    known = {w.worker: w for w in before.workers}
    used = {worker: w.contributed for worker, w in known.items()}
    contributed = sum(max(0, w.contributed - used.get(w.worker, 0)) for w in after.workers)
    shares = {w.worker: _input_share(known.get(w.worker), w) for w in after.workers}
    waiting = max(shares, key=lambda worker: shares[worker])
    slowest = max(after.workers, key=lambda w: w.mean_delay_seconds)
    median = statistics.median(w.mean_delay_seconds for w in after.workers)
    return numbers | {
        "job_gradients_per_round": contributed / max(1, rounds),
        "job_unused_gradients": max(0.0, 1 - contributed / max(1, rounds * len(after.workers))),
        "job_slowest_worker": float(slowest.worker),
        "job_slowest_delay_seconds": slowest.mean_delay_seconds - median,
        "job_input_worker": float(waiting),
        "job_input_share": shares[waiting],
    }


def _input_share(before: WorkerReport | None, after: WorkerReport) -> float:
    """Returns the fraction of a worker's step time spent waiting for input between two reports."""
    if before is None or after.step_seconds < before.step_seconds:
        return after.input_share
    steps = after.step_seconds - before.step_seconds
    return (after.input_seconds - before.input_seconds) / steps if steps else 0.0


class LocalReport(NamedTuple):
    """Statistics that a worker counts locally. A round is one global step.

    Attributes:
        worker: Index of this worker.
        num_workers: Number of workers in the job.
        rounds: The sum of `contributed`, `late` and `replayed`.
        contributed: Rounds that used this worker's gradients, counted as in `WorkerReport`.
        late: The rest of the rounds in which it computed gradients.
        replayed: Rounds whose result it applied without computing gradients, including `missed`.
        missed: Rounds that it skipped by restoring its training state from a peer.
        wall_seconds: Time from the end of its first step to the end of its last step.
        nonfinite: Rounds in which its gradients contained NaN or Inf, if that check is enabled.
    """

    worker: int
    num_workers: int
    rounds: int
    contributed: int
    late: int
    replayed: int
    missed: int
    wall_seconds: float
    nonfinite: int = 0
