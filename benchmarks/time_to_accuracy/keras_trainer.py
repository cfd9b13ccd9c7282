"""Trains a Keras model with one of tf_syncdist's strategies."""

from __future__ import annotations

import json
import os
from typing import Any

import keras
import numpy as np
import tensorflow as tf

import tf_syncdist
from benchmarks.time_to_accuracy import keras_models, worker
from benchmarks.time_to_accuracy.tasks import Examples
from tf_syncdist import (
    AsyncStrategy,
    ElasticAveragingStrategy,
    GossipStrategy,
    ModelAveragingStrategy,
    SyncReplicasStrategy,
)
from tf_syncdist.propagation import PriorityPropagation


def _strategy(work: worker.Assignment) -> Any:
    # Only the job's own hosts can reach the addresses.
    common: dict[str, Any] = {"insecure": True, "print_report": False}
    match work.system.name:
        case "compute" | "one_worker":
            return tf.distribute.get_strategy()
        case "dense" | "full_sync":
            return SyncReplicasStrategy(**common)
        case "bfloat16":
            return SyncReplicasStrategy(compression="bfloat16", **common)
        case "priority":
            return SyncReplicasStrategy(propagation=PriorityPropagation(), **common)
        case "low_rank":
            low_rank = tf_syncdist.LowRankCompression(rank=work.task.rank)
            return SyncReplicasStrategy(compression=low_rank, **common)
        case "local_sgd":
            # Plain averaging. In jobs this short, the default outer momentum learns more slowly.
            return ModelAveragingStrategy(
                period=worker.SNAPSHOT_STEPS, outer_optimizer=keras.optimizers.SGD(1.0), **common
            )
        case "async":
            return AsyncStrategy(**common)
        case "gossip":
            return GossipStrategy(mode="push", print_report=False)
        case "elastic_averaging":
            return ElasticAveragingStrategy(**common)
        case "model_averaging":
            return ModelAveragingStrategy(**common)
        case "no_momentum":
            return ModelAveragingStrategy(central_momentum=0, **common)
        case "period_5":
            return ModelAveragingStrategy(central_momentum=0, period=5, **common)
    raise ValueError(f"Unknown system: {work.system.name}.")


class _Schedule(keras.optimizers.schedules.LearningRateSchedule):
    """Looks up the learning rate in a table."""

    def __init__(self, rates: np.ndarray) -> None:
        self._rates = rates

    def __call__(self, step: Any) -> tf.Tensor:
        return tf.gather(self._rates, tf.minimum(tf.cast(step, tf.int32), len(self._rates) - 1))


class KerasTrainer:
    """Implements `worker.Trainer` with a custom training loop."""

    def __init__(
        self, work: worker.Assignment, index: int, addresses: list[str], pacer: worker.Pacer
    ) -> None:
        config = {"cluster": {"worker": addresses}, "task": {"type": "worker", "index": index}}
        os.environ["TF_CONFIG"] = json.dumps(config)
        tf.config.threading.set_intra_op_parallelism_threads(1)
        self._work, self._pacer = work, pacer
        self._strategy = _strategy(work)
        with self._strategy.scope():
            self._model = keras_models.build(work.task)
            self._model.set_weights(work.weights)
            self._optimizer = keras.optimizers.Adam(_Schedule(work.learning_rates), epsilon=1e-8)
            self._optimizer.build(self._model.trainable_variables)
        self._step = tf.function(
            lambda x, y: self._strategy.run(self._replica_step, (x, y)), autograph=False
        )

    @tf.autograph.experimental.do_not_convert
    def _replica_step(self, x: tf.Tensor, y: tf.Tensor) -> list[tf.Tensor] | None:
        variables = self._model.trainable_variables
        with tf.GradientTape() as tape:
            loss = keras_models.loss(y, self._model(x)) / self._strategy.num_replicas_in_sync
        gradients = tape.gradient(loss, variables)
        if self._work.system.name == "compute":
            return gradients
        if self._work.pace is not None:
            # Inside the step, so that a late worker does not sleep in the steps that it replays.
            delayed = tf.numpy_function(self._delay, gradients, [g.dtype for g in gradients])
            gradients = [tf.reshape(g, v.shape) for g, v in zip(delayed, variables, strict=True)]
        self._optimizer.apply_gradients(zip(gradients, variables, strict=True))
        return None

    def _delay(self, *gradients: np.ndarray) -> list[np.ndarray]:
        self._pacer.wait()
        return list(gradients)

    def step(self, batch: Examples) -> None:
        """Trains on one batch."""
        self._step(tf.constant(batch.x), tf.constant(batch.y))

    def weights(self) -> list[np.ndarray]:
        """Returns a copy of the job's model."""
        return self._model.get_weights()

    def close(self) -> None:
        """Leaves the job."""
        if hasattr(self._strategy, "close"):
            self._strategy.close()
