"""One worker of benchmarks.papers: trains a small network on random data for some steps."""

from __future__ import annotations

import contextlib

import keras
import numpy as np
from absl import flags

import tf_syncdist
from benchmarks.common import worker
from tf_syncdist.propagation import PriorityPropagation

STRATEGIES = {
    "none": None,
    "sync": tf_syncdist.SyncReplicasStrategy,
    "priority": lambda: tf_syncdist.SyncReplicasStrategy(propagation=PriorityPropagation()),
    "async": tf_syncdist.AsyncStrategy,
    "elastic": tf_syncdist.ElasticAveragingStrategy,
    "gossip": tf_syncdist.GossipStrategy,
}

_STRATEGIES = flags.DEFINE_list("strategies", ["sync"], "With which to train, one after the other.")


def _weights(strategy: str) -> list[list]:
    """Returns the weights after a training."""
    make = STRATEGIES[strategy]
    scope = contextlib.nullcontext() if make is None else make().scope()
    keras.utils.set_random_seed(1)
    with scope:
        layers = [keras.layers.Dense(16, activation="relu"), keras.layers.Dense(1)]
        model = keras.Sequential([keras.Input((8,)), *layers])
        model.compile(keras.optimizers.SGD(0.05, momentum=0.9), "mse")
    x = np.random.default_rng(0).standard_normal((320, 8)).astype(np.float32)
    model.fit(x, x[:, :1] * x[:, 1:2], batch_size=32, shuffle=False, verbose=0)
    return [w.tolist() for w in model.get_weights()]


if __name__ == "__main__":
    worker.run(lambda: {name: _weights(name) for name in _STRATEGIES.value})
