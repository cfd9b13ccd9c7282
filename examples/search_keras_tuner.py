"""Searches hyperparameters with KerasTuner; all workers train each trial. See docs/search.md."""

import keras
import keras_tuner
import numpy as np

import tf_syncdist

strategy = tf_syncdist.SyncReplicasStrategy()
x = np.random.default_rng(0).normal(size=(2048, 8)).astype("float32")
y = x[:, :4].sum(axis=1) > 0


def build(hp):
    model = keras.Sequential(
        [
            keras.layers.Dense(hp.Int("units", 4, 32), hp.Choice("activation", ["relu", "tanh"])),
            keras.layers.Dense(1, "sigmoid"),
        ]
    )
    learning_rate = hp.Float("learning_rate", 1e-4, 1e-1, sampling="log")
    model.compile(keras.optimizers.Adam(learning_rate), "binary_crossentropy")
    return model


tuner = keras_tuner.RandomSearch(
    build,
    objective="val_loss",
    max_trials=4,
    seed=7,
    directory=f"search-{strategy.worker_index}",
    distribution_strategy=strategy,
)
tuner.search(x, y, batch_size=128, epochs=3, validation_split=0.25)
if strategy.is_chief:
    print(tuner.get_best_hyperparameters()[0].values)
