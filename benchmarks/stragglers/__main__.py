"""Measures how soon `fit` reaches a validation accuracy with stragglers, under each option.

    python -m benchmarks.stragglers --trace=unequal_sequences.npz --json_out=stragglers.json

A CNN trains on Fashion-MNIST and validates every 20 steps. For a seed, all systems have the same
initial weights, data order and learning rate. The time runs from the end of the first step,
includes validation and any retracing, and is interpolated between epochs.

In `neighbor`, nothing sleeps: each of two workers has a core, and a busy process shares worker 1's.
The other scenarios have more workers than a small machine has cores. Their workers compute a narrow
CNN, and also sleep in proportion to their examples, a third as long in validation.

`throttled_host` and `pausing_hosts` suspend whole hosts, and measure throughput instead. They need
root. benchmarks/README.md has their method.
"""

import importlib.util
import itertools
import json
import os
import sys
from collections.abc import Sequence

from absl import app, flags

from benchmarks.common import processes, quick
from benchmarks.hosts import namespaces
from benchmarks.stragglers.hosts import cluster, trials
from benchmarks.stragglers.hosts import table as host_table
from benchmarks.stragglers.scenarios import LABELS, SCENARIOS
from benchmarks.stragglers.table import table
from benchmarks.time_to_accuracy.results import Results, select

_NAMES = [*SCENARIOS, *trials.SCENARIOS]
_SCENARIOS = flags.DEFINE_list("scenarios", _NAMES, "The scenarios to run.")
_SYSTEMS = flags.DEFINE_list("systems", list(LABELS), "The systems to compare.")
_SEEDS = flags.DEFINE_integer("seeds", 3, "The number of seeds.", lower_bound=1)
_DATA_DIR = flags.DEFINE_string(
    "data_dir",
    None,
    "Fashion-MNIST's gzipped IDX files. Default: Debian's copy, or else Keras downloads them.",
)
_TRACE = flags.DEFINE_string("trace", None, "An .npz file with seconds[step, worker, microbatch].")
_PAUSED_SECONDS = flags.DEFINE_float(
    "paused_seconds",
    15.0,
    "How long `pausing_hosts` is measured; `throttled_host` takes a third of that.",
    lower_bound=1.0,
    upper_bound=1000.0,
)
_JSON_OUT = flags.DEFINE_string("json_out", None, "Result file; an existing one is resumed.")
flags.register_validator("scenarios", lambda v: {*v} <= {*_NAMES}, f"Some of {_NAMES}.")
flags.register_validator("systems", lambda v: {*v} <= {*LABELS}, f"Some of {[*LABELS]}.")
_SECONDS_PER_SYSTEM = 400
_HEALTHY_SECONDS, _SETTLING_SECONDS = 3.0, 15.0
_DEBIAN_DATA_DIR = "/usr/share/datasets/fashion-mnist"


def _default_data_dir() -> str:
    if os.path.isdir(_DEBIAN_DATA_DIR):
        return _DEBIAN_DATA_DIR
    import keras

    keras.datasets.fashion_mnist.load_data()
    home = os.environ.get("KERAS_HOME") or os.path.expanduser("~/.keras")
    return os.path.join(home, "datasets", "fashion-mnist")


def _run(name: str, seed: int, systems: list[str], workers: int, results: Results) -> None:
    key = {"scenario": name, "seed": seed}
    paths = {"data_dir": _DATA_DIR.value, "trace": _TRACE.value}
    job = {**key, "systems": systems, **{k: v and os.path.abspath(v) for k, v in paths.items()}}
    outcomes = processes.run_cluster(
        f"{__package__}.worker",
        [[f"--job={json.dumps(job)}"]] * workers,
        _SECONDS_PER_SYSTEM * len(systems),
    )
    for system in systems:
        # The job has a result as soon as its first worker has.
        points = [min(each) for each in zip(*(o.result[system] for o in outcomes), strict=False)]
        curve = [(step, time - points[0][1], accuracy) for step, time, accuracy in points]
        results.put({"benchmark": "stragglers", "system": system, **key}, {"curve": curve})
        print(f"{name}, seed {seed}, {system}: trained for {curve[-1][1]:.1f} s", file=sys.stderr)


def _measure_hosts(names: list[str], wanted: set[str], results: Results) -> None:
    if reason := namespaces.why_not():
        print(f"Skipping {' and '.join(names)}: {reason}.")
        return
    systems = [system for system in trials.SYSTEMS if system in wanted]
    every = map(trials.Trial._make, itertools.product(names, range(_SEEDS.value), systems))
    missing = [trial for trial in every if not select(results.rows, **trial._asdict())]
    settling = 0.0 if quick.QUICK.value else _SETTLING_SECONDS
    durations = cluster.Durations(_HEALTHY_SECONDS, settling, _PAUSED_SECONDS.value)
    for trial, row in cluster.measure(missing, durations):
        results.put({"benchmark": host_table.BENCHMARK, **trial._asdict()}, row)
        print(f"{trial}: {row['paused']:.1f} batches per second", file=sys.stderr)
    print(f"\n{host_table.table(results.rows)}")


def _measure_workers(names: list[str], wanted: set[str], results: Results) -> None:
    if _DATA_DIR.value is None:
        flags.FLAGS[_DATA_DIR.name].value = _default_data_dir()
    if "trace" in names and not _TRACE.value:
        print("Skipping the scenario `trace`: it needs --trace.")
        names.remove("trace")
    for name, seed in itertools.product(names, range(_SEEDS.value)):
        done = {row["system"] for row in select(results.rows, scenario=name, seed=seed)}
        systems = [system for system in SCENARIOS[name].systems if system in wanted - done]
        if "one_worker" in systems:
            systems.remove("one_worker")
            _run(name, seed, ["one_worker"], 1, results)
        if systems:
            _run(name, seed, systems, SCENARIOS[name].workers, results)
    print(table(results.rows))


def main(argv: Sequence[str]) -> None:
    if len(argv) > 1:
        raise app.UsageError(f"Only flags are accepted. Received: {argv[1:]}.")
    quick.shrink(
        scenarios=["one_slow"], systems=["shares", "ps"], seeds=1, data_dir="", paused_seconds=3.0
    )
    os.environ.update(TF_ENABLE_ONEDNN_OPTS="1", OMP_NUM_THREADS="1", GLOO_SOCKET_IFNAME="lo")
    wanted, results = set(_SYSTEMS.value), Results(_JSON_OUT.value)
    if "ddp" in wanted and not importlib.util.find_spec("torch"):
        print("Skipping the comparison with DDP: torch is not installed.")
        wanted.remove("ddp")
    for known, measure in ((SCENARIOS, _measure_workers), (trials.SCENARIOS, _measure_hosts)):
        if names := [name for name in dict.fromkeys(_SCENARIOS.value) if name in known]:
            measure(names, wanted, results)


if __name__ == "__main__":
    app.run(main)
