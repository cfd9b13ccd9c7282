"""Trains with `whole_batches=True`, and records the weight of each example in each update."""

import itertools
import sys
import time

import keras
import numpy as np
import task
import tensorflow as tf

COUNT, BATCH, EPOCHS = 100, 8, 2
BATCHES = -(-COUNT // BATCH)
strategy = task.sync_replicas(bucket_bytes=2**20, **task.ARGUMENTS["options"])
loaded = []


def load(number):
    loaded.extend(np.ravel(number).tolist())
    return np.float32(number)[..., None], np.float32(number)


def example(number):
    x, y = tf.numpy_function(load, [number], [tf.float32] * 2)
    return tf.reshape(x, [1]), tf.reshape(y, [])


def examples():
    return tf.data.Dataset.range(COUNT).shuffle(COUNT).map(example)


class Batches(keras.utils.PyDataset):
    def __init__(self, seconds=0.0):
        super().__init__(workers=1 if seconds else 2)
        self.order, self.seconds = np.arange(COUNT), seconds

    def __len__(self):
        return BATCHES

    def __getitem__(self, index):
        time.sleep(self.seconds)
        return load(self.order[index * BATCH : (index + 1) * BATCH])

    def on_epoch_end(self):
        self.order = np.random.permutation(COUNT)


class Sampled(Batches):
    """Ignores the index, and draws from its own generator or else counts."""

    def __init__(self, generator=None):
        super().__init__(seconds=1e-9)
        self.generator, self.calls = generator, itertools.count()

    def __getitem__(self, index):
        if self.generator is None:
            return super().__getitem__(next(self.calls) % BATCHES)
        return load(self.generator.choice(COUNT, BATCH, replace=False))


class Reordered(Batches):
    def __getitem__(self, index):
        if index == 0:
            self.order = self.order[::-1]
        return super().__getitem__(index)


class Indexed:
    def __len__(self):
        return COUNT

    def __getitem__(self, index):
        return load(index)


def torch_loader():
    import torch

    return torch.utils.data.DataLoader(Indexed(), BATCH, shuffle=True)


def grain_dataset():
    import grain

    return grain.MapDataset.source(Indexed()).shuffle(1).to_iter_dataset().batch(BATCH)


def grain_loader():
    import grain

    sampler = grain.samplers.IndexSampler(COUNT, shuffle=True, num_epochs=1, seed=1)
    operations = [grain.transforms.Batch(BATCH)]
    return grain.DataLoader(data_source=Indexed(), sampler=sampler, operations=operations)


def hugging_face():
    import datasets

    table = datasets.Dataset.from_dict({"x": range(COUNT), "y": range(COUNT)})
    table.set_transform(lambda rows: dict(zip("xy", load(rows["x"]), strict=True)))
    return table.to_tf_dataset(BATCH, "x", shuffle=True, label_cols="y")


INPUTS = {
    "cache": lambda: examples().cache().shuffle(30).batch(BATCH),
    "unequal": lambda: examples().filter(lambda _, y: y < 30).batch(BATCH),
    "empty part": lambda: examples().filter(lambda _, y: y < 2).batch(BATCH),
    "static": lambda: examples().batch(10, drop_remainder=True),
    "executions": lambda: examples().batch(BATCH),
    "py_dataset": Batches,
    "own generator": lambda: Sampled(np.random.default_rng(0)),
    "counter": Sampled,
    "reordered": Reordered,
    "slow": lambda: Batches(seconds=0.3),
    "torch": torch_loader,
    "grain": grain_dataset,
    "grain loader": grain_loader,
    "datasets": hugging_face,
}


class Recorder(keras.Model):
    """Row i of its weight is the gradient of update i, with one column for each example."""

    def __init__(self):
        super().__init__()
        self.uses = self.add_weight(shape=(60, COUNT), initializer="zeros")

    def call(self, x):
        chosen = tf.one_hot(tf.cast(x[:, 0], "int32"), COUNT)
        return tf.reduce_sum(chosen * self.uses[tf.cast(self.optimizer.iterations, "int32")], 1)


def label(y_true, _):
    return y_true


def train(case):
    print("case", case, file=sys.stderr, flush=True)
    with strategy.scope():
        model = Recorder()
        executions = 4 if case == "executions" else 1
        model.compile(
            keras.optimizers.SGD(1.0),
            lambda _, y: -y,
            None,
            [label],
            steps_per_execution=executions,
        )
    ends, begun = [0], []
    watch = keras.callbacks.LambdaCallback(
        on_epoch_end=lambda *_: ends.append(int(model.optimizer.iterations)),
        on_train_batch_begin=lambda batch, logs: begun.append(batch),
    )
    data = INPUTS[case]()
    more = {}
    if case == "cache":
        more = {"validation_data": load(np.arange(21)), "steps_per_epoch": BATCHES}
    elif case == "reordered":
        # A shuffle may put batch 0 last, where all workers read it and so keep the same order.
        more = {"shuffle": False}
    loaded.clear()
    history = model.fit(data, epochs=EPOCHS, callbacks=[watch], verbose=0, **more)
    uses = model.uses.numpy()
    return {
        "epochs": [uses[ends[epoch] : ends[epoch + 1]].tolist() for epoch in range(EPOCHS)],
        "logs": history.history,
        "begun": len(begun),
        "loaded": len(loaded),
    }


def sequences():
    """Each worker pads to its own length, and the metric needs the whole batch."""

    def matches(y_true, y_pred):
        return y_pred[..., 0] / tf.reduce_sum(y_true)

    def tokens(length):
        return tf.ones([length + 2], "int32"), tf.ones([length + 2, 1])

    with strategy.scope():
        model = keras.Sequential([keras.layers.Embedding(2, 1, "zeros", mask_zero=True)])
        model.compile(keras.optimizers.SGD(0.25), "mse", metrics=[matches])
    model.fit(tf.data.Dataset.range(18).map(tokens).padded_batch(6), verbose=0)
    return float(model.get_weights()[0][1, 0])


def loop():
    """A custom loop over a plain `tf.Variable`, which counts the uses of each example."""
    with strategy.scope():
        uses, optimizer = tf.Variable(tf.zeros(COUNT)), keras.optimizers.SGD(1.0)
        optimizer.build([uses])

    def step(labels):
        counts = tf.reduce_sum(tf.one_hot(tf.cast(labels, "int32"), COUNT), 0)
        optimizer.apply_gradients([(-counts, uses)])

    run = tf.function(lambda labels: strategy.run(step, (labels,)), reduce_retracing=True)
    for _, labels in strategy.experimental_distribute_dataset(examples().batch(BATCH)):
        run(labels)
    return uses.numpy().tolist()


def same_batches():
    try:
        return train("counter")
    except ValueError as error:
        return str(error)


def normalize():
    """Trains on three clusters: shuffled, and then with one for each worker. Returns the error."""
    centers = np.repeat(np.float32([0, 2, 4]), 320)[:, None]
    x = np.random.default_rng(0).normal(size=(960, 4)).astype("float32") + centers
    # Labels that show the clusters would synchronize the layer before the first step.
    y = np.zeros_like(centers)
    with strategy.scope():
        model = keras.Sequential([keras.layers.BatchNormalization(), keras.layers.Dense(1)])
        model.compile("sgd", "mse")
    model.fit(x, y, batch_size=48, epochs=2, verbose=0)
    order = np.arange(960).reshape(3, 20, 16).transpose(1, 0, 2).ravel()
    try:
        model.fit(x[order], y, batch_size=48, epochs=100, shuffle=False, verbose=0)
    except ValueError as error:
        return str(error)


OTHERS = {"sequences": sequences, "loop": loop, "same": same_batches, "normalize": normalize}
results = {c: OTHERS[c]() if c in OTHERS else train(c) for c in task.ARGUMENTS["cases"]}
task.write(strategy.worker_index, results)
