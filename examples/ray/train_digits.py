"""Trains a digit classifier on two workers of Ray Train.

If a worker is lost, Ray restarts all workers, and they resume from the last backup.
"""

import tempfile
from pathlib import Path
from typing import Any

import ray.train
from ray.train.tensorflow import TensorflowTrainer

# Where results and backups go. With several machines, a directory that all of them share.
STORAGE = Path.home() / "ray_results"


def train(config: dict[str, Any]) -> None:
    """Trains on one worker. Ray sets the worker's index in TF_CONFIG."""
    import keras
    import tensorflow as tf
    from sklearn import datasets

    import tf_syncdist

    # Without `insecure`, workers on several machines need certificates.
    strategy = tf_syncdist.SyncReplicasStrategy(insecure=True)
    x, y = datasets.load_digits(return_X_y=True)
    data = tf.data.Dataset.from_tensor_slices((x / 16, y)).shuffle(len(x))

    with strategy.scope():
        hidden = keras.layers.Dense(64, activation="relu")
        model = keras.Sequential([keras.Input((64,)), hidden, keras.layers.Dense(10)])
        loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
        model.compile(optimizer="adam", loss=loss, metrics=["accuracy"])

    # Restarted workers belong to the same Ray run, so they find its backup.
    run = ray.train.get_context().get_experiment_name()
    backup = tf_syncdist.callbacks.BackupAndRestore(
        f"{config['storage']}/{run}/backup", delete_checkpoint=False
    )
    model.fit(data.batch(64, drop_remainder=True), epochs=20, verbose=2, callbacks=[backup])

    # All workers have to report. Worker 0 hands over the model.
    metrics = model.evaluate(x / 16, y, verbose=0, return_dict=True)
    with tempfile.TemporaryDirectory() as directory:
        checkpoint = None
        if strategy.is_chief:
            model.save(f"{directory}/digits.keras")
            checkpoint = ray.train.Checkpoint.from_directory(directory)
        ray.train.report(metrics, checkpoint=checkpoint)


if __name__ == "__main__":
    trainer = TensorflowTrainer(
        train,
        train_loop_config={"storage": str(STORAGE)},
        scaling_config=ray.train.ScalingConfig(num_workers=2),
        run_config=ray.train.RunConfig(
            storage_path=str(STORAGE), failure_config=ray.train.FailureConfig(max_failures=3)
        ),
    )
    result = trainer.fit()
    print(f"accuracy: {result.metrics['accuracy']:.3f}")
    print(f"model: {result.checkpoint.path}/digits.keras")
