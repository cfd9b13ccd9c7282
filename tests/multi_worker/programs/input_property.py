"""Trains on drawn pipelines, and records which rows this process was given in each step.

Without a cluster, this is plain Keras, and the package is never used.
"""

import contextlib
import dataclasses
import gc
import io
import json
import os
import warnings
from pathlib import Path

import input_grammar
import keras
import numpy as np
import task
import tensorflow as tf

import tf_syncdist

TASK = json.loads(os.environ.get("TF_CONFIG", "{}")).get("task")
IS_CHIEF = TASK is None or TASK["index"] == 0

epochs: list[dict[int, list]] = []
validated: list[float] = []


class Recorder(keras.layers.Layer):
    """Passes its input through, and records it."""

    def call(self, rows, training=False):
        if training:
            noted = tf.numpy_function(record, [optimizer.iterations.value, rows], tf.int64)
        else:
            noted = tf.numpy_function(record_validation, [rows], tf.int64)
        with tf.control_dependencies([noted]):
            return tf.identity(rows)

    def compute_output_shape(self, shape):
        return shape


def record(step, rows):
    epochs[-1].setdefault(int(step), []).extend(rows.tolist())
    return np.int64(0)


def record_validation(rows):
    validated.extend(rows[:, 0].tolist())
    return np.int64(0)


def fit(case):
    def begin_epoch(*_):
        epochs.append({})
        reads = case.history == "chief_reads_in_callback" and not case.shares_keras_generator
        if reads and IS_CHIEF and case.may_be_previewed and not case.preview_fills_cache:
            next(iter(case.train), None)

    callback = keras.callbacks.LambdaCallback(on_epoch_begin=begin_epoch)
    model.fit(
        case.train,
        validation_data=case.validation,
        epochs=case.epochs,
        callbacks=[callback],
        verbose=0,
    )


def custom_loop(case):
    batches = case.train if TASK is None else strategy.experimental_distribute_dataset(case.train)
    for _ in range(case.epochs):
        epochs.append({step: rows.numpy().tolist() for step, (rows, _) in enumerate(batches)})


def use(case):
    history = case.history
    previews = history == "preview" or (history == "chief_previews" and IS_CHIEF)
    previews &= case.facts.chief_may_read_all or not case.preview_fills_cache
    if previews and case.may_be_previewed:
        next(iter(case.train), None)
    if history == "chief_draws" and IS_CHIEF:
        np.random.rand(), tf.random.uniform(()), tf.data.Dataset.range(3).shuffle(3)
    if history == "chief_evaluates" and IS_CHIEF and case.facts.chief_may_read_all:
        model.evaluate(case.train, verbose=0)
    validated.clear()
    # Workers find the end of an input of unknown length through their steps.
    if history == "custom_loop" and case.train.cardinality() >= 0 and not options.get("elastic"):
        custom_loop(case)
        return
    fit(case)
    if history == "second_fit":
        fit(case)


def share_generators():
    """Undoes what the chief alone has drawn, which must not reach the next case's previews."""
    fit_once = tf.data.Dataset.from_generator(
        lambda: [(np.zeros((8, 6), "float32"), np.zeros(8, "float32"))],
        output_signature=(tf.TensorSpec((None, 6)), tf.TensorSpec((None,))),
    )
    epochs.append({})
    model.fit(fit_once, verbose=0)


warnings.simplefilter("ignore")
if not IS_CHIEF:
    # The default `cycle_length` of `interleave` depends on the number of cores.
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, [cores[-TASK["index"] % len(cores)]])
arguments = task.ARGUMENTS
options = arguments.get("options", {})
strategy = TASK and tf_syncdist.SyncReplicasStrategy(**task.patience(), **options)
with strategy.scope() if strategy else contextlib.nullcontext():
    optimizer = keras.optimizers.SGD(0.0)
    model = keras.Sequential([keras.Input((6,)), Recorder(), keras.layers.Dense(1)])
    model.compile(optimizer, "mse")
folder = Path(f"files-{os.getpid()}")
input_grammar.write_files(folder)

# Tracing triggers many collections, each of which would visit all of TensorFlow's objects.
gc.freeze()
results = {}
for seed in range(arguments["first"], arguments["first"] + arguments["count"]):
    epochs.clear()
    if arguments.get("has_global_seed"):
        tf.random.set_seed(seed)
    case = input_grammar.Case(seed, folder, arguments.get("has_global_seed", False))
    print(seed, case.history, *case.facts.steps, flush=True)
    with contextlib.redirect_stderr(io.StringIO()) as messages:
        try:
            use(case)
            error = ""
        except Exception as raised:
            error = repr(raised)[:300]
    results[seed] = {
        "facts": dataclasses.asdict(case.facts),
        "history": case.history,
        "error": error,
        "epochs": list(epochs),
        "validated": sorted(set(validated)) if case.validation is not None else [],
        "warnings": [line for line in messages.getvalue().splitlines() if " workers 0 and" in line],
    }
    if case.history == "chief_draws":
        share_generators()
task.write(0 if TASK is None else TASK["index"], results)
