"""Measures how soon `fit` reaches a validation accuracy with stragglers or a slow link.

    python -m benchmarks.stragglers --json_out=stragglers.json
    python -m benchmarks.stragglers --scenarios=slow_link --json_out=low_rank.json
    python -m benchmarks.stragglers --scenarios=pauses,healthy --json_out=cutoffs.json

A CNN trains on Fashion-MNIST and validates every 20 steps. For a seed, all systems have the same
initial weights, data order and learning rate. The time runs from the call of `fit`, includes all
tracing and validation, and is interpolated between epochs. Each worker has its own host, a network
namespace with the launcher's TLS, so the benchmark needs root or --one_host.

In `neighbor` and `slow_link`, nothing sleeps, and each of two workers has a core. The other
scenarios have more workers than a small machine has cores. Their workers compute a narrow CNN, and
also sleep in proportion to their examples, a third as long in validation. `heavy_tail` and
`changing` are compared with the simulator, and so do not sleep in validation. Their twelve workers
always share one host.

In `pauses` and `healthy`, four hosts with a limited link train an MLP instead, whose layers sleep
in both passes. `healthy` has no delays, and compares step times.

`slow_link` compares low-rank compression of rank 8 with the default and with one worker, on a link
of 150 Mb/s. The learning rate is tuned for none of them, and final accuracies are not compared.

`throttled_host` and `pausing_hosts` need root, but no data set. They suspend all processes of a
host, including its aggregator, for 0.4 s: one host after every 0.1 s, or all four independently,
about every 2 s. For a seed, all systems get the same pauses. The system `ps` has a backup worker,
and a `ps` task on a fifth host that never pauses. The result is the time per global batch of
examples that reach an update, not convergence. A job first runs for 3 s without pauses, and gets
15 s to exclude a throttled aggregator.

benchmarks/README.md has the methods of the published scenarios.
"""

import importlib.util
import itertools
import os
import sys
from collections.abc import Sequence

from absl import app, flags

from benchmarks.common import fashion_mnist, quick, summary
from benchmarks.hosts import namespaces
from benchmarks.stragglers import jobs, prediction, table, worker
from benchmarks.stragglers.hosts import cluster, trials
from benchmarks.stragglers.hosts import table as host_table
from benchmarks.stragglers.scenarios import LABELS, SCENARIOS
from benchmarks.time_to_accuracy.results import Results, select

_NAMES = [*SCENARIOS, *trials.SCENARIOS]
_SCENARIOS = flags.DEFINE_list("scenarios", "neighbor,one_slow", f"Some of {_NAMES}.")
_SYSTEMS = flags.DEFINE_list("systems", list(LABELS), "The systems to compare.")
_SEEDS = flags.DEFINE_integer("seeds", 3, "The number of seeds.", lower_bound=1)
_ONE_HOST = flags.DEFINE_bool("one_host", False, "Use shared memory instead of hosts with TLS.")
_DATA_DIR = flags.DEFINE_string("data_dir", None, fashion_mnist.HELP)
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
_ENVIRONMENT = {
    "CUDA_VISIBLE_DEVICES": "-1",
    "GLOO_SOCKET_IFNAME": "lo",
    "OMP_NUM_THREADS": "1",
    "PYTHONHASHSEED": "0",
    "TF_CPP_MIN_LOG_LEVEL": "2",
    "TF_ENABLE_ONEDNN_OPTS": "1",
    "TF_NUM_INTRAOP_THREADS": "1",
}
_HEALTHY_SECONDS, _SETTLING_SECONDS = 3.0, 15.0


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
    for name in names:
        if _ONE_HOST.value and SCENARIOS[name].gbps:
            raise app.UsageError(f"The scenario `{name}` needs several hosts. Remove --one_host.")
    needs_hosts = not all(SCENARIOS[name].is_on_one_host for name in names)
    if needs_hosts and not _ONE_HOST.value and (reason := namespaces.why_not()):
        sys.exit(f"Hosts need network namespaces, but {reason}. For stragglers, pass --one_host.")
    data_dir = fashion_mnist.directory() if _DATA_DIR.value is None else _DATA_DIR.value
    settings = {"one_host": _ONE_HOST.value, "has_data": bool(data_dir), "transport": "auto"}
    results.require_settings(table.BENCHMARK, settings)
    if "trace" in names and not _TRACE.value:
        print("Skipping the scenario `trace`: it needs --trace.")
        names.remove("trace")
    for name, seed in itertools.product(names, range(_SEEDS.value)):
        for system in summary.in_turn(SCENARIOS[name].systems, seed):
            key = {"benchmark": table.BENCHMARK, "scenario": name, "system": system, "seed": seed}
            if system in wanted and not select(results.rows, **key):
                job = worker.Job(name, system, seed, data_dir, _TRACE.value, _ONE_HOST.value)
                row = dict(settings)
                if SCENARIOS[name].is_predicted:
                    row["predicted"] = prediction.step_ends(name, system, seed)
                row |= jobs.run(job)
                results.put(key, row)
                seconds = row["curve"][-1][1]
                print(f"{name}, seed {seed}, {system}: {seconds:.1f} s", file=sys.stderr)
    print("\n\n".join(table.tables(results.rows).values()))


def main(argv: Sequence[str]) -> None:
    if len(argv) > 1:
        raise app.UsageError(f"Only flags are accepted. Received: {argv[1:]}.")
    quick.shrink(scenarios=["one_slow"], systems=["shares", "low_rank", "ps"], seeds=1)
    quick.shrink(data_dir="", paused_seconds=3.0)
    os.environ.update(_ENVIRONMENT)
    wanted, results = set(_SYSTEMS.value), Results(_JSON_OUT.value)
    if "ddp" in wanted and not importlib.util.find_spec("torch"):
        print("Skipping the comparison with DDP: torch is not installed.")
        wanted.remove("ddp")
    for known, measure in ((SCENARIOS, _measure_workers), (trials.SCENARIOS, _measure_hosts)):
        if names := [name for name in dict.fromkeys(_SCENARIOS.value) if name in known]:
            measure(names, wanted, results)


if __name__ == "__main__":
    app.run(main)
