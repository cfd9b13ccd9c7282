"""Times an input-bound `fit` of examples/train_images.py on one host and on two.

    python -m benchmarks.image_folder

The images are MNIST's digits, enlarged to noisy JPEGs of 800 x 600, and decoded in every epoch. The
model is small, so decoding limits the job, as it would beside a GPU. Each host has one core, which
its aggregator shares. The time is that of `fit`, with tracing and validation. The systems take
turns, with one seed per turn. The hosts need root.

    plain    plain Keras on one host, without tf.data's autotuning. On one core, that thread delays
             the end of each epoch, which would flatter the other systems
    default  two hosts, with the launcher's TLS
    whole    the same with whole_batches=True
"""

import collections
import os
import pathlib
import re
import statistics
import sys
import tempfile
from collections.abc import Sequence

import numpy as np
import tensorflow as tf
from absl import app, flags

from benchmarks.common import credentials, quick, summary
from benchmarks.common.processes import ClusterFailedError
from benchmarks.hosts import namespaces
from examples import mnist_data

_DATA_DIR = flags.DEFINE_string("data_dir", None, "MNIST's IDX files; by default, a download.")
_IMAGES = flags.DEFINE_integer("images", 4000, "Number of images.", lower_bound=200)
_EPOCHS = flags.DEFINE_integer("epochs", 6, "Number of epochs.", lower_bound=1)
_COMPARED = flags.DEFINE_multi_enum("system", "whole", ["default", "whole"], "Runs beside plain.")
_SEEDS = flags.DEFINE_integer("seeds", 3, "Turns of each system.", lower_bound=1)

_SCRIPT = pathlib.Path(mnist_data.__file__).with_name("train_images.py")
_SYSTEMS = {
    "plain": ["--nodistributed", "--noautotune"],
    "default": [],
    "whole": ["--whole_batches"],
}
_SHAPE = (600, 800)
_TIMEOUT_SECONDS = 3600


def _write_images(folder: pathlib.Path) -> None:
    if quick.QUICK.value:
        data = mnist_data.hold_out(np.zeros((300, 8, 8)), np.arange(300) % 2, every=10)
    else:
        data = mnist_data.load_mnist(_DATA_DIR.value)
    noise = np.random.default_rng(0).integers(0, 40, (*_SHAPE, 3), np.uint8)
    for index, digit in enumerate(data.x_train[: _IMAGES.value]):
        pixels = tf.image.resize(215 * digit[..., None], _SHAPE).numpy().astype(np.uint8) + noise
        path = folder / str(data.y_train[index]) / f"{index}.jpg"
        tf.io.write_file(str(path), tf.io.encode_jpeg(pixels, quality=85))


def _measure(folder: pathlib.Path, system: str, seed: int) -> tuple[float, float]:
    """Returns the validation accuracy and the seconds of one `fit`."""
    command = [sys.executable, str(_SCRIPT), f"--data_dir={folder / 'images'}", *_SYSTEMS[system]]
    command += ["--nocache", "--image_size=32", f"--epochs={_EPOCHS.value}", f"--seed={seed}"]
    log, cores = folder / f"{system}-{seed}.log", sorted(os.sched_getaffinity(0))
    count = 1 if system == "plain" else 2
    with namespaces.Hosts(count) as hosts:
        environment = {"CUDA_VISIBLE_DEVICES": "-1", **credentials.create(hosts.addresses, folder)}
        processes = []
        for host in range(count):
            pinned = ["taskset", "-c", str(cores[host % len(cores)]), *command]
            processes.append(hosts.start(host, pinned, log, environment))
        has_failed = any(process.wait(_TIMEOUT_SECONDS) for process in processes)
    found = re.search(r"validation accuracy (\S+) after (\S+) s", log.read_text())
    if has_failed or found is None:
        raise ClusterFailedError(f"{system} failed. Its log:\n{log.read_text()}")
    return float(found[1]), float(found[2])


def main(argv: Sequence[str]) -> None:
    if len(argv) > 1:
        raise app.UsageError(f"Expected only flags. Received: {argv[1:]}. Remove them.")
    if reason := namespaces.why_not():
        sys.exit(f"This benchmark needs network namespaces, but {reason}.")
    quick.shrink(images=200, epochs=1, seeds=1)
    systems = ["plain", *_COMPARED.value]
    accuracies, seconds = collections.defaultdict(list), collections.defaultdict(list)
    with tempfile.TemporaryDirectory(prefix="benchmark_") as name:
        _write_images(pathlib.Path(name, "images"))
        for seed in range(_SEEDS.value):
            for system in summary.in_turn(systems, seed):
                accuracy, took = _measure(pathlib.Path(name), system, seed)
                print(f"seed {seed}, {system}: {took} s, {accuracy}", file=sys.stderr, flush=True)
                accuracies[system].append(100 * accuracy)
                seconds[system].append(took)
    body = [
        [
            system,
            summary.median_and_range(seconds[system], ".1f"),
            f"{statistics.median(seconds['plain']) / statistics.median(seconds[system]):.2f}",
            summary.median_and_range(accuracies[system], ".1f"),
        ]
        for system in systems
    ]
    print(summary.markdown(["system", "seconds", "speed-up", "accuracy (%)"], body))


if __name__ == "__main__":
    app.run(main)
