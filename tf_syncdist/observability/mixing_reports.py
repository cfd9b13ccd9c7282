"""Reports of strategies that mix models."""

from typing import NamedTuple

from tf_syncdist.observability.reports import Report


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

    @property
    def center_bytes(self) -> int:
        """An alias of `centre_bytes`."""
        return self.centre_bytes

    def __str__(self) -> str:
        if self.learners:
            return self._of_learners()
        if self.num_workers == 1:
            return f"{self.runs} steps by a single worker"
        lines = [
            f"worker {self.worker} of {self.num_workers} has done {self.runs} steps: "
            + _line(self.own)
        ]
        lines += [
            f"worker {number} at the center: {_line(counts)}"
            for number, counts in enumerate(self.workers)
        ]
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


def _line(counts: Exchanges) -> str:
    parts = [f"{counts.exchanges} exchanges"] if counts.exchanges else []
    parts.append(
        f"{counts.mixed} mixed, staleness {counts.mean_staleness:.1f} on average and "
        f"{counts.staleness_max} at most"
    )
    if counts.with_itself:
        parts.append(f"{counts.with_itself} with itself")
    if counts.failed:
        parts.append(f"{counts.failed} without an answer")
    if counts.too_stale:
        parts.append(f"{counts.too_stale} dropped as too stale")
    return ", ".join(parts)
