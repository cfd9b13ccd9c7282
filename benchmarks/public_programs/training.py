"""Trains one program in this process, alone or as a worker, under the observer of `verify`.

Unlike `tf-syncdist verify`, it keeps the program's own input, so that sharding is compared too.
"""

from __future__ import annotations

import contextlib
import os
import pathlib
import time
import traceback
from collections.abc import Iterator, Mapping
from typing import Any

import keras
import tensorflow as tf

import tf_syncdist
from benchmarks.public_programs import comparable, synthetic
from benchmarks.public_programs.example import Example
from benchmarks.public_programs.program import Program, Training
from benchmarks.public_programs.results import Result
from tf_syncdist.cluster.common_seed import common_seed
from tf_syncdist.verification.comparison.records import summary_of
from tf_syncdist.verification.script import randomness
from tf_syncdist.verification.script.observer import FitObserver, collecting_warnings

_EPOCHS = 2


def train_alone(
    program: Program, checkouts: Mapping[str, pathlib.Path], start_file: pathlib.Path, nudge: int
) -> Result:
    """Trains in plain Keras: as the reference, or with a `nudge` as a rounding control."""
    comparable.sum_repeated_rows()
    with _recording() as result:
        observer = _TimedObserver(result.fit, start_file, is_reference=not nudge, nudge=nudge)
        _fit(_prepare(program, checkouts), result, observer)
    return result


def train_as_worker(
    program: Program, checkouts: Mapping[str, pathlib.Path], start_file: pathlib.Path
) -> Result:
    """Trains as the worker that TF_CONFIG names."""
    # The package was imported before the fork, when this process was no worker yet.
    common_seed.begin(os.environ)
    with _recording() as result:
        with collecting_warnings(result.fit), tf_syncdist.SyncReplicasStrategy().scope():
            training = _prepare(program, checkouts)
        _fit(training, result, _TimedObserver(result.fit, start_file))
    return result


@contextlib.contextmanager
def _recording() -> Iterator[Result]:
    result = Result(keras_version=keras.__version__)
    try:
        yield result
    except Exception as error:
        traceback.print_exc()
        result.error = summary_of(error)


def _prepare(program: Program, checkouts: Mapping[str, pathlib.Path]) -> Training:
    comparable.raise_optimizer_epsilon()
    keras.utils.set_random_seed(1)
    # The augmentation in an input pipeline is traced here.
    with randomness.controlled(randomness.RandomDraws(), eager=False):
        if program.source is None:
            return program.recipe()
        return program.recipe(Example(checkouts[program.source.checkout] / program.source.path))


def _fit(training: Training, result: Result, observer: _TimedObserver) -> None:
    arguments = training.arguments | {"epochs": _EPOCHS, "shuffle": False, "verbose": 0}
    is_batched = isinstance(arguments["x"], tf.data.Dataset | keras.utils.PyDataset)
    arguments["batch_size"] = None if is_batched else synthetic.BATCH_SIZE
    builtin = list(filter(_is_builtin, arguments.get("callbacks", [])))
    with observer.observing(training.model, builtin) as callbacks:
        started = time.process_time()
        training.model.fit(**arguments | {"callbacks": callbacks})
    result.startup_seconds = observer.first_step_ended - started - observer.own_seconds


def _is_builtin(callback: Any) -> bool:
    """The callbacks that examples define themselves only print or plot samples."""
    is_keras = type(callback).__module__.startswith("keras.")
    return is_keras and not isinstance(callback, keras.callbacks.LambdaCallback)


class _TimedObserver(FitObserver):
    """Also records the CPU time at the end of the first step, and its own part of that time."""

    first_step_ended = own_seconds = 0.0

    def start(self) -> None:
        started = time.process_time()
        super().start()
        self.own_seconds = time.process_time() - started

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        self.first_step_ended = self.first_step_ended or time.process_time()
        super().on_train_batch_end(batch, logs)
