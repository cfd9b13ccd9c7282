"""The report of a job: for every worker, how often it was in time."""

import statistics
import types
from collections.abc import Mapping
from typing import NamedTuple

# Who waits less for input is not slow because of that.
_MENTIONED_SHARE = 0.05


class WorkerReport(NamedTuple):
    """Counts of one worker.

    Args:
        worker: Index of the worker.
        contributed: Rounds whose every slice has its values.
        late: Rounds for which it computed, and at least one slice was closed without it.
        partly_used: Late rounds that have its values in some slices.
        replayed: Rounds whose result it applied without computing (missed ones included).
        missed: Rounds that it skipped by taking over another worker's state.
        mean_delay_seconds: Mean delay of its arrival behind the first worker's, over the rounds
            for which it computed.
        nonfinite: Rounds from which it kept its values back, because some were not finite.
        step_seconds: How long its steps have taken in all, with the time in which it waited for
            their input.
        input_seconds: That time alone.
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

    @property
    def input_share(self) -> float:
        """The part of its steps in which it waited for input, 0 to 1."""
        return self.input_seconds / self.step_seconds if self.step_seconds else 0.0


class CutoffReport(NamedTuple):
    """What a cutoff policy has chosen lately.

    Args:
        policy: The policy.
        rounds: Over how many of the last rounds the numbers are; with 0 they mean nothing.
        mean_count: Mean number of contributions with which they were closed.
        least: The least of them.
        most: The most of them.
        closed_seconds: How long the rounds were; the median.
        expected_seconds: How long the policy expected them to be, if it has said; the median.
        reason: Why the last plan was made, or the last slice was closed.
        failure: Why full sync has taken its place; empty if it has not.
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
        """Returns all of it as a line."""
        if not self.rounds:
            line = f"{self.policy} has not closed a round yet"
        else:
            line = (
                f"{self.policy} closed the last {self.rounds} rounds with {self.least} to "
                f"{self.most} of {num_workers} contributions (mean {self.mean_count:.1f}), after "
                f"{self.closed_seconds:.3g} s"
            )
            if self.expected_seconds is not None:
                line += f" where {self.expected_seconds:.3g} s were expected"
            if self.reason:
                line += f"; {self.reason}"
        return f"{line}; then full sync, because {self.failure}" if self.failure else line


class Report(NamedTuple):
    """Counts of a job.

    Args:
        rounds: Rounds that are over.
        workers: One entry per worker, in order.
        refused: How often the first process of the service has refused a call, a stream or a
            message, by the reason in words.
        cutoff: What the cutoff policy has chosen; `None` if it always waits for the same number.
        used_work: With `partial`, which part of each worker's microbatches was used, 0 to 1, as
            counted by the worker that reports; else empty.
        idle: What adds up no gradients, because its network is much slower than that of the others,
            such as "the machine of worker 3" or "ps 2".
        unreached: The addresses of machines that add up no gradients, because some worker did not
            reach a service there when the job began.
        inherited_rounds: Rounds that were over when the service took the job over from one that
            was lost. Counts of these are known only of the workers that have outlived it.
    """

    rounds: int
    workers: tuple[WorkerReport, ...]
    refused: Mapping[str, int] = types.MappingProxyType({})
    cutoff: CutoffReport | None = None
    used_work: tuple[float, ...] = ()
    idle: tuple[str, ...] = ()
    unreached: tuple[str, ...] = ()
    inherited_rounds: int = 0

    def __str__(self) -> str:
        if not self.workers:
            return f"{self.rounds} steps by a single worker"
        # Of the places of an elastic job, some may never have been taken.
        there = [w for w in self.workers if w.contributed + w.late + w.replayed or not self.rounds]
        some = f"{len(there)} of " * (len(there) < len(self.workers))
        lines = [f"{self.rounds} steps with {some}{len(self.workers)} workers"]
        median = statistics.median([w.mean_delay_seconds for w in there] or [0.0])
        for w in there:
            behind = (w.mean_delay_seconds - median) * 1000
            # Who has taken over another worker's state was not there before.
            late = w.late + w.replayed - w.missed
            count = "all" if w.contributed == self.rounds else f"{w.contributed} of"
            line = f"worker {w.worker} took part in {count} {self.rounds} steps"
            if self.used_work:
                line += f" with {100 * self.used_work[w.worker]:.0f} % of its microbatches"
            if late:
                line += f", was too late for {late}"
            absent = self.rounds - w.contributed - late
            if absent > 0:
                line += f", was absent from {absent}"
            if w.nonfinite:
                line += f", kept back gradients with NaN or Inf in {w.nonfinite}"
            than = "slower than" if behind > 0 else "faster than"
            delay = "as fast as" if abs(behind) < 0.5 else f"{abs(behind):.0f} ms {than}"
            line += f", {delay} the median"
            if w.input_share >= _MENTIONED_SHARE:
                line += f", waited for input {100 * w.input_share:.0f} % of the time"
            lines.append(line)
        if others := [str(w.worker) for w in self.workers if w not in there]:
            line = f"worker{'s' * (len(others) > 1)} {', '.join(others)} took part in no step"
            if self.inherited_rounds:
                line += (
                    f" since another service took over; the {self.inherited_rounds} steps before "
                    "are not counted"
                )
            lines.append(line)
        if self.cutoff is not None:
            lines.append(self.cutoff.describe(len(self.workers)))
        lines += [f"{host} adds up no gradients, because its network is slow" for host in self.idle]
        lines += [
            f"the machine at {address} adds up no gradients, because not all workers reach a "
            "service there"
            for address in self.unreached
        ]
        if self.refused:
            reasons = ", ".join(f"{n} x {reason}" for reason, n in sorted(self.refused.items()))
            lines.append(f"the service refused {sum(self.refused.values())} times: {reasons}")
        return "\n".join(lines)


def epoch_numbers(before: Report, after: Report, seconds: float) -> dict[str, float]:
    """Returns the numbers of the time between two reports; docs/monitoring.md says what they mean.

    With a single worker, there is only `job_rounds_per_second`.
    """
    rounds = after.rounds - before.rounds
    numbers = {"job_rounds_per_second": rounds / seconds if seconds > 0 else 0.0}
    if not after.workers:
        return numbers
    # A service that was started again may know less than before.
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
    """Returns which part of the steps between two reports a worker has waited for input."""
    if before is None or after.step_seconds < before.step_seconds:
        return after.input_share
    steps = after.step_seconds - before.step_seconds
    return (after.input_seconds - before.input_seconds) / steps if steps else 0.0


class LocalReport(NamedTuple):
    """One worker's own counts.

    Args:
        rounds: Rounds that this worker has taken part in, one way or another:
            contributed + late + replayed.
        contributed: Rounds whose every slice has its values.
        late: Rounds for which it computed, and at least one slice was closed without it.
        replayed: Rounds whose result it applied without computing.
        missed: Rounds among the replayed ones that it skipped by taking over another worker's
            state.
        wall_seconds: Time from the end of its first run to the end of its last.
        nonfinite: Rounds in which its gradients were not finite, if it was to look at them.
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
