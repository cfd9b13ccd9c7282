"""Sets up one worker of each system. Imports are local because the peers are optional."""

from __future__ import annotations

import os
import sys
from typing import Any

from benchmarks.peers.systems import System

# Keras and TensorFlow spend seconds on importing these if they are installed.
_UNUSED_MODULES = ("jax", "matplotlib", "pandas", "scipy", "sklearn", "torch")


def use_checkout(path: str) -> None:
    """Makes this process and the aggregator that it starts import another `tf_syncdist`."""
    sys.path.insert(0, path)
    os.environ["PYTHONPATH"] = path
    # `python -m` searches the working directory first.
    os.chdir(path)


def set_up(system: System, rank: int, coordinator: str) -> tuple[Any, Any]:
    """Joins the job; returns the Keras module and the `tf.distribute` strategy, if any."""
    if system.backend == "tensorflow":
        sys.modules.update(dict.fromkeys(_UNUSED_MODULES))
    if system.base == "mwms":
        import tensorflow as tf
        import tf_keras

        return tf_keras, tf.distribute.MultiWorkerMirroredStrategy()
    if system.base == "jax" and system.workers > 1:
        _connect_jax(system, rank, coordinator)
    import keras

    if system.base == "ours":
        import tf_syncdist

        options = {"backup_workers": system.backup_workers} if system.backup_workers else {}
        return keras, tf_syncdist.SyncReplicasStrategy(print_report=False, **options)
    if system.base in ("baseline", "lockstep"):
        _use_fused_updates()
    elif system.workers > 1:
        if system.base == "torch":
            keras.distribution.initialize(coordinator, system.workers, rank)
        distribution = keras.distribution.DataParallel(auto_shard_dataset=False)
        keras.distribution.set_distribution(distribution)
    return keras, None


def _connect_jax(system: System, rank: int, coordinator: str) -> None:
    import jax

    jax.config.update("jax_cpu_collectives_implementation", "gloo")
    jax.distributed.initialize(
        coordinator_address=coordinator,
        coordinator_bind_address=coordinator,
        num_processes=system.workers,
        process_id=rank,
        # Detection may query a cloud's metadata server.
        cluster_detection_method="deactivate",
    )


def _use_fused_updates() -> None:
    """Gives plain Keras the update kernels of a multi-worker job."""
    import keras
    import tensorflow as tf

    from tf_syncdist.step import fused_updates

    keras_update = keras.optimizers.Optimizer._distributed_tf_update_step

    @tf.autograph.experimental.do_not_convert
    def update(optimizer: Any, strategy: Any, pairs: Any, learning_rate: Any) -> Any:
        # Adam changes every row of an embedding table, so a job also applies dense gradients.
        dense = [(tf.convert_to_tensor(gradient), variable) for gradient, variable in pairs]
        # Only an optimizer with Keras' own methods gets fused updates.
        keras.optimizers.Optimizer._distributed_tf_update_step = keras_update
        remaining = fused_updates.update(strategy, optimizer, dense, learning_rate)
        keras.optimizers.Optimizer._distributed_tf_update_step = update
        if len(remaining) == len(dense):
            raise RuntimeError("The baseline fused no update, so it would be unfairly slow.")
        return keras_update(optimizer, strategy, remaining, learning_rate)

    keras.optimizers.Optimizer._distributed_tf_update_step = update
