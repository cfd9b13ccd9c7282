"""`python -m tf_syncdist.simulate`: from its flags to what it prints."""

import dataclasses
import json
import sys
from pathlib import Path

import numpy as np
from absl import flags

from tf_syncdist.cutoff import BackupWorkers, Deadline, Elfving, FullSync, OrderStatistics, traces
from tf_syncdist.cutoff.planning import CutoffPolicy
from tf_syncdist.cutoff.policies import training
from tf_syncdist.cutoff.policies.compute_threshold import ComputeThreshold
from tf_syncdist.cutoff.policies.learned import LearnedCutoff, Lesson
from tf_syncdist.cutoff.predictors.models import RunTimeModel
from tf_syncdist.simulation import comparison, laws, microbatches
from tf_syncdist.simulation.comparison import GreedyOracle
from tf_syncdist.simulation.host_pauses import HostPauses
from tf_syncdist.simulation.laws import positive_number
from tf_syncdist.simulation.microbatches import FixedThreshold, Threshold

FORMS = (
    "full, backup:B, deadline:SECONDS, elfving, elfving:WINDOW, order_statistics, "
    "order_statistics:WINDOW, learned, learned:FILE, oracle"
)
PARTIAL_FORMS = "partial, partial:SECONDS"


# By name: the policy, what its value is, and whether it needs one.
_POLICIES: dict[str, tuple[type, str, bool]] = {
    "full": (FullSync, "", False),
    "backup": (BackupWorkers, "B", True),
    "deadline": (Deadline, "SECONDS", True),
    "elfving": (Elfving, "WINDOW", False),
    "order_statistics": (OrderStatistics, "WINDOW", False),
    "learned": (LearnedCutoff, "FILE", False),
    "oracle": (GreedyOracle, "", False),
}


def cutoff(text: str, num_workers: int) -> CutoffPolicy:
    """Returns the cutoff policy of a name, such as "backup:4"."""
    name, colon, value = text.partition(":")
    policy, unit, needs_value = _POLICIES.get(name, (None, "", False))
    if policy is None or (colon and not unit) or (needs_value and not colon):
        raise ValueError(f"Expected a cutoff of the form {FORMS}. Received: {text!r}.")
    if not colon:
        found = policy()
    elif unit == "SECONDS":
        found = policy(positive_number(value, f"{name}:{unit}", text))
    elif unit == "FILE" and value:
        found = LearnedCutoff.load(value)
    elif unit != "FILE" and value.isdecimal():
        found = policy(int(value))
    else:
        kind = "a file" if unit == "FILE" else "an integer"
        raise ValueError(f"Expected {name}:{unit} with {kind}. Received: {text!r}.")
    try:
        found.replicas_to_aggregate(num_workers)
    except ValueError as e:
        raise ValueError(f"{e} Check the cutoff {text!r}.") from e
    return found


def threshold(text: str) -> Threshold | None:
    """Returns what decides how much of their work workers give; `None` if no name says so."""
    name, colon, value = text.partition(":")
    if name != "partial":
        return None
    if not colon:
        return ComputeThreshold()
    return FixedThreshold(positive_number(value, "partial:SECONDS", text))


def _with_paper_rule(policy: CutoffPolicy | Threshold) -> CutoffPolicy | Threshold:
    if isinstance(policy, OrderStatistics | LearnedCutoff):
        return dataclasses.replace(policy, min_gain=None)
    return policy


_WORKERS = 100
_ROUNDS = 1000
# Limits the memory of a simulation.
_MAX_PAUSES = 2e7
_CUTOFFS = ("backup:4",)
_CUTOFFS_OF_TRACES = ("full", "backup:1", "backup:2", "learned")
_CUTOFFS_OF_MICROBATCHES = ("full", "backup:1", "elfving", "order_statistics", "partial")


def run(arguments: flags.FlagValues) -> None:
    """Simulates what the flags of `simulate` describe."""
    if arguments.plot:
        comparison.check()
    seconds, source, parts = _times(arguments)
    pauses = _pauses(arguments, seconds, parts is not None)
    cutoffs = _cutoffs(arguments, seconds.shape[1], parts is not None)
    if arguments.paper_rule:
        cutoffs = {name: _with_paper_rule(policy) for name, policy in cutoffs.items()}
    first_round = arguments.first_round
    if first_round >= len(seconds):
        raise ValueError(
            f"Expected --first_round to be one of the {len(seconds)} rounds. "
            f"Received: --first_round={first_round}."
        )
    print(f"{source}: {seconds.shape[1]} workers, {len(seconds)} rounds", flush=True)
    if first_round:
        print(f"results start at round {first_round}; policies learn from the earlier rounds")
    busy = arguments.late_workers_stay_busy
    if parts is not None and arguments.sweep:
        best = microbatches.best_threshold(parts[first_round:], busy)
        cutoffs[f"partial:{best.seconds:.3g}"] = best
    rows, oracle = comparison.compare(seconds, cutoffs, parts, busy, first_round, _train, pauses)
    print(comparison.table(rows, oracle))
    for row in rows:
        print(f"\n{row.policy}: {row.reason}\n{comparison.drops(row)}")
    swept = (
        comparison.sweep(seconds[first_round:], busy, pauses=pauses) if arguments.sweep else None
    )
    if swept:
        print(f"\n{comparison.curve(swept)}")
    if arguments.plot:
        comparison.draw(arguments.plot, source, rows, oracle, swept)
    if arguments.json_out:
        data = {
            "source": source,
            "late_workers_stay_busy": busy,
            "pauses": pauses and pauses._asdict(),
            "oracle_throughput": oracle,
            "rows": [row._asdict() for row in rows],
            "sweep": swept and {**swept._asdict(), "best": swept.best},
        }
        text = json.dumps(data, indent=2, default=np.ndarray.tolist)
        Path(arguments.json_out).write_text(text)


def _times(arguments: flags.FlagValues) -> tuple[np.ndarray, str, np.ndarray | None]:
    """Returns run-times, where they are from, and those of single microbatches, if known."""
    name = arguments.law or ("trace" if arguments.trace else "chen2016")
    if (name == "trace") != bool(arguments.trace):
        raise ValueError(
            "--law=trace requires --trace=FILE, and --trace cannot be combined with another --law. "
            f"Received: --law={name}, --trace={arguments.trace}."
        )
    if arguments.trace:
        return _recorded(arguments.trace, arguments)
    workers = _WORKERS if arguments.workers is None else arguments.workers
    rng = np.random.default_rng(arguments.seed)
    law = laws.law(name, arguments.nodes)
    return law.sample(arguments.rounds or _ROUNDS, workers, rng), name, None


def _recorded(path: str, arguments: flags.FlagValues) -> tuple[np.ndarray, str, np.ndarray | None]:
    parts = microbatches.load(path)
    if parts is None:
        trace = traces.load(path, arguments.workers)
    else:
        trace = traces.checked(traces.of_seconds(parts.sum(axis=2)), arguments.workers)
        parts = parts[: arguments.rounds]
    if arguments.rounds is not None and arguments.rounds > trace.num_rounds:
        raise ValueError(
            f"Expected at most {trace.num_rounds} rounds, as the trace has. "
            f"Received: --rounds={arguments.rounds}."
        )
    filled = traces.fill(trace.part(0, arguments.rounds), arguments.seed)
    print(
        "note: a trace omits callbacks, validation and other time between steps that all workers "
        "spend. A real job may gain less than these results show."
    )
    if filled.late or filled.absent:
        print(
            f"note: {filled.late + filled.absent} of {filled.seconds.size} times were not measured "
            f"({filled.late} of late workers, {filled.absent} of absent ones) and are drawn from "
            "those that were."
        )
    if filled.late:
        print(
            "warning: late workers may be much slower than any measured time. The results then "
            "overrate `full` and every policy that waits longer than the recorded job did. Do not "
            "remove or relax a cutoff because of this trace. Record with full sync to measure "
            "late workers."
        )
    return filled.seconds, f"trace {Path(path).name}", parts


def _pauses(
    arguments: flags.FlagValues, seconds: np.ndarray, has_microbatches: bool
) -> HostPauses | None:
    text, workers = arguments.pauses, seconds.shape[1]
    if text is None:
        return None
    if has_microbatches:
        raise ValueError(
            f"--pauses needs the times of whole steps. Received: trace={arguments.trace}, which "
            "has microbatches. Remove one of the two flags."
        )
    length, gap = (
        positive_number(part, "--pauses=SECONDS:GAP", text) for part in text.partition(":")[::2]
    )
    hosts = arguments.pausing_hosts or workers
    if hosts > workers:
        raise ValueError(
            f"--pausing_hosts must not exceed the {workers} workers. Received: "
            f"pausing_hosts={hosts}. Omit the flag to pause all hosts."
        )
    duration = float(seconds.max(axis=1).sum()) * (1 + length / gap) + len(seconds) * length
    if hosts * duration / gap > _MAX_PAUSES:
        raise ValueError(
            f"A simulation can draw at most {_MAX_PAUSES:,.0f} pauses. Received: pauses={text}, "
            "which needs more. Choose a longer gap, or fewer --rounds."
        )
    return HostPauses(length, gap, hosts, not arguments.dedicated_aggregators, arguments.seed)


def _cutoffs(
    arguments: flags.FlagValues, workers: int, has_microbatches: bool
) -> dict[str, CutoffPolicy | Threshold]:
    """Returns what is compared, by name."""
    texts = arguments.cutoff
    if not texts:
        texts = _CUTOFFS_OF_TRACES if arguments.trace else _CUTOFFS
        if has_microbatches:
            texts = _CUTOFFS_OF_MICROBATCHES
        # Defaults do not have to fit every trace.
        texts = [t for t in texts if not t.startswith("backup:") or int(t[7:]) < workers]
    cutoffs: dict[str, CutoffPolicy | Threshold] = {}
    for text in texts:
        found = threshold(text) or cutoff(text, workers)
        if isinstance(found, Threshold) and not has_microbatches:
            raise ValueError(
                f"Expected the trace of a job's microbatches for --cutoff={text}; see "
                "docs/cutoffs.md. Received: times of whole steps."
            )
        cutoffs[text] = found
    return cutoffs


def _train(lesson: Lesson) -> RunTimeModel:
    rounds = lesson.trace.num_rounds
    print(f"training a model on {rounds} rounds, which takes a minute", file=sys.stderr, flush=True)
    return training.train(*lesson)
