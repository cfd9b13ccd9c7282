"""One worker process of the straggler benchmark, started by benchmarks.stragglers.

It trains a small model in a custom loop whose step sleeps for a fixed time, so that the step
time does not depend on how many cores the workers share.
"""

from __future__ import annotations

import json
import os
import random
import time
from typing import Any

import numpy as np
import tensorflow as tf
from absl import flags

from benchmarks.common import sleeping, worker

_SYSTEM = flags.DEFINE_enum("system", "ours", ["ours", "mwms"], "Strategy under test.")
_BACKUP_WORKERS = flags.DEFINE_integer("backup_workers", 0, "Backup workers, for ours.")
_STEP_SECONDS = flags.DEFINE_float("step_seconds", 0.05, "Sleep of a step.")
_SLOW_FACTOR = flags.DEFINE_float("slow_factor", 10.0, "How much longer a slow step sleeps.")
_SLOW_PROBABILITY = flags.DEFINE_float(
    "slow_probability", 0.0, "Probability that a step is slow: 0 for a fast worker, 1 for a slow."
)
_WARMUP_ROUNDS = flags.DEFINE_integer("warmup_rounds", 10, "Rounds before the measured ones.")
_ROUNDS = flags.DEFINE_integer("rounds", 60, "Measured rounds.")
_SEED = flags.DEFINE_integer("seed", 0, "Seed of the random delays.")


def _make_strategy() -> tf.distribute.Strategy:
    """Returns the strategy under test, with its place in the cluster taken from TF_CONFIG."""
    if _SYSTEM.value == "mwms":
        return tf.distribute.MultiWorkerMirroredStrategy(
            communication_options=tf.distribute.experimental.CommunicationOptions(
                implementation=tf.distribute.experimental.CommunicationImplementation.RING
            )
        )
    # Not at the top: the peer has to run where tf_syncdist cannot be imported.
    import tf_syncdist

    return tf_syncdist.SyncReplicasStrategy(backup_workers=_BACKUP_WORKERS.value)


def _counts(strategy: tf.distribute.Strategy) -> dict[str, int]:
    """Returns what has become of the rounds of this worker so far; the peer does not count."""
    return {} if _SYSTEM.value == "mwms" else sleeping.counts(strategy)


def _train() -> dict[str, Any]:
    """Runs all rounds and returns the times and counts of the measured ones."""
    worker_index = int(json.loads(os.environ["TF_CONFIG"])["task"]["index"])
    strategy = _make_strategy()
    choices = random.Random(_SEED.value * 1000 + worker_index)

    def sleep() -> None:
        slow = choices.random() < _SLOW_PROBABILITY.value
        time.sleep(_STEP_SECONDS.value * (_SLOW_FACTOR.value if slow else 1.0))

    model, train_step = sleeping.training(strategy, worker_index, sleep)
    for _ in range(_WARMUP_ROUNDS.value):
        train_step()
    before, start = _counts(strategy), time.time()
    for _ in range(_ROUNDS.value):
        train_step()
    end, after = time.time(), _counts(strategy)
    return {
        "seconds": end - start,
        "ended_at": end,
        "counts": {name: after[name] - before[name] for name in before},
        "weight_sum": float(sum(np.sum(np.abs(weight)) for weight in model.get_weights())),
    }


if __name__ == "__main__":
    worker.run(_train)
