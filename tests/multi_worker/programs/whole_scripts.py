"""Scripts with several `fit` calls. The `victims` are killed once in each of the given `phases`."""

import json
import os
import signal
import time
from pathlib import Path

import keras
import numpy as np
import task
import tensorflow as tf

import tf_syncdist

VICTIMS, PHASES = task.ARGUMENTS.get("victims", []), task.ARGUMENTS.get("phases", [])
SKIPS = task.ARGUMENTS.get("skips_finished")
X = np.random.default_rng(0).normal(size=(48, 4)).astype("float32")
Y = X[:, :2].sum(axis=1, keepdims=True)
strategy = task.sync_replicas(**task.ARGUMENTS["options"])
keras.utils.set_random_seed(0)


def reach(phase):
    marker = Path(f"killed in {phase}.{strategy.worker_index}")
    if phase not in PHASES or strategy.worker_index not in VICTIMS or marker.exists():
        return
    marker.touch()
    deadline = time.monotonic() + 100
    while len(list(Path().glob(f"killed in {phase}.*"))) < len(VICTIMS):
        assert time.monotonic() < deadline
        time.sleep(0.01)
    os.kill(os.getpid(), signal.SIGKILL)


class Phases(keras.callbacks.Callback):
    def __init__(self, name):
        super().__init__()
        self.name = name

    def on_train_begin(self, logs=None):
        reach(f"{self.name} begin")

    def on_train_batch_end(self, batch, logs=None):
        if int(self.model.optimizer.iterations) >= 3:
            reach(f"{self.name} step")

    def on_train_end(self, logs=None):
        reach(f"{self.name} end")

    def on_test_end(self, logs=None):
        reach(f"{self.name} test")

    def on_predict_begin(self, logs=None):
        reach(f"{self.name} predict")


def new_model():
    with strategy.scope():
        dropout = keras.layers.Dropout(task.ARGUMENTS.get("dropout", 0.0))
        model = keras.Sequential([keras.Input((4,)), dropout, keras.layers.Dense(1)])
        model.compile(keras.optimizers.SGD(0.2, momentum=0.8), "mse")
    return model


def fit(name, model, *data, callbacks=(), **options):
    callbacks = [tf_syncdist.callbacks.BackupAndRestore("backups"), *callbacks, Phases(name)]
    return model.fit(*data, epochs=3, verbose=0, callbacks=callbacks, **options).history


def save(name, model, **values):
    is_chief = strategy.is_chief
    if task.ARGUMENTS.get("meets_before_save"):
        strategy.barrier()
    if is_chief:
        reach(f"{name} save")
        values["weights"] = np.concatenate([w.ravel() for w in model.get_weights()]).tolist()
        Path(f"{name}.result").write_text(json.dumps(values))


def folds():
    for fold in range(3):
        name, held = f"fold {fold}", np.arange(len(X)) % 3 == fold
        if SKIPS and Path(f"{name}.result").exists():
            continue
        reach(f"{name} broadcast")
        keras.backend.clear_session(free_memory=False)
        seed = fold if SKIPS else strategy.broadcast(fold if strategy.is_chief else None)
        keras.utils.set_random_seed(seed)
        model, test = new_model(), (X[held], Y[held])
        # The highest loss is in an early epoch, so the file differs from the final weights.
        best = keras.callbacks.ModelCheckpoint(
            "best.weights.h5", mode="max", save_best_only=True, save_weights_only=True
        )
        options = {"batch_size": 16, "validation_data": test, "callbacks": [best]}
        history = fit(name, model, X[~held], Y[~held], **options)
        model.load_weights("best.weights.h5")
        score = strategy.evaluate(model, *test, 8, verbose=0, callbacks=[Phases(f"{name} score")])
        save(name, model, score=score, history=history["val_loss"])


def distillation():
    data = tf.data.Dataset.from_tensor_slices((X, Y)).shuffle(48).batch(16)
    teacher = new_model()
    fit("teacher", teacher, data)
    save("teacher", teacher)
    targets = strategy.predict(teacher, X, 8, verbose=0, callbacks=[Phases("teacher")])
    student = new_model()
    fit("student", student, X, targets, batch_size=16)
    save("student", student)
    # This call changes a model, and continues a shuffle, that the first call has used.
    fit("tuned", teacher, data)
    save("tuned", teacher)


globals()[task.ARGUMENTS["script"]]()
