"""Trains models one after the other, deletes each, and reports what is still alive."""

import gc
import time
import weakref
from pathlib import Path

import keras
import numpy as np
import task

import tf_syncdist

DIRECTORY = Path(task.ARGUMENTS["directory"])
X = np.ones((16, 4), "float32")
MAX_PASSES, METRIC_VARIABLES = 50, 2
name = task.ARGUMENTS["strategy"]
strategy = task.sync_replicas() if name == "SyncReplicasStrategy" else getattr(tf_syncdist, name)()


def callbacks(case):
    if case == "plain":
        return []
    return [
        tf_syncdist.callbacks.BackupAndRestore(DIRECTORY / "backups"),
        keras.callbacks.EarlyStopping(patience=5, restore_best_weights=True),
        keras.callbacks.ModelCheckpoint(DIRECTORY / "best.keras", save_best_only=True),
    ]


def alive(references):
    """Returns what the collector does not free. Other threads may hold a reference briefly."""
    for _ in range(MAX_PASSES):
        gc.collect()
        names = [name for name, reference in references.items() if reference() is not None]
        if len(names) <= METRIC_VARIABLES:
            break
        time.sleep(0.1)
    return names


results = {}
for case in task.ARGUMENTS["cases"]:
    with strategy.scope():
        layers = [keras.layers.Dense(3), keras.layers.BatchNormalization(), keras.layers.Dense(4)]
        model = keras.Sequential([keras.Input((4,)), *layers, keras.layers.Dropout(0.1)])
        model.compile("adam", "mse", metrics=["mae"])
    model.fit(X, X, 8, epochs=2, validation_data=(X, X), callbacks=callbacks(case), verbose=0)
    model.predict(X, verbose=0)
    references = {"model": weakref.ref(model), "optimizer": weakref.ref(model.optimizer)}
    references |= {
        variable.path: weakref.ref(variable.value)
        for variable in (*model.variables, *model.optimizer.variables, *model.metrics_variables)
    }
    del model, layers
    results[case] = alive(references)
task.write(strategy.worker_index, results)
