"""One worker process of benchmarks.partial: trains a small model whose microbatches sleep."""

from __future__ import annotations

import faulthandler
import json
import pathlib
import time
from collections.abc import Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf
from absl import app, flags

import tf_syncdist

_SCRIPT = flags.DEFINE_string("script", None, "File with all sleeps.", required=True)
_PARTIAL = flags.DEFINE_boolean("partial", False, "Whether microbatches may be left out.")
_WARMUP_ROUNDS = flags.DEFINE_integer("warmup_rounds", 3, "Rounds before the measured ones.")
_GIVE_UP_AT = flags.DEFINE_float(
    "give_up_at", None, "time.time() when the process prints its stacks and exits.", required=True
)
_RESULT_FILE = flags.DEFINE_string("result_file", None, "Where the result goes.", required=True)


def _train() -> dict[str, Any]:
    """Runs all rounds; returns the time and the computed microbatches of the measured ones."""
    script = np.load(_SCRIPT.value, allow_pickle=False)
    rounds, _, microbatches = script.shape
    strategy = tf_syncdist.SyncReplicasStrategy(partial=_PARTIAL.value, print_report=False)
    own = script[:, strategy.worker_index].reshape(-1)
    keras.utils.set_random_seed(1)
    with strategy.scope():
        model = keras.Sequential([keras.Input((16,)), keras.layers.Dense(10)])
        optimizer = keras.optimizers.SGD(0.01, gradient_accumulation_steps=microbatches)
        optimizer.build(model.trainable_variables)
    number = computed = 0

    def sleep(features: np.ndarray) -> np.ndarray:
        nonlocal computed
        computed += 1
        time.sleep(own[number])
        return features

    def step_fn(features: tf.Tensor) -> None:
        # The gradients depend on its output, so that they cannot be computed earlier.
        slept = tf.numpy_function(sleep, [features], features.dtype)
        slept.set_shape(features.shape)
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(tf.square(model(slept, training=True)))
        gradients = tape.gradient(loss, model.trainable_variables)
        optimizer.apply_gradients(zip(gradients, model.trainable_variables, strict=True))

    @tf.function
    def train_step(features: tf.Tensor) -> None:
        strategy.run(step_fn, args=(features,))

    features = tf.ones((32, 16))
    for number in range(rounds * microbatches):
        if number == _WARMUP_ROUNDS.value * microbatches:
            before, start = computed, time.time()
        train_step(features)
    end = time.time()
    return {
        "seconds": end - start,
        "computed": computed - before,
        "report": str(strategy.report()) if strategy.is_chief else "",
    }


def main(argv: Sequence[str]) -> None:
    """Trains and writes the result."""
    if len(argv) > 1:
        raise app.UsageError(f"Expected only flags, received {argv[1:]}; remove them.")
    # The smallest delay keeps a deadline that has passed already from being an invalid one.
    faulthandler.dump_traceback_later(max(0.1, _GIVE_UP_AT.value - time.time()), exit=True)
    pathlib.Path(_RESULT_FILE.value).write_text(json.dumps(_train()))


if __name__ == "__main__":
    app.run(main)
