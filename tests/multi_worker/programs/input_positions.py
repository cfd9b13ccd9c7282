"""Records the examples of each computed step, while training is interrupted or a worker is killed.

With "interrupts", each case is interrupted before those steps and resumed. Otherwise worker 1
dies once in each case, which then continues until that worker has trained for 40 more steps.
"""

import contextlib
import itertools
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

COUNT, BATCH, STEPS = 60, 4, 10
DIRECTORY = Path(task.ARGUMENTS["directory"])
INTERRUPTS = task.ARGUMENTS.get("interrupts")
strategy = task.sync_replicas(
    print_report=False, bucket_bytes=2**20, **task.ARGUMENTS.get("options", {})
)


def records():
    def read(_):
        # Input limits the job, and dividing the pipeline does not change that.
        time.sleep(0 if INTERRUPTS else 0.01)
        return True

    def is_read(number):
        return tf.ensure_shape(tf.numpy_function(read, [number], tf.bool, stateful=False), ())

    return tf.data.Dataset.range(COUNT).filter(is_read).shuffle(8, seed=1)


def example(number):
    return tf.cast(number, tf.float32)[None], 0.0


def generate():
    for first in itertools.count(0, BATCH):
        yield np.arange(first, first + BATCH, dtype="float32")[:, None], np.zeros(BATCH)


class Batches(keras.utils.PyDataset):
    def __len__(self):
        return COUNT // BATCH

    def __getitem__(self, index):
        time.sleep(0 if INTERRUPTS else 0.04)
        return next(itertools.islice(generate(), index, None))


class Shuffled(Batches):
    """Shuffles in place, with a generator from which its batches draw as well."""

    def __init__(self, generator, workers=1):
        super().__init__(workers)
        self.order, self.generator = np.arange(COUNT, dtype="float32"), generator

    def __getitem__(self, index):
        time.sleep(0 if INTERRUPTS else 0.02)
        numbers = self.order[index * BATCH : (index + 1) * BATCH, None]
        # An odd number of normal numbers leaves one cached in NumPy's global generator.
        noise = abs(self.generator.normal()) % 0.5
        return numbers + np.float32(noise), np.zeros(BATCH)

    def on_epoch_end(self):
        self.generator.shuffle(self.order)


def seeded_with_threads():
    np.random.seed(1)
    return Shuffled(np.random, workers=2)


def torch_loader(has_generator=True):
    import torch

    examples = [(np.float32([number]), np.float32(0)) for number in range(COUNT)]
    generator = torch.Generator().manual_seed(1) if has_generator else None
    return torch.utils.data.DataLoader(examples, BATCH, shuffle=True, generator=generator)


def listed_files():
    """A restarted worker finds more files."""
    names = [str(number) for number in range(COUNT + 7 * (DIRECTORY / "killed files").exists())]
    files = tf.data.Dataset.from_tensor_slices(names).shuffle(len(names))
    return files.map(lambda name: example(tf.strings.to_number(name))).batch(BATCH)


def counted_passes():
    """The order depends on a counter, which a restarted worker lacks."""
    passes = itertools.count()

    def numbers():
        yield from np.roll(np.arange(COUNT), next(passes))

    data = tf.data.Dataset.from_generator(numbers, output_signature=tf.TensorSpec((), tf.int64))
    return data.map(example).batch(BATCH)


INPUTS = {
    "threads": seeded_with_threads,
    "own_generator": lambda: Shuffled(np.random.default_rng(1)),
    "short_threads": lambda: Batches(workers=2),
    "short_shuffled": lambda: Shuffled(np.random.default_rng(1)),
    "torch": torch_loader,
    "torch_unseeded": lambda: torch_loader(has_generator=False),
    "files": listed_files,
    "counter": counted_passes,
    "py_dataset": Batches,
    "repeat": lambda: records().repeat().map(example).batch(BATCH),
    "executions": lambda: records().map(example).batch(BATCH).repeat(),
    "errors": lambda: records().repeat().map(example).ignore_errors().batch(BATCH),
    "finite": lambda: records().map(example).batch(BATCH),
    "cached": lambda: records().map(example).cache().shuffle(9, seed=2).batch(BATCH),
    "generator": generate,
}


WITH_STEPS = ("repeat", "executions", "errors", "generator", "short")


class Interruption(Exception):
    pass


class Recorder(keras.Model):
    """Row i of its weight counts the examples of update i."""

    def __init__(self):
        super().__init__()
        self.uses = self.add_weight(shape=(100 if INTERRUPTS else 1500, COUNT), initializer="zeros")

    def call(self, x):
        chosen = tf.one_hot(tf.cast(x[:, 0], "int32") % COUNT, COUNT)
        return tf.reduce_sum(chosen * self.uses[tf.cast(self.optimizer.iterations, "int32")], 1)


class Faults(keras.callbacks.Callback):
    def __init__(self, case, interrupts):
        super().__init__()
        self.killed, self.interrupts = DIRECTORY / f"killed {case}", interrupts
        self.restarted = DIRECTORY / f"restarted {case}"
        self.complete = self.epochs_alone = 0
        if self.killed.exists():
            self.restarted.touch()

    def on_train_batch_begin(self, batch, logs=None):
        step = int(self.model.optimizer.iterations)
        if step in self.interrupts:
            self.interrupts.remove(step)
            raise Interruption
        if not INTERRUPTS and (step, strategy.worker_index) == (34, 1) and not self.killed.exists():
            self.killed.touch()
            os.kill(os.getpid(), signal.SIGKILL)

    def on_epoch_end(self, epoch, logs=None):
        if strategy.worker_index == 0 and self.killed.exists():
            contributed = strategy.report().workers[1].contributed
            self.complete = self.complete or contributed
            is_refused = (DIRECTORY / "refused").exists()
            self.model.stop_training = is_refused or contributed >= self.complete + 4 * STEPS
            # Once the job is some epochs ahead, it saves CPU time until the restart calls `fit`.
            self.epochs_alone += 1
            deadline = time.monotonic() + 120
            while self.epochs_alone == 3 and not self.restarted.exists():
                assert time.monotonic() < deadline, "worker 1 was not restarted"
                time.sleep(0.05)
            # If the job finished before the refused worker's exit, the launcher would stop it.
            while is_refused and "not restarting" not in (DIRECTORY / "job.log").read_text():
                assert time.monotonic() < deadline, "the launcher has not reported the refusal"
                time.sleep(0.05)


def train(case, interrupts=()):
    name, _, limit = case.partition(" ")
    remaining = list(interrupts)
    while True:
        # Only the first resume is in a hurry, so the second has to find the new pass again.
        os.environ["TF_SYNCDIST_SKIP_SECONDS"] = limit if remaining or not interrupts else ""
        with strategy.scope():
            model = Recorder()
            executions = 2 if name == "executions" else 1
            model.compile(
                keras.optimizers.SGD(float(BATCH)), lambda _, y: -y, steps_per_execution=executions
            )
        callbacks = [Faults(case, remaining)]
        if interrupts:
            callbacks.append(tf_syncdist.callbacks.BackupAndRestore(DIRECTORY / case, save_freq=1))
        steps = STEPS if name.startswith(WITH_STEPS) else None
        with contextlib.suppress(Interruption):
            epochs = 6 if INTERRUPTS else 100
            model.fit(
                INPUTS[name](), epochs=epochs, steps_per_epoch=steps, callbacks=callbacks, verbose=0
            )
            uses = model.uses.numpy()[: int(model.optimizer.iterations)].round().astype(int)
            return [np.repeat(np.arange(COUNT), row).tolist() for row in uses]


def of_one_process(case, steps):
    if case.startswith(("threads", "short", "own", "torch", "files", "counter")):
        return None  # Their tests check only that an epoch is a pass.
    data = INPUTS[case.partition(" ")[0]]()
    batches = itertools.chain.from_iterable(itertools.repeat(data))
    return [
        sorted(int(n) % COUNT for n in np.ravel(x)) for x, _ in itertools.islice(batches, steps)
    ]


try:
    trained = {case: train(case, INTERRUPTS or ()) for case in task.ARGUMENTS["cases"]}
except tf_syncdist.errors.ModelMismatchError:
    (DIRECTORY / "refused").touch()
    raise
INTERRUPTS = True
if strategy.worker_index == 0:
    results = {case: [found, of_one_process(case, len(found))] for case, found in trained.items()}
    (DIRECTORY / "batches.json").write_text(json.dumps(results))
