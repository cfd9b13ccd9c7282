"""Reports of strategies that mix models."""

import statistics
from collections.abc import Sequence
from typing import NamedTuple

from tf_syncdist.observability import outliers
from tf_syncdist.observability.reports import Report

# A smaller relative difference from the median worker makes no outlier.
_TOLERATED_FRACTION = 0.1


class Exchanges(NamedTuple):
    """Statistics of one worker's model exchanges with the central model or with gossip peers.

    Attributes:
        exchanges: Number of attempted exchanges.
        mixed: Number of successful exchanges; with gossip, the number of peer models averaged in.
        with_itself: Number of times that the worker drew itself as its gossip peer.
        failed: Number of times that the peer did not respond.
        too_stale: Number of exchanges in which some values were dropped as too stale.
        staleness_sum: Total staleness. Staleness is the number of other updates to the central
            model between the worker's read and its update; with gossip, the difference in steps
            between the two models.
        staleness_max: Maximum staleness of an exchange.
    """

    exchanges: int = 0
    mixed: int = 0
    with_itself: int = 0
    failed: int = 0
    too_stale: int = 0
    staleness_sum: int = 0
    staleness_max: int = 0

    @property
    def mean_staleness(self) -> float:
        """The mean staleness of the successful exchanges."""
        return self.staleness_sum / max(1, self.mixed)


class MixingReport(NamedTuple):
    """Statistics of a job that uses model averaging or an asynchronous strategy.

    Attributes:
        worker: Index of the reporting worker.
        num_workers: Number of workers in the job.
        runs: Number of steps that this worker has completed.
        own: This worker's exchanges.
        workers: Each worker's exchanges since the aggregator last started, counted on the first
            slice of the central model. Empty if models do not pass through the aggregator.
        distance: Latest root mean square difference between this worker's model and the central
            model (or the mean of all models); `None` if never measured. With model averaging, it
            covers all learners (local replicas) of this worker.
        centre_bytes: Memory that the first aggregator uses for the central model.
        learners: With model averaging, each local learner's distance from the central model,
            relative to the norm of the central model.
        rounds: With model averaging, the `Report` of the synchronous rounds.
    """

    worker: int
    num_workers: int
    runs: int
    own: Exchanges
    workers: tuple[Exchanges, ...] = ()
    distance: float | None = None
    centre_bytes: int = 0
    learners: tuple[float, ...] = ()
    rounds: Report | None = None

    def __str__(self) -> str:
        if self.learners:
            return self._of_learners()
        if self.num_workers == 1:
            return f"{self.runs} steps by a single worker"
        lines = [
            f"worker {self.worker} of {self.num_workers} has done {self.runs} steps: "
            + _line(self.own)
        ]
        lines += _center_lines(self.workers)
        if self.distance is not None:
            lines.append(
                f"root mean square distance of worker {self.worker}'s model to the consensus "
                f"model: {self.distance:.3g}"
            )
        return "\n".join(lines)

    def _of_learners(self) -> str:
        count = len(self.learners)
        who = "a single worker" if self.num_workers == 1 else f"{self.num_workers} workers"
        each = " each" if self.num_workers > 1 else ""
        said = f"{self.runs} steps by {who} with {count} learner{'s' * (count > 1)}{each}"
        if self.num_workers * count == 1:
            return said
        mixed = "all" if self.own.mixed == self.runs else str(self.own.mixed)
        lines = [f"{said}, averaged in {mixed} of them without staleness"]
        if self.num_workers > 1 and self.rounds is not None:
            lines.append(str(self.rounds))
        least, most = min(self.learners), max(self.learners)
        lines.append(
            f"learners of worker {self.worker} are at a distance of {least:.3g} to {most:.3g} from "
            "the central model, relative to its norm"
        )
        return "\n".join(lines)


def _center_lines(workers: Sequence[Exchanges]) -> list[str]:
    """Returns a line per worker, or in a large job the outliers and a summary of the rest."""
    listed = range(len(workers)) if len(workers) <= outliers.MAX_LISTED else _outliers(workers)
    lines = [f"worker {index} at the center: {_line(workers[index])}" for index in listed]
    if rest := [counts for index, counts in enumerate(workers) if index not in listed]:
        subject = outliers.name_rest(len(rest), len(workers))
        lines.append(f"{subject} at the center: {_line(*rest)}")
    return lines


def _outliers(workers: Sequence[Exchanges]) -> list[int]:
    measures: list[list[float]] = [
        [-w.mixed for w in workers],
        [w.mean_staleness for w in workers],
        [w.too_stale + w.failed for w in workers],
    ]
    tolerances = (max(1, _TOLERATED_FRACTION * abs(statistics.median(m))) for m in measures)
    return outliers.find(*zip(measures, tolerances, strict=True))


def _line(*workers: Exchanges) -> str:
    """Describes one worker's exchanges, or those of several as ranges."""
    exchanges = [w.exchanges for w in workers]
    parts = [f"{outliers.span(exchanges)} exchanges"] if any(exchanges) else []
    staleness = outliers.span((w.mean_staleness for w in workers), ".1f")
    parts.append(
        f"{outliers.span(w.mixed for w in workers)} mixed, staleness {staleness} on average and "
        f"{max(w.staleness_max for w in workers)} at most"
    )
    for outcome, counts in (
        ("with itself", [w.with_itself for w in workers]),
        ("without an answer", [w.failed for w in workers]),
        ("dropped as too stale", [w.too_stale for w in workers]),
    ):
        if any(counts):
            parts.append(f"{outliers.span(counts)} {outcome}")
    return ", ".join(parts)
