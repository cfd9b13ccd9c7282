"""Trains a model with an embedding table, and records how much memory its steps need."""

import contextlib
import re
from pathlib import Path

import keras
import numpy as np
import task
import tensorflow as tf

from tf_syncdist.propagation import PriorityPropagation

BATCH_SIZE, STEPS, WIDTH = 24, 12, 32
# A large table has 64 MB. Above 32 MiB, malloc maps new memory, so a copy shows in the peak.
SMALL, LARGE = 600, 500_000

optimizers = keras.optimizers
CASES = {
    "sgd": lambda: optimizers.SGD(0.1),
    "adagrad": lambda: optimizers.Adagrad(0.1),
    "clipped": lambda: optimizers.Adagrad(0.1, global_clipnorm=0.1),
    "decay": lambda: optimizers.SGD(0.1, weight_decay=0.1, use_ema=True, ema_momentum=0.5),
    "scaled": lambda: optimizers.LossScaleOptimizer(optimizers.Adagrad(0.1), initial_scale=8.0),
    "rmsprop": lambda: optimizers.RMSprop(0.001, epsilon=1e-4),
}


class DenseGradients(keras.Model):
    """The reference: its optimizer gets each table's gradient as a dense tensor."""

    def train_step(self, data):
        x, y = data
        with tf.GradientTape() as tape:
            loss = self.optimizer.scale_loss(self.compute_loss(x, y, self(x, training=True)))
        gradients = tape.gradient(loss, self.trainable_weights)
        self.optimizer.apply(list(map(tf.convert_to_tensor, gradients)), self.trainable_weights)
        return {"loss": loss}


class MemoryGrowth(keras.callbacks.Callback):
    """Measures by how many bytes each step exceeds the memory that was used before it.

    With oneDNN, which is the default on some CPUs, TensorFlow reuses memory from its own pool. A
    copy then shows only in that allocator's statistics.
    """

    def on_train_begin(self, logs=None):
        self.by_step = []

    def on_train_batch_begin(self, batch, logs=None):
        Path("/proc/self/clear_refs").write_text("5")  # Resets the peak.
        self.has_pool = self.pool()["current"] > 0
        if self.has_pool:
            tf.config.experimental.reset_memory_stats("CPU:0")
        self.before, self.pooled_before = self.peak(), self.pool()["current"]

    def on_train_batch_end(self, batch, logs=None):
        pooled = self.pool()["peak"] - self.pooled_before if self.has_pool else 0
        self.by_step.append(max(self.peak() - self.before, pooled))

    @property
    def nbytes(self):
        # The first and the last step are traced. One more may send the table to a late starter.
        return sorted(self.by_step[2:-1])[-2]

    def pool(self):
        try:
            return tf.config.experimental.get_memory_info("CPU:0")
        except ValueError:  # The plain allocator keeps no statistics.
            return {"current": 0, "peak": 0}

    def peak(self):
        return 1024 * int(re.search(r"VmHWM:\s*(\d+)", Path("/proc/self/status").read_text())[1])


def train(case, strategy, pause):
    rows = LARGE if case in ("sgd", "adagrad") else SMALL
    rng = np.random.default_rng(0)
    # Ids repeat within and across workers. Keras counts negative ones from the end.
    used = rng.integers(-rows, rows, 60)
    # The last batch has one example, so one worker has none.
    x = rng.choice(used, (BATCH_SIZE * STEPS + 1, 3)).astype("int32")
    y = rng.normal(size=(len(x), 1)).astype("float32")
    keras.utils.set_random_seed(0)
    with strategy.scope() if strategy else contextlib.nullcontext():
        ids = keras.Input((3,), dtype="int32")
        table = keras.layers.Embedding(rows, WIDTH)
        hidden = keras.layers.Flatten()(table(ids) + table(ids[:, :1]))
        if case == "adagrad":
            hidden = keras.layers.Dense(176)(hidden)  # Large enough for the fused update.
        # A custom layer costs further traces, so only a job with a straggler has one.
        if task.ARGUMENTS.get("backup_workers"):
            hidden = task.FallsBehind(pause, strategy)(hidden)
        outputs = keras.layers.Dense(1)(hidden)
        model = (keras.Model if strategy else DenseGradients)(ids, outputs)
        model.compile(CASES[case](), "mse")
        model.optimizer.build(model.trainable_variables)
    counts, growth = task.Counts(strategy), MemoryGrowth()
    model.fit(x, y, batch_size=BATCH_SIZE, shuffle=False, verbose=0, callbacks=[growth])
    embeddings, *others = model.get_weights()
    weights = [embeddings[used], embeddings[:50], *others]
    return {
        "weights": np.concatenate([w.ravel() for w in weights]).tolist(),
        "tables_allocated": growth.nbytes / embeddings.nbytes,
        **task.hashes(model),
        **counts.read(),
    }


def out_of_range(strategy):
    with strategy.scope() if strategy else contextlib.nullcontext():
        model = keras.Sequential([keras.Input((), dtype="int32"), keras.layers.Embedding(5, 2)])
        model.compile("sgd", "mse")
    try:
        model.fit(np.full(4, 5), np.zeros((4, 2)), verbose=0)
    except tf.errors.InvalidArgumentError as error:
        return error.message
    return ""


def main():
    arguments = task.ARGUMENTS
    options = arguments.get("options", {})
    if arguments.get("priority"):
        options["propagation"] = PriorityPropagation()
    strategy = None if arguments.get("plain") else task.sync_replicas(**options)
    worker = strategy.worker_index if strategy else 0
    pause = 0.05 if worker == 1 and arguments.get("backup_workers") else 0.0
    results = {}
    for case in arguments["only"]:
        is_mistake = case == "out_of_range"
        results[case] = out_of_range(strategy) if is_mistake else train(case, strategy, pause)
        if strategy:
            task.meet(strategy, f"after_{case}")
    task.write(worker, results)


main()
