"""Policies side by side: the same run-times for all of them, and for the oracle; and as text."""

import dataclasses
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, NamedTuple

import numpy as np

from tf_syncdist.cutoff import BackupWorkers
from tf_syncdist.cutoff.planning import CutoffPolicy, Plan, PlannedPolicy, least_count
from tf_syncdist.cutoff.policies.count_choice import best_count
from tf_syncdist.cutoff.policies.learned import Lesson
from tf_syncdist.cutoff.policies.replay import oracle_throughput, static_throughputs
from tf_syncdist.cutoff.predictors.models import RunTimeModel
from tf_syncdist.simulation import microbatches
from tf_syncdist.simulation.host_pauses import HostPauses
from tf_syncdist.simulation.jobs import simulate
from tf_syncdist.simulation.microbatches import Threshold


@dataclasses.dataclass(frozen=True)
class GreedyOracle(PlannedPolicy):
    """Closes each round where contributions per second are highest in this round.

    It sees when everybody will be in. It does not look beyond the round, so a policy that does can
    be better by a few per cent.
    """

    def foresee(self, seconds: np.ndarray) -> Plan:
        expected = np.sort(seconds)
        count = best_count(expected, least_count(self.min_fraction, len(seconds)))
        return Plan(count, float(expected[count - 1]), "foreseen")


def greedy_throughput(seconds: np.ndarray) -> float:
    """Returns what `GreedyOracle` gives where late workers begin the next round with the others."""
    return oracle_throughput(seconds, least_count(GreedyOracle.min_fraction, seconds.shape[1]))


class Row(NamedTuple):
    """What a policy gave.

    Args:
        oracle_ratio: Its throughput as a fraction of what the greedy oracle gives,
        ideal_ratio: and of what workers would give that never wait.
        dropped: [num_workers]. For how many rounds each worker was late, or how much of its work
            it left out, in rounds.
        skipped: [num_workers]. For how many it was still busy with an older one.
    """

    policy: str
    throughput: float
    oracle_ratio: float
    ideal_ratio: float
    contributions: float
    round_seconds: float
    rounds: int
    dropped: np.ndarray
    skipped: np.ndarray
    reason: str
    is_partial: bool = False


class Curve(NamedTuple):
    backup_workers: list[int]
    throughputs: list[float]

    @property
    def best(self) -> int:
        return self.backup_workers[int(np.argmax(self.throughputs))]


def compare(
    seconds: np.ndarray,
    cutoffs: Mapping[str, CutoffPolicy | Threshold],
    microbatch_seconds: np.ndarray | None,
    late_workers_stay_busy: bool,
    first_round: int,
    train: Callable[[Lesson], RunTimeModel] | None = None,
    pauses: HostPauses | None = None,
) -> tuple[list[Row], float]:
    """Returns what each policy or threshold gives, and the oracle's throughput.

    It is measured from `first_round` on; what was before only teaches the policies. Thresholds need
    the times of microbatches, [rounds, num_workers, microbatches], of which `seconds` are the sums.
    """
    busy, measured = late_workers_stay_busy, seconds[first_round:]
    if busy or pauses:
        oracle = simulate(seconds, GreedyOracle(), busy, first_round, pauses=pauses).throughput
    else:
        oracle = greedy_throughput(measured)
    ideal = float(seconds.shape[1] / measured.mean())
    rows = []
    for name, cutoff in cutoffs.items():
        if isinstance(cutoff, Threshold):
            assert microbatch_seconds is not None
            outcome = microbatches.simulate(microbatch_seconds, cutoff, busy, first_round)
        else:
            outcome = simulate(seconds, cutoff, busy, first_round, train, pauses)
        rows.append(
            Row(
                name,
                outcome.throughput,
                outcome.throughput / oracle,
                outcome.throughput / ideal,
                float(outcome.contributions.mean()),
                float(outcome.round_seconds.mean()),
                len(outcome.round_seconds),
                outcome.dropped,
                outcome.skipped,
                outcome.reason,
                isinstance(cutoff, Threshold),
            )
        )
    return rows, oracle


def sweep(
    seconds: np.ndarray,
    late_workers_stay_busy: bool = False,
    most: int = 40,
    pauses: HostPauses | None = None,
) -> Curve:
    """Returns what each number of backup workers gives.

    If late workers stay busy or hosts pause, each value costs a simulation. At most `most` values
    are then tried, those near 0 closest to one another.
    """
    num_workers = seconds.shape[1]
    if not (late_workers_stay_busy or pauses):
        throughputs = static_throughputs(seconds)[::-1]
        return Curve(list(range(num_workers)), throughputs.tolist())
    values = _spread(num_workers, most)
    outcomes = (
        simulate(seconds, BackupWorkers(b), late_workers_stay_busy, pauses=pauses) for b in values
    )
    return Curve(values, [outcome.throughput for outcome in outcomes])


def _spread(num_workers: int, most: int) -> list[int]:
    """Returns numbers from 0 to workers - 1 whose distances grow."""
    if num_workers <= most:
        return list(range(num_workers))
    few: Iterable[float] = np.geomspace(1, num_workers, most) - 1
    return sorted({round(b) for b in few} - {num_workers})


_COLUMNS = ("cutoff", "per second", "of oracle", "of ideal", "workers", "s/round", "late", "busy")

# So many workers are named one by one, and so many points of a curve are shown.
_MOST_WORKERS = 20
_MOST_POINTS = 16


def table(rows: Iterable[Row], oracle_throughput: float) -> str:
    lines = [list(_COLUMNS)]
    for row in rows:
        late, busy = (counts.mean() / row.rounds for counts in (row.dropped, row.skipped))
        lines.append(
            [
                row.policy,
                f"{row.throughput:.4g}",
                f"{row.oracle_ratio:.3f}",
                f"{row.ideal_ratio:.3f}",
                f"{row.contributions:.1f}",
                f"{row.round_seconds:.4g}",
                f"{100 * late:.1f} %",
                f"{100 * busy:.1f} %",
            ]
        )
    ideal = row.ideal_ratio * oracle_throughput / row.throughput
    lines.append(["oracle", f"{oracle_throughput:.4g}", "1.000", f"{ideal:.3f}", *["-"] * 4])
    return aligned(lines)


def drops(row: Row) -> str:
    shares = 100 * row.dropped / row.rounds
    order = np.argsort(-shares, kind="stable")
    what, of = ("left out", "work") if row.is_partial else ("late", "rounds")
    summary = (
        f"{what} per worker: min {shares.min():.1f} %, median {np.median(shares):.1f} %, max "
        f"{shares.max():.1f} % of the {of}"
    )
    shown = order[:_MOST_WORKERS]
    named = ", ".join(f"{w}: {shares[w]:.1f} %" for w in shown)
    which = "by worker" if len(shown) == len(order) else f"the {_MOST_WORKERS} slowest workers"
    return f"{summary}\n{which}: {named}"


def curve(swept: Curve) -> str:
    best = max(swept.throughputs)
    at = swept.backup_workers.index(swept.best)
    shown = {round(i) for i in np.linspace(0, len(swept.backup_workers) - 1, _MOST_POINTS)}
    # The neighbourhood of the optimum is what one looks at.
    shown |= {i for i in range(at - 3, at + 4) if 0 <= i < len(swept.backup_workers)}
    lines = [["b", "per second", "of the best"]]
    for i in sorted(shown):
        value = swept.throughputs[i]
        mark = " <- best" if i == at else ""
        lines.append([str(swept.backup_workers[i]), f"{value:.4g}", f"{value / best:.3f}{mark}"])
    return f"{aligned(lines)}\nbest: b = {swept.best}, {best:.4g} contributions per second"


def aligned(lines: Sequence[Sequence[str]]) -> str:
    widths = [max(map(len, column)) for column in zip(*lines, strict=True)]
    return "\n".join(
        "  ".join(cell.ljust(width) for cell, width in zip(line, widths, strict=True)).rstrip()
        for line in lines
    )


def check() -> Any:
    """Returns matplotlib's pyplot, drawing into files only, or raises a `ValueError`."""
    try:
        import matplotlib

        matplotlib.use("Agg")
        from matplotlib import pyplot
    except ImportError as e:
        raise ValueError(
            f"--plot requires matplotlib ({e}). Install it with `pip install matplotlib`, or omit "
            "--plot."
        ) from e
    return pyplot


def draw(
    path: str, title: str, rows: Sequence[Row], oracle_throughput: float, swept: Curve | None = None
) -> None:
    pyplot = check()
    figure, (left, right) = pyplot.subplots(1, 2, figsize=(11, 4))
    names = [row.policy for row in rows]
    left.barh(names[::-1], [row.throughput for row in rows][::-1], color="tab:blue")
    left.axvline(oracle_throughput, color="black", linestyle="--", label="oracle")
    left.set(xlabel="contributions per second", title=title)
    left.legend(loc="lower left")
    if swept:
        right.plot(swept.backup_workers, swept.throughputs, "-", label="backup:b")
        best = max(swept.throughputs)
        right.plot([swept.best], [best], "o", color="tab:red", label=f"best, b = {swept.best}")
        right.set(xlabel="backup workers b", ylabel="contributions per second")
    else:
        for row in rows:
            shares = 100 * np.sort(row.dropped)[::-1] / row.rounds
            right.plot(np.arange(len(shares)), shares, label=row.policy)
        right.set(xlabel="workers, slowest first", ylabel="late, % of the rounds")
    right.legend()
    figure.tight_layout()
    figure.savefig(path)
    pyplot.close(figure)
