"""Trains with a backup after every step, or resumes from some of those backups.

Without "source", each of the "cases" is trained whole. With "source", the directory of such a job,
each case resumes once from each of the "positions", which are pairs of an epoch and a step. With
"signal" or several "signals", workers send themselves SIGTERM; see `Signal`. With "signal_in_save",
the chief signals all workers while it saves its first backup.
"""

import atexit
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
from tf_syncdist.checkpoints.background_writer import BackgroundWriter
from tf_syncdist.checkpoints.checkpoint import Checkpoint

EPOCHS, STEPS, BATCH = 3, 5, 6
ARGUMENTS = task.ARGUMENTS
DIRECTORY = Path(ARGUMENTS["directory"])
random = np.random.default_rng(0)
X = random.normal(size=(STEPS * BATCH, 4)).astype("float32")
Y = X[:, :1] + random.normal(size=(len(X), 1)).astype("float32")

strategy = task.sync_replicas(print_report=False, **ARGUMENTS.get("options", {}))
created = []


class Batches(keras.utils.PyDataset):
    """Reshuffles its examples after each epoch, and may add noise to them."""

    def __init__(self, noise):
        super().__init__()
        self.noise, self.order = noise, np.arange(len(X))

    def __len__(self):
        return STEPS

    def __getitem__(self, index):
        created.append(index)
        rows = self.order[index * BATCH : (index + 1) * BATCH]
        noise = np.random.normal(size=(BATCH, 4)).astype("float32") if self.noise else 0
        return X[rows] + noise, Y[rows]

    def on_epoch_end(self):
        np.random.shuffle(self.order)


class Counter(keras.callbacks.Callback):
    def on_train_begin(self, logs=None):
        self.batches = []

    def on_train_batch_end(self, batch, logs=None):
        self.batches.append(batch)

    def get_backup_state(self):
        return self.batches

    def set_backup_state(self, state):
        self.batches = state


class Signal(keras.callbacks.Callback):
    """Sends SIGTERM in some "workers" before a step of an epoch, or in its "validation"."""

    def __init__(self, epoch, step, workers=None):
        super().__init__()
        self.at = (epoch, step)
        self.is_target = workers is None or strategy.worker_index in workers

    def on_epoch_begin(self, epoch, logs=None):
        self.epoch = epoch

    def on_train_batch_begin(self, batch, logs=None):
        if self.is_target and self.at == (self.epoch, batch):
            self.send()

    def on_test_begin(self, logs=None):
        if self.is_target and self.at == (self.epoch, "validation"):
            self.send()
            time.sleep(100)

    def send(self):
        # A scheduler signals the service, too.
        children = Path(f"/proc/self/task/{os.getpid()}/children").read_text().split()
        for pid in (*map(int, children), os.getpid()):
            os.kill(pid, signal.SIGTERM)
        time.sleep(0.5)


class SignalInSave(keras.callbacks.Callback):
    """Pauses the chief in its first save, until all workers have received SIGTERM."""

    def on_train_begin(self, logs=None):
        (DIRECTORY / f"pid.{strategy.worker_index}").write_text(str(os.getpid()))
        submit = BackgroundWriter.submit

        def signal_and_submit(writer, write):
            BackgroundWriter.submit = submit
            # By then, the others have passed their checks for a signal.
            task.meet(strategy, "saved")
            for file in DIRECTORY.glob("pid.*"):
                os.kill(int(file.read_text()), signal.SIGTERM)
            time.sleep(1)
            # The chief's aggregator then runs long enough for the others to take a step.
            atexit.register(time.sleep, 2)
            submit(writer, write)

        BackgroundWriter.submit = signal_and_submit

    def on_epoch_begin(self, epoch, logs=None):
        if epoch == 1:
            task.meet(strategy, "saved")


def dataset():
    return tf.data.Dataset.from_tensor_slices((X, Y)).shuffle(len(X))


def new_model(optimizer, *layers, **options):
    first, last = (keras.initializers.GlorotUniform(seed) for seed in (1, 2))
    hidden = keras.layers.Dense(5, "tanh", kernel_initializer=first)
    output = keras.layers.Dense(1, kernel_initializer=last)
    model = keras.Sequential([keras.Input((4,)), hidden, *layers, output])
    model.compile(optimizer, "mse", metrics=["mae"], **options)
    return model


def momentum(**options):
    return keras.optimizers.SGD(0.05, momentum=0.9, **options)


def arrays():
    schedule = keras.optimizers.schedules.CosineDecay(0.05, 10)
    optimizer = keras.optimizers.Adam(schedule, gradient_accumulation_steps=2)
    model = new_model(optimizer, keras.layers.Dropout(0.3), keras.layers.BatchNormalization())
    return model, {"x": X, "y": Y, "batch_size": BATCH, "validation_data": (X, Y)}


def accumulation():
    return new_model(momentum(gradient_accumulation_steps=3)), {"x": X, "y": Y, "batch_size": BATCH}


def callbacks():
    stateful = [
        keras.callbacks.LearningRateScheduler(lambda epoch, rate: 0.9 * rate),
        keras.callbacks.ReduceLROnPlateau("loss", factor=0.5, patience=1, min_delta=100.0),
        keras.callbacks.EarlyStopping("loss", patience=9, mode="max", restore_best_weights=True),
    ]
    return new_model(momentum()), {"x": dataset().batch(BATCH), "callbacks": stateful}


def unknown_length():
    data = dataset().filter(lambda x, y: True).batch(BATCH)
    return new_model(momentum()), {"x": data}


def endless():
    data = dataset().repeat().batch(BATCH + 2)
    return new_model(momentum()), {"x": data, "steps_per_epoch": STEPS}


def executions():
    return new_model(momentum(), steps_per_execution=2), {"x": X, "y": Y, "batch_size": BATCH}


def py_dataset(noise=False):
    np.random.seed(5)
    return new_model(momentum()), {"x": Batches(noise)}


def noisy_py_dataset():
    return py_dataset(noise=True)


def fit(case, folder):
    with strategy.scope():
        model, arguments = globals()[case]()
    counter = Counter()
    backup = tf_syncdist.callbacks.BackupAndRestore(folder, **backup_options())
    extra = [Signal(**ARGUMENTS["signal"])] if "signal" in ARGUMENTS else []
    extra += [Signal(**each) for each in ARGUMENTS.get("signals", ())]
    extra += [SignalInSave()] if "signal_in_save" in ARGUMENTS else []
    arguments["callbacks"] = [backup, counter, *arguments.get("callbacks", []), *extra]
    history = model.fit(**arguments, epochs=EPOCHS, verbose=1).history
    return model, model.optimizer, history, counter.batches


def loop(case, folder):
    with strategy.scope():
        model, optimizer = new_model(None, keras.layers.Dropout(0.3)), momentum()
        optimizer.build(model.trainable_variables)
        mean = keras.metrics.Mean()

    @tf.function
    def step(x, y):
        with tf.GradientTape() as tape:
            errors = tf.square(model(x, training=True) - y)
            loss = tf.reduce_sum(errors) / BATCH
        optimizer.apply(tape.gradient(loss, model.trainable_variables))
        mean.update_state(errors)

    losses = Counter()
    losses.batches = []
    tracked = [model, optimizer, mean, losses]
    resumable = tf_syncdist.ResumableLoop(strategy, folder, tracked, **backup_options())
    for _, batches in resumable.epochs(dataset().batch(BATCH), EPOCHS):
        mean.reset_state()
        for batch in batches:
            strategy.run(step, args=batch)
        losses.batches.append(float(mean.result()))
    return model, optimizer, {"loss": losses.batches}, []


def backup_options():
    if "source" in ARGUMENTS or "backup" in ARGUMENTS:
        return ARGUMENTS.get("backup", {})
    return {"save_freq": 1, "keep": 100, "delete_checkpoint": False}


def train(case, folder):
    if "seed" in ARGUMENTS:
        keras.utils.set_random_seed(ARGUMENTS["seed"])
    created.clear()
    model, optimizer, history, batches = (loop if case == "loop" else fit)(case, folder)
    return {
        "sha256": tf_syncdist.variables_sha256(model.weights),
        "weights": np.concatenate([w.ravel() for w in model.get_weights()]).tolist(),
        "iterations": int(optimizer.iterations.numpy()),
        "history": history,
        "batches": batches,
        "created": len(created),
    }


def copy_backup(case, position, folder):
    """Copies the first backup that is at a position or after it."""
    source = Path(ARGUMENTS["source"]) / case
    for file in sorted(source.iterdir()):
        backup = Checkpoint.from_bytes(file.read_bytes())
        if [backup.epoch, backup.step] >= position:
            folder.mkdir()
            shutil.copy(file, folder)
            return


results = {}
for case in ARGUMENTS["cases"]:
    if "source" not in ARGUMENTS:
        results[case] = train(case, Path(ARGUMENTS.get("backups", DIRECTORY)) / case)
        continue
    results[case] = []
    for number, position in enumerate(ARGUMENTS["positions"][case]):
        folder = DIRECTORY / f"{case}-{number}"
        if strategy.is_chief:
            copy_backup(case, position, folder)
        results[case].append(train(case, folder))
task.write(strategy.worker_index, results)
