"""Measures how soon real jobs reach a given accuracy, on slow links and with stragglers.

    python -m benchmarks.time_to_accuracy --trace=trace.npz --json_out=tta.json
    python -m benchmarks.time_to_accuracy --json_out=tta.json --systems=low_rank --rerun
    python -m benchmarks.time_to_accuracy --json_out=tta.json --parts=  # Only prints the tables.

The tasks are a CNN on Fashion-MNIST and a byte-level transformer language model, trained by Adam in
a custom loop. For a given seed, all systems have the same initial weights and batches.

* slow_links: two workers, each with one core and a network namespace (needs root). The link rate
  makes a dense all-reduce take five times as long as Keras' forward and backward passes.
  `one_worker` is plain Keras with the whole global batch on one core.
* equal_compute: the step times of low-rank compression and DDP's PowerSGD as in slow_links, with
  the faster framework padded by sleeping.
* stragglers: workers compute true gradients of narrower models, then sleep until their step time
  from --trace has passed. Communication and updates take additional, real time. This part compares
  the strategies; `benchmarks.stragglers` compares the options of `SyncReplicasStrategy`.

The learning rate decays over --steps, where the final score is taken. The final score of dense
synchronous training defines the target. Lossy systems continue for half as many steps again. Each
system's learning rate is chosen on validation data with seed 0; results are on test data. Times
are wall clock, without start-up and tracing. Snapshots are evaluated after the job.

Jobs that --json_out already has with the same settings are skipped, including the measurement that
sets the link rate. Use a new file for another machine or other data.
"""

from __future__ import annotations

import dataclasses
import importlib.util
import itertools
import signal
import sys
from collections.abc import Sequence

from absl import app, flags

from benchmarks.common import processes, quick
from benchmarks.hosts import namespaces
from benchmarks.time_to_accuracy import jobs, systems, tables, tasks, worker
from benchmarks.time_to_accuracy.pacing import Pace
from benchmarks.time_to_accuracy.results import Results
from tf_syncdist.errors import TraceError


def _define_subset(name: str, choices: list[str]) -> flags.FlagHolder:
    message = f"A list of some of: {', '.join(choices)}."
    holder = flags.DEFINE_list(name, choices, message)
    flags.register_validator(name, lambda values: set(values) <= set(choices), message)
    return holder


_PARTS = _define_subset("parts", list(systems.PARTS))
_TASKS = _define_subset("tasks", list(tasks.WIDE))
_SYSTEMS = _define_subset("systems", list(systems.BY_NAME))
_SEEDS = flags.DEFINE_list("seeds", ["0", "1", "2"], "The seeds to run.")
flags.register_validator("seeds", lambda seeds: all(map(str.isdecimal, seeds)), "Use integers.")
_STEPS = flags.DEFINE_integer("steps", None, "Steps of the schedule. Default: per task.", 1)
flags.register_validator(
    "steps",
    lambda steps: not steps or steps % worker.SNAPSHOT_STEPS == 0,
    f"Use a multiple of {worker.SNAPSHOT_STEPS}.",
)
_RANK = flags.DEFINE_integer("rank", None, "Rank of the compression. Default: per task.", 1)
_CANDIDATES = flags.DEFINE_integer("candidates", 3, "Learning rates to try for each system.", 1)
_DATA_DIR = flags.DEFINE_string(
    "data_dir",
    "/usr/share/datasets/fashion-mnist",
    "Fashion-MNIST's gzipped IDX files, as in Debian's package dataset-fashion-mnist.",
)
_TEXT_FILE = flags.DEFINE_string("text_file", None, "Default: the Python language reference.")
_TRACE = flags.DEFINE_string(
    "trace",
    None,
    "An .npz file with seconds[step, worker, microbatch]. Default: drawn from chen2016.",
)
_NUM_WORKERS = flags.DEFINE_integer("num_workers", 4, "Number of paced workers.", 2)
_STEP_SECONDS = flags.DEFINE_float("step_seconds", 0.04, "Mean paced step time.", 0, 1)
_JSON_OUT = flags.DEFINE_string("json_out", None, "Result file; an existing one is resumed.")
_RERUN = flags.DEFINE_boolean(
    "rerun", False, "Discard the selected systems' results and tuning, for all seeds."
)


def _selected_systems(part: str) -> list[systems.System]:
    """Returns the requested systems that can run on this machine, and reports the others."""
    selected = [system for system in systems.PARTS[part] if system.name in _SYSTEMS.value]
    if not selected or part == "stragglers":
        return selected
    if reason := namespaces.why_not():
        print(f"Skipping {part}: {reason}.")
        return []
    if any(s.framework == "torch" for s in selected) and not importlib.util.find_spec("torch"):
        print(f"Skipping the comparison with DDP in {part}: torch is not installed.")
        return [s for s in selected if s.framework != "torch" and part == "slow_links"]
    return selected


def _task(part: str, name: str) -> tasks.Task:
    task = tasks.BY_PART[part][name]
    return dataclasses.replace(
        task, steps=_STEPS.value or task.steps, rank=_RANK.value or task.rank
    )


def _load_inputs() -> tuple[dict[str, tasks.Data], Pace]:
    try:
        data = {"lm": tasks.load_text(_TEXT_FILE.value)}
        if "cnn" in _TASKS.value:
            data["cnn"] = tasks.load_images(_DATA_DIR.value)
        return data, Pace(_TRACE.value, _NUM_WORKERS.value, _STEP_SECONDS.value)
    except (OSError, ValueError, TraceError) as error:
        raise app.UsageError(
            f"{error}\nSee --help for --data_dir, --text_file and --trace."
        ) from error


def _measure(plan: dict[str, list[systems.System]], results: Results) -> bool:
    """Runs the missing jobs of each part's systems, and returns whether all succeeded."""
    data, pace = _load_inputs()
    jobs.start_server(any(s.framework == "torch" for part in plan.values() for s in part))
    # These import TensorFlow, which reads the environment that `start_server` has set.
    from benchmarks.time_to_accuracy import parts
    from benchmarks.time_to_accuracy.experiment import Experiment

    succeeded = True
    for part, name in itertools.product(plan, _TASKS.value):
        experiment = Experiment(
            _task(part, name), data[name], results, pace if part == "stragglers" else None
        )
        for system in plan[part] if _RERUN.value else ():
            results.discard(part=part, task=name, system=system.name)
            if part != "equal_compute":
                width = experiment.task.width
                results.discard(part="tuning", task=name, system=system.name, width=width)
        # Systems take turns, so that a change in the machine's load affects all of them.
        for seed, system in itertools.product(map(int, _SEEDS.value), plan[part]):
            try:
                if part == "slow_links":
                    parts.slow_links(experiment, system, seed, _CANDIDATES.value)
                elif part == "stragglers":
                    parts.stragglers(experiment, system, seed, _CANDIDATES.value)
                else:
                    parts.equal_compute(experiment, system, seed)
            except processes.ClusterFailedError as error:
                succeeded = False
                print(f"{part}, {name}, {system.label} failed: {error}", file=sys.stderr)
    return succeeded


def main(argv: Sequence[str]) -> None:
    """Measures, and prints the tables."""
    if len(argv) > 1:
        raise app.UsageError(f"Only flags are accepted. Received: {argv[1:]}.")
    quick.shrink(
        parts=["stragglers"],
        tasks=["lm"],
        systems=["full_sync", "gossip"],
        seeds=["0"],
        steps=20,
        candidates=1,
        num_workers=2,
        step_seconds=0.02,
    )
    for number in (signal.SIGTERM, signal.SIGHUP):
        # Unwinding the stack removes the workers and the namespaces.
        signal.signal(number, lambda number, _: sys.exit(128 + number))
    results = Results(_JSON_OUT.value)
    plan = {part: selected for part in _PARTS.value if (selected := _selected_systems(part))}
    succeeded = not plan or _measure(plan, results)
    for name, table in tables.tables(results.rows).items():
        if table:
            print(f"\n{name}\n\n{table}")
    if not succeeded:
        sys.exit(1)


if __name__ == "__main__":
    app.run(main)
