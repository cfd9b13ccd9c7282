"""A process that trains a Keras model for one turn whenever it reads a line."""

import faulthandler
import json
import os
import sys
import time

import keras
import tensorflow as tf
from absl import app, flags

import tf_syncdist
from benchmarks.gpu import models, settings, two_hosts

_MODEL = flags.DEFINE_string("model", None, "See `settings.py`.", required=True)
_SYSTEM = flags.DEFINE_enum("system", "plain", ["plain", "host", "tls", "learners"], "Strategy.")
_LEARNERS = flags.DEFINE_integer("learners", 1, "For the system `learners`.")
_GIVE_UP_AT = flags.DEFINE_float("give_up_at", None, "time.time() of its deadline.", required=True)

_MAX_TURNS = 1000


def _strategy() -> tf.distribute.Strategy:
    if _SYSTEM.value == "plain":
        return tf.distribute.get_strategy()
    if _SYSTEM.value == "learners":
        return tf_syncdist.ModelAveragingStrategy(learners_per_device=_LEARNERS.value)
    if _SYSTEM.value == "tls":
        two_hosts.emulate()
    return tf_syncdist.SyncReplicasStrategy(detection_seconds=60)


def _await_turn(*_: object) -> None:
    if not sys.stdin.readline():
        os._exit(0)


def main(argv: list[str]) -> None:
    faulthandler.dump_traceback_later(max(0.1, _GIVE_UP_AT.value - time.time()), exit=True)
    strategy, case = _strategy(), settings.case_of(_MODEL.value)
    model, timer = models.build(_MODEL.value, strategy), models.StepTimer(case.steps)
    parts = int(strategy.num_replicas_in_sync) if _SYSTEM.value in ("host", "tls") else 1
    turns = keras.callbacks.LambdaCallback(
        on_epoch_begin=_await_turn,
        on_epoch_end=lambda *_: print(json.dumps({"seconds": timer.seconds}), flush=True),
    )
    model.fit(
        models.batches(model, case.batch_size * parts),
        epochs=_MAX_TURNS,
        steps_per_epoch=timer.steps_per_epoch,
        shuffle=False,
        verbose=0,
        callbacks=[timer, turns],
    )


if __name__ == "__main__":
    app.run(main)
