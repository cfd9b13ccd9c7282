"""A process of benchmarks.mixing that is a worker on a host of its own."""

from __future__ import annotations

import ctypes
import json
import os
import pathlib
from typing import Any, NamedTuple

import keras
import tensorflow as tf

import tf_syncdist
from benchmarks.hosts import namespaces
from benchmarks.mixing import control as mixing_control
from benchmarks.mixing import task as mixing_task
from benchmarks.mixing.settings import Settings
from examples.mnist_data import NUM_CLASSES, Dataset

_CLONE_NEWNET = 0x40000000
_HIDDEN_UNITS = 128
# Steps between evaluations, and between updates of the central model.
_TEST_EVERY = 100


class Task(NamedTuple):
    """What to train.

    Args:
        period: Steps between two rounds; 1 stands for synchronous training.
        compression: As what values travel.
        seed: Seed of the weights and of the order of the data.
        namespaces: The files of the hosts' network namespaces.
    """

    period: int
    compression: str | None
    seed: int
    namespaces: list[str]


class Host(NamedTuple):
    """Where a worker is.

    Args:
        index: Which worker.
        addresses: Of all workers.
        control: What they tell one another.
    """

    index: int
    addresses: list[str]
    control: mixing_control.Control


def enter(namespace: str) -> None:
    """Moves this process to a host, before it has other threads."""
    libc = ctypes.CDLL(None, use_errno=True)
    with pathlib.Path(namespace).open() as file:
        if libc.setns(file.fileno(), _CLONE_NEWNET):
            raise OSError(ctypes.get_errno(), f"cannot enter the network namespace {namespace}")


def _bytes_sent() -> int:
    """Returns how many bytes this host has sent."""
    lines = pathlib.Path("/proc/self/net/dev").read_text().splitlines()
    (line,) = (line for line in lines if line.strip().startswith(f"{namespaces.DEVICE}:"))
    return int(line.partition(":")[2].split()[8])


class _Watch(keras.callbacks.Callback):
    """Times all steps after the first, and periodically evaluates the model on worker 0."""

    def __init__(
        self, judge: mixing_task.Judge, control: mixing_control.Control, index: int, target: float
    ) -> None:
        super().__init__()
        self.curve: list[tuple[float, float, float]] = []
        self.stopwatch: mixing_task.Stopwatch | None = None
        self._judge, self._control = judge, control
        self._index, self._target = index, target

    def on_train_batch_end(self, batch: int, logs: dict | None = None) -> None:
        """Is called by Keras."""
        if self.stopwatch is None:
            # All functions are traced, on all workers.
            self._control.meet()
            self.stopwatch = mixing_task.Stopwatch()
        elif self._index:
            if self._control.is_paused:
                self._control.wait_for_test()
        elif not (batch + 1) % _TEST_EVERY:
            self.test(batch + 1)
            if self.curve[-1][2] >= self._target:
                self.model.stop_training = True

    def test(self, steps: int) -> None:
        """Records the test accuracy while all workers wait."""
        seconds = self.stopwatch.seconds
        with self.stopwatch.pause(), self._control.pause():
            self.curve.append((seconds, steps, self._judge.accuracy(self.model.get_weights())))


def train(task: Task, host: Host, settings: Settings, data: Dataset) -> dict[str, Any]:
    """Trains as a worker of a job, and returns the measurements.

    Args:
        task: What to train.
        host: Where.
        settings: How to train.
        data: The data.
    """
    index, addresses, control = host
    place = {"cluster": {"worker": addresses}, "task": {"type": "worker", "index": index}}
    os.environ["TF_CONFIG"] = json.dumps(place)
    # Workers share the cores.
    os.environ["TF_NUM_INTRAOP_THREADS"] = "1"
    # Hosts of one machine could share memory.
    given = {"transport": "tcp", "insecure": True, "compression": task.compression}
    given["print_report"] = False
    size, workers = settings.batch_size, len(addresses)
    if task.period == 1:
        strategy = tf_syncdist.SyncReplicasStrategy(**given)
        size *= workers
    else:
        strategy = tf_syncdist.ModelAveragingStrategy(period=task.period, **given)
    judge = mixing_task.Judge(_build(data), data)
    keras.utils.set_random_seed(task.seed)
    with strategy.scope():
        model = _build(data)
        model.compile(keras.optimizers.AdamW(settings.learning_rate), mixing_task.loss_function())
    examples = tf.data.Dataset.from_tensor_slices((data.x_train, data.y_train))
    examples = examples.shuffle(len(data.x_train), seed=task.seed)
    steps = int(settings.epochs * len(data.x_train) / (settings.batch_size * workers))
    watch = _Watch(judge, control, index, settings.target)
    sent = _bytes_sent()
    model.fit(
        examples.batch(size, drop_remainder=True).repeat(),
        steps_per_epoch=steps,
        verbose=0,
        callbacks=[watch],
    )
    if not index:
        watch.test(int(model.optimizer.iterations.numpy()))
    sent = _bytes_sent() - sent
    control.meet()
    if index:
        return {"bytes_sent": sent}
    batch = settings.batch_size * workers
    reached = [(s, n) for s, n, accuracy in watch.curve if accuracy >= settings.target]
    seconds, steps, accuracy = watch.curve[-1]
    epochs = batch / len(data.x_train)
    return {
        "bytes_sent": sent,
        "steps_per_second": steps / seconds,
        "examples_per_second": steps * batch / seconds,
        "seconds_to_target": reached[0][0] if reached else None,
        "epochs_to_target": reached[0][1] * epochs if reached else None,
        "final_accuracy": accuracy,
        "curve": [(s, n * epochs, a) for s, n, a in watch.curve],
    }


def _build(data: Dataset) -> keras.Model:
    """Returns a network with 407 kB of weights for MNIST's images."""
    return keras.Sequential(
        [
            keras.Input(data.x_train.shape[1:]),
            keras.layers.Flatten(),
            keras.layers.Dense(_HIDDEN_UNITS, activation="relu"),
            keras.layers.Dense(NUM_CLASSES),
        ]
    )
