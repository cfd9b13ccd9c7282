"""Trains on inputs that shuffle and augment with one random generator, while workers are late."""

import random

import keras
import numpy as np
import task
import tensorflow as tf

from tf_syncdist.cutoff import Deadline

BATCH, BATCHES = 6, 48
COUNT = BATCH * BATCHES
# A worker skips batches only if it is more than four steps behind.
LAG = 8
HAS_BACKUP = "backup_workers" in task.ARGUMENTS
strategy = task.sync_replicas(
    print_report=False, **({} if HAS_BACKUP else {"cutoff": Deadline(0.05), "min_workers": 1})
)
WORKER = strategy.worker_index


class Examples(keras.utils.PyDataset):
    """Records the first examples of each of its orders."""

    def __init__(self, generator, hook="end", workers=1):
        super().__init__(workers)
        self.generator, self.hook = generator, hook
        self.order, self.orders = list(range(COUNT)), []

    def __len__(self):
        return BATCHES

    def __getitem__(self, index):
        numbers = np.float32(self.order[index * BATCH : (index + 1) * BATCH])[:, None]
        # Threads would give a batch other noise on each worker, which looks like other data.
        noise = self.generator.random() / 2 * (self.workers == 1)
        return numbers + np.float32(noise), np.zeros(BATCH, "float32")

    def shuffle(self):
        self.generator.shuffle(self.order)
        self.orders.append(self.order[:4])

    def on_epoch_begin(self):
        if self.hook == "begin":
            self.shuffle()

    def on_epoch_end(self):
        if self.hook == "end":
            self.shuffle()

    def one_pass(self):
        self.shuffle()
        yield from (self[index] for index in range(BATCHES))


def generated(examples):
    spec = (tf.TensorSpec((BATCH, 1)), tf.TensorSpec((BATCH,)))
    return tf.data.Dataset.from_generator(examples.one_pass, output_signature=spec)


def mapped(examples):
    def create(index):
        if index == 0:
            examples.shuffle()
        return examples[index]

    def batch(index):
        x, y = tf.numpy_function(create, [index], [tf.float32] * 2)
        return tf.ensure_shape(x, (BATCH, 1)), tf.ensure_shape(y, (BATCH,))

    return tf.data.Dataset.range(BATCHES).filter(lambda index: index >= 0).map(batch)


def loaded(examples):
    import torch

    class Sampler:
        def __len__(self):
            return BATCHES

        def __iter__(self):
            examples.shuffle()
            return iter(range(BATCHES))

    return torch.utils.data.DataLoader(examples, None, sampler=Sampler())


class Recorder(keras.layers.Layer):
    """Passes the numbers of the examples that this worker computes to a function."""

    def __init__(self, record):
        super().__init__()
        self.record = record

    def call(self, x, training=False):
        if not training:
            return x
        with tf.control_dependencies([tf.numpy_function(self.record, [x], tf.bool)]):
            return tf.identity(x)


class Pauses(keras.callbacks.Callback):
    """In the first epoch, lets each worker of `steps` fall behind at its step."""

    def __init__(self, steps):
        super().__init__()
        self.step, self.examples, self.steps = steps.get(WORKER), [], []

    def record(self, x):
        self.examples[-1] += x.ravel().astype(int).tolist()
        return True

    def on_epoch_begin(self, epoch, logs=None):
        self.examples.append([])
        self.first_step = int(self.model.optimizer.iterations)

    def on_train_batch_begin(self, batch, logs=None):
        if (len(self.steps), batch) == (0, self.step):
            task.fall_behind(strategy, LAG)

    def on_epoch_end(self, epoch, logs=None):
        self.steps.append(int(self.model.optimizer.iterations) - self.first_step)


ONE, ALL = {0: 2}, {0: 1, 1: 11, 2: 21}
# The worker is late when the epoch ends.
AT_END = {1: (BATCHES * 2 // 3 if HAS_BACKUP else BATCHES) - LAG}
CASES = {
    "all": {"pauses": ALL},
    "at_end": {"pauses": AT_END},
    "own_generator": {"pauses": ALL, "generator": "own", "hook": "begin"},
    "short_epochs": {"pauses": {0: 1, 1: 11}, "generator": "random", "steps": 20},
    "executions": {"pauses": {0: 2, 1: 12}, "steps": 23, "executions": 2},
    "threads": {"pauses": ALL, "generator": "own", "workers": 2},
    "short_threads": {"pauses": ONE, "workers": 2, "steps": 20},
    "generator": {"pauses": ALL, "wrap": generated},
    "private_generator": {"pauses": ALL, "wrap": generated, "generator": "own"},
    "numpy_function": {"pauses": ALL, "wrap": mapped},
    "torch": {"pauses": ALL, "wrap": loaded},
}


def train(pauses, generator="numpy", wrap=None, steps=None, executions=1, **options):
    callback = Pauses(pauses)
    with strategy.scope():
        layers = [keras.Input((1,)), Recorder(callback.record), keras.layers.Dense(1)]
        model = keras.Sequential(layers)
        model.compile("sgd", "mae", steps_per_execution=executions)
    keras.utils.set_random_seed(1)
    generators = {"numpy": np.random, "random": random, "own": np.random.default_rng(1)}
    examples = Examples(generators[generator], **options)
    data = wrap(examples) if wrap else examples
    epochs = 4 if steps else 2
    model.fit(data, epochs=epochs, steps_per_epoch=steps, callbacks=[callback], verbose=0)
    return {"orders": examples.orders, "steps": callback.steps, "examples": callback.examples}


task.write(WORKER, {name: train(**CASES[name]) for name in task.ARGUMENTS["cases"]})
