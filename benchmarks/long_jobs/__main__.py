"""Times whole jobs of several minutes, from the command to the saved model.

    python -m benchmarks.long_jobs --json_out=long_jobs.json

    second_host  MobileNet on image files: two hosts, and plain Keras on one
    slow_host    one of four hosts is three times slower: worker_shares="auto", and PyTorch DDP
    lost_hosts   one of four hosts is lost every two minutes: the default, and two PyTorch scripts
    all_faults   a slow host, pauses and lost hosts: the default, shares with a cutoff, and elastic

Each scenario takes about half an hour. The hosts need root, and the peers need torch.
benchmarks/README.md has the method.
"""

import importlib.util
import itertools
import pathlib
import sys
import tempfile
from collections.abc import Sequence

import numpy as np
from absl import app, flags

from benchmarks.common import fashion_mnist, quick, summary
from benchmarks.hosts import namespaces
from benchmarks.long_jobs import cluster, scenarios, table
from benchmarks.long_jobs.job_files import Job
from benchmarks.long_jobs.scenarios import BATCH_SIZE, LABELS, SCENARIOS
from benchmarks.time_to_accuracy import tasks
from benchmarks.time_to_accuracy.results import Results, select

_SCENARIOS = flags.DEFINE_list("scenarios", list(SCENARIOS), "See above.")
_SYSTEMS = flags.DEFINE_list("systems", list(LABELS), "The systems to compare.")
_SEEDS = flags.DEFINE_integer("seeds", 3, "The number of seeds.", lower_bound=1)
_DATA_DIR = flags.DEFINE_string("data_dir", None, fashion_mnist.HELP)
_JSON_OUT = flags.DEFINE_string("json_out", None, "Result file; an existing one is resumed.")
_OUTPUT_DIR = flags.DEFINE_string("output_dir", None, "Keeps the logs and the model of each job.")
flags.register_validator("scenarios", lambda v: {*v} <= {*SCENARIOS}, f"Some of {[*SCENARIOS]}.")
flags.register_validator("systems", lambda v: {*v} <= {*LABELS}, f"Some of {[*LABELS]}.")


def _write_data(scenario: scenarios.Scenario, folder: pathlib.Path) -> None:
    count = scenario.steps_per_epoch * BATCH_SIZE
    if quick.QUICK.value:
        train = test = tasks.Examples(np.zeros((count, 28, 28), "uint8"), np.arange(count) % 10)
    else:
        train, _, test = tasks.load_images(_DATA_DIR.value or fashion_mnist.directory())
    splits = {"train": train.take(slice(count)), "test": test.take(slice(scenario.test_examples))}
    for split, examples in splits.items():
        if scenario.is_emulated:
            np.savez(folder / split, **examples._asdict())
        else:
            _write_images(examples, folder / split)


def _write_images(examples: tasks.Examples, folder: pathlib.Path) -> None:
    import tensorflow as tf

    for index, (image, label) in enumerate(zip(*examples, strict=True)):
        tf.io.write_file(f"{folder}/{label}/{index}.jpg", tf.io.encode_jpeg(image[..., None]))


def _measure(name: str, results: Results, folder: str) -> None:
    is_quick, logs = quick.QUICK.value, pathlib.Path(_OUTPUT_DIR.value or folder).absolute()
    scenario = scenarios.get(name, is_quick)
    _write_data(scenario, pathlib.Path(folder))
    logs.mkdir(parents=True, exist_ok=True)
    for seed in range(_SEEDS.value):
        for system in summary.in_turn(scenario.systems, seed):
            key = {"benchmark": table.BENCHMARK, "scenario": name, "system": system, "seed": seed}
            if system in _SYSTEMS.value and not select(results.rows, **key):
                output = tempfile.mkdtemp(prefix=f"{name}-{system}-{seed}-", dir=logs)
                row = cluster.measure(Job(name, system, seed, is_quick, folder, output))
                results.put(key, row | {"is_quick": is_quick})
                print(f"{name}, seed {seed}, {system}: {row['seconds']:.0f} s", file=sys.stderr)


def main(argv: Sequence[str]) -> None:
    if len(argv) > 1:
        raise app.UsageError(f"Only flags are accepted. Received: {argv[1:]}.")
    quick.shrink(scenarios=["slow_host"], systems=["shares"], seeds=1)
    used = itertools.chain(*(SCENARIOS[name].systems for name in _SCENARIOS.value))
    peers = cluster.TORCH_SYSTEMS.intersection(used, _SYSTEMS.value)
    if peers and not importlib.util.find_spec("torch"):
        raise app.UsageError(f"Install torch, or leave {sorted(peers)} out of --systems.")
    if reason := namespaces.why_not():
        sys.exit(f"This benchmark needs network namespaces, but {reason}.")
    results = Results(_JSON_OUT.value)
    results.require_settings(table.BENCHMARK, {"is_quick": quick.QUICK.value})
    for name in _SCENARIOS.value:
        with tempfile.TemporaryDirectory(prefix="benchmark_") as folder:
            _measure(name, results, folder)
    print(table.table(results.rows))


if __name__ == "__main__":
    app.run(main)
