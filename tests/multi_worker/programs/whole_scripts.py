"""Scripts with several `fit` calls. The `victims` are killed once in each of the given `phases`."""

import contextlib
import json
import os
import shutil
import signal
import time
from pathlib import Path

import keras
import numpy as np
import task
import tensorflow as tf

import tf_syncdist

FAULTS = json.loads(os.environ["FAULTS"])
VICTIMS, PHASES = FAULTS.get("victims", []), FAULTS.get("phases", [])
SKIPS = task.ARGUMENTS.get("skips_finished")
X = np.random.default_rng(0).normal(size=(48, 4)).astype("float32")
Y = X[:, :2].sum(axis=1, keepdims=True)
if "strategy" in task.ARGUMENTS:
    patience = {
        name: task.PATIENCE[name] for name in ("connect_timeout_seconds", "timeout_seconds")
    }
    strategy = getattr(tf_syncdist, task.ARGUMENTS["strategy"])(
        **task.ARGUMENTS["options"], **patience
    )
else:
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


def fit(name, model, *data, epochs=3, callbacks=(), **options):
    callbacks = [tf_syncdist.callbacks.BackupAndRestore("backups"), *callbacks, Phases(name)]
    return model.fit(*data, epochs=epochs, verbose=0, callbacks=callbacks, **options).history


def save(name, model, **values):
    is_chief = strategy.is_chief
    if FAULTS.get("meets_before_save"):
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
        if strategy.is_chief:
            keep = os.rename if task.ARGUMENTS.get("renames") else shutil.copy
            keep("best.weights.h5", f"{name}.weights.h5")
            model.load_weights(f"{name}.weights.h5")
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


def search():
    def prune(epoch, logs):
        raise LookupError("pruned")

    for trial in range(3):
        name, model = f"trial {trial}", new_model()
        pruners = [keras.callbacks.LambdaCallback(on_epoch_end=prune)] if trial == 2 else []
        with contextlib.suppress(LookupError):
            fit(name, model, X, Y, batch_size=16, callbacks=pruners)
        save(name, model)


def fine_tuning():
    with strategy.scope():
        base = keras.layers.Dense(4, trainable=False)
        model = keras.Sequential([keras.Input((4,)), base, keras.layers.Dense(4)])
    for name in ("head", "all"):
        with strategy.scope():
            model.compile(keras.optimizers.SGD(0.05, momentum=0.5), "mse")
        save(name, model, loss=fit(name, model, X, X, batch_size=8)["loss"])
        base.trainable = True
    print("final weights:", tf_syncdist.variables_sha256(model.weights))


def fit_then_loop():
    teacher = new_model()
    fit("teacher", teacher, X, Y, batch_size=16)
    # The variables of both models have the same names.
    keras.backend.clear_session(free_memory=False)
    student = new_model()
    for step in range(30):
        reach(f"loop {step}")
        student.train_on_batch(X[:8], -Y[:8])
    print("final weights:", tf_syncdist.variables_sha256(student.weights + teacher.weights))
    # A custom loop has no result, so a restarted worker needs these.
    return teacher, student


class Augmented(keras.utils.PyDataset):
    num_batches = 3

    def __init__(self):
        super().__init__()
        self.order = np.arange(len(X))

    def __getitem__(self, index):
        rows = self.order[index::3]
        return X[rows] + np.random.normal(0, 0.1, (16, 4)).astype("float32"), Y[rows]

    def on_epoch_end(self):
        np.random.shuffle(self.order)


def stages():
    model, data = new_model(), Augmented()
    for stage in range(3):

        def begin_epoch(epoch, logs):
            reach(f"epoch {epoch}")

        callbacks = [keras.callbacks.LambdaCallback(on_epoch_begin=begin_epoch)]
        first, end = [(0, 1), (1, 6), (6, 7)][stage]
        fit(f"stage {stage}", model, data, initial_epoch=first, epochs=end, callbacks=callbacks)
        save(f"stage {stage}", model, drawn=np.random.rand())


def suspended_chief():
    """Worker 0 is stopped from the first fold until worker 1 has saved in the second one."""

    def begin_epoch(epoch, logs):
        if (strategy.worker_index, fold, epoch) == (0, 0, 1):
            os.kill(os.getpid(), signal.SIGSTOP)
        if (strategy.worker_index, fold, epoch) == (1, 1, 2):
            os.kill(chief, signal.SIGCONT)

    chief = strategy.broadcast(os.getpid())
    for fold in range(2):
        name, model = f"fold {fold}", new_model()
        callbacks = [
            keras.callbacks.ModelCheckpoint(
                "best.weights.h5", save_best_only=True, save_weights_only=True
            ),
            keras.callbacks.CSVLogger(f"{name}.csv", append=True),
            keras.callbacks.LambdaCallback(on_epoch_begin=begin_epoch),
        ]
        data = (X, Y + 5 * fold)
        history = fit(name, model, *data, validation_data=data, callbacks=callbacks)
        model.load_weights("best.weights.h5")
        loss = np.mean((model(X) - data[1]) ** 2)
        np.testing.assert_allclose(loss, min(history["val_loss"]), rtol=1e-3)


def two_models():
    """Worker 1 stays in the second `fit` until the launcher ends it."""

    def wait_for(name):
        deadline = time.monotonic() + 200
        while not Path(name).exists():
            assert time.monotonic() < deadline
            time.sleep(0.05)

    def after_batch(batch, logs):
        Path(f"second.{strategy.worker_index}").touch()
        wait_for("wrong.keras" if strategy.worker_index else "second.1")
        reach("second")

    def meet(batch, logs):
        Path(f"first.{strategy.worker_index}").touch()
        wait_for(f"first.{1 - strategy.worker_index}")

    for units, hook in ((1, meet), (task.ARGUMENTS["units"], after_batch)):
        with strategy.scope():
            model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(units)])
            model.compile("sgd", "mse")
        callbacks = [keras.callbacks.LambdaCallback(on_train_batch_end=hook)]
        model.fit(X, Y, batch_size=8, verbose=0, callbacks=callbacks)
        if strategy.worker_index == 0:
            is_restarted = Path("second.0").exists()
            model.save("wrong.keras" if is_restarted else "first.keras")


models = globals()[task.ARGUMENTS["script"]]()
