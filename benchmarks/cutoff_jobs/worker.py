"""One worker process of benchmarks.cutoff_jobs.

It trains a small model in a custom loop. How long the step of each round sleeps is drawn from
regime_switching, alike on all workers, each of which takes the times of its own index.
"""

from __future__ import annotations

import json
import os
import time
from typing import Any

from absl import flags

import tf_syncdist
from benchmarks.common import sleeping, worker
from benchmarks.cutoff_jobs import script as cutoff_script
from tf_syncdist.simulation import console

_CUTOFF = flags.DEFINE_string("cutoff", "full", "Name of the cutoff policy.")
_STEP_SECONDS = flags.DEFINE_float("step_seconds", 0.1, "Sleep of a step of a normal worker.")
_FACTOR = flags.DEFINE_float("factor", 2.5, "How much longer a slow worker sleeps.")
_WARMUP_ROUNDS = flags.DEFINE_integer("warmup_rounds", 20, "Rounds before the measured ones.")
_ROUNDS = flags.DEFINE_integer("rounds", 200, "Measured rounds.")
_SEED = flags.DEFINE_integer("seed", 0, "Seed of the delays.")


def _train() -> dict[str, Any]:
    """Runs all rounds and returns the times and counts of the measured ones."""
    task = json.loads(os.environ["TF_CONFIG"])
    index, num_workers = task["task"]["index"], len(task["cluster"]["worker"])
    rounds = _WARMUP_ROUNDS.value + _ROUNDS.value
    script = cutoff_script.seconds(
        rounds, num_workers, _STEP_SECONDS.value, _FACTOR.value, _SEED.value
    )
    strategy = tf_syncdist.SyncReplicasStrategy(cutoff=console.cutoff(_CUTOFF.value, num_workers))
    number = 0
    _, train_step = sleeping.training(strategy, index, lambda: time.sleep(script[number, index]))
    for number in range(rounds):
        if number == _WARMUP_ROUNDS.value:
            before, start = sleeping.counts(strategy), time.time()
        train_step()
    end, after = time.time(), sleeping.counts(strategy)
    report = strategy.report().cutoff if index == 0 else None
    return {
        "seconds": end - start,
        "counts": {name: after[name] - before[name] for name in before},
        "report": report and report._asdict(),
    }


if __name__ == "__main__":
    worker.run(_train)
