"""One worker process of benchmarks.partial: trains a small model whose microbatches sleep."""

from __future__ import annotations

import time
from typing import Any

import numpy as np
from absl import flags

import tf_syncdist
from benchmarks.common import sleeping, worker

_SCRIPT = flags.DEFINE_string("script", None, "File with all sleeps.", required=True)
_PARTIAL = flags.DEFINE_boolean("partial", False, "Whether microbatches may be left out.")
_WARMUP_ROUNDS = flags.DEFINE_integer("warmup_rounds", 3, "Rounds before the measured ones.")


def _train() -> dict[str, Any]:
    """Runs all rounds; returns the time and the computed microbatches of the measured ones."""
    script = np.load(_SCRIPT.value, allow_pickle=False)
    rounds, _, microbatches = script.shape
    strategy = tf_syncdist.SyncReplicasStrategy(partial=_PARTIAL.value, print_report=False)
    own = script[:, strategy.worker_index].reshape(-1)
    number = computed = 0

    def sleep() -> None:
        nonlocal computed
        computed += 1
        time.sleep(own[number])

    _, train_step = sleeping.training(strategy, strategy.worker_index, sleep, microbatches)
    for number in range(rounds * microbatches):
        if number == _WARMUP_ROUNDS.value * microbatches:
            before, start = computed, time.time()
        train_step()
    end = time.time()
    return {
        "seconds": end - start,
        "computed": computed - before,
        "report": str(strategy.report()) if strategy.is_chief else "",
    }


if __name__ == "__main__":
    worker.run(_train)
