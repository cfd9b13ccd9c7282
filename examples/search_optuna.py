"""Searches hyperparameters with Optuna; all workers train each trial. See docs/search.md."""

import keras
import numpy as np
import optuna

import tf_syncdist

strategy = tf_syncdist.SyncReplicasStrategy()
x = np.random.default_rng(0).normal(size=(2048, 8)).astype("float32")
y = x[:, :4].sum(axis=1) > 0


class Pruning(keras.callbacks.Callback):
    def __init__(self, trial):
        super().__init__()
        self.trial = trial

    def on_epoch_end(self, epoch, logs=None):
        self.trial.report(logs["val_loss"], epoch)
        if self.trial.should_prune():
            self.model.stop_training = True


def objective(trial):
    units = trial.suggest_int("units", 4, 32)
    activation = trial.suggest_categorical("activation", ["relu", "tanh"])
    learning_rate = trial.suggest_float("learning_rate", 1e-4, 1e-1, log=True)
    with strategy.scope():
        model = keras.Sequential(
            [keras.layers.Dense(units, activation), keras.layers.Dense(1, "sigmoid")]
        )
        model.compile(keras.optimizers.Adam(learning_rate), "binary_crossentropy")
    found = model.fit(
        x, y, batch_size=128, epochs=5, validation_split=0.25, callbacks=[Pruning(trial)]
    )
    if model.stop_training:
        raise optuna.TrialPruned()
    return found.history["val_loss"][-1]


sampler = optuna.samplers.TPESampler(seed=7)
pruner = optuna.pruners.MedianPruner(n_startup_trials=3, n_warmup_steps=1)
study = optuna.create_study(sampler=sampler, pruner=pruner)
study.optimize(objective, n_trials=10)
if strategy.is_chief:
    print(study.best_params)
