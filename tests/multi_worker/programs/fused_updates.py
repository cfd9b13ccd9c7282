"""Trains with fused updates on two devices of one process, and in plain Keras."""

from typing import Any

import keras
import numpy as np
import tensorflow as tf

import tf_syncdist
from tf_syncdist.step.step_tracing import StepTracer


def trained(make: Any, strategy: Any, **options: Any) -> list[np.ndarray]:
    """Trains a model, and returns its weights and the optimizer's state."""
    x = np.random.default_rng(0).normal(size=(64, 128)).astype("f4")
    with strategy.scope():
        keras.utils.set_random_seed(1)
        model = keras.Sequential([keras.Input((128,)), *map(keras.layers.Dense, (128, 1))])
        model.compile(make(0.001, **options), "mse", jit_compile=False)
    model.fit(x, x[:, 0], batch_size=8, shuffle=False, verbose=0)
    state = [v.numpy() for v in model.optimizer.variables if v.dtype == "float32"]
    return [*model.get_weights(), *state]


def main() -> None:
    import task  # It reads the command line, and the tests import this module too.

    (cpu,) = tf.config.list_physical_devices("CPU")
    tf.config.set_logical_device_configuration(cpu, [tf.config.LogicalDeviceConfiguration()] * 2)
    StepTracer.all_reduces_gradients = True
    strategies = tf_syncdist.SyncReplicasStrategy(), tf.distribute.get_strategy()
    results = {"replicas": strategies[0].num_replicas_in_sync}
    for make in (keras.optimizers.Adam, keras.optimizers.RMSprop, keras.optimizers.Adagrad):
        states = [trained(make, strategy) for strategy in strategies]
        results[make.__name__] = [np.concatenate(state, axis=None).tolist() for state in states]
    task.write(0, results)


if __name__ == "__main__":
    main()
