"""Trains on each form of input with a model whose weights count the examples of every update.

With "interrupt", each case fails before that step and resumes from its backup.

A spawned loader imports this file again, so only `main` imports TensorFlow.
"""

import contextlib
import multiprocessing
import time

import numpy as np

COUNT, BATCH, EPOCHS = 46, 4, 3
BATCHES = -(-COUNT // BATCH)


class Examples:
    """The batches of a `PyDataset`, without its base class."""

    def __init__(self, order):
        self.order = order

    def __len__(self):
        return BATCHES

    def __getitem__(self, index):
        numbers = self.order[index * BATCH : (index + 1) * BATCH]
        return numbers, np.zeros(len(numbers), "float32")


def examples():
    return Examples(np.arange(COUNT, dtype="int32"))


def py_dataset(hook=None, **options):
    import keras

    class Batches(Examples, keras.utils.PyDataset):
        def __init__(self):
            keras.utils.PyDataset.__init__(self, **options)
            self.order = examples().order

        def __reduce__(self):
            return Examples, (self.order,)

        def shuffle(self, when):
            if hook == when:
                # A loader that has started too early gets time to read the previous order.
                time.sleep(0.05)
                np.random.shuffle(self.order)

        def on_epoch_begin(self):
            self.shuffle("begin")

        def on_epoch_end(self):
            self.shuffle("end")

    return Batches()


def generator():
    while True:
        yield from map(examples().__getitem__, range(BATCHES))


def pipeline(has_length):
    import tensorflow as tf

    data = tf.data.Dataset.from_tensor_slices((examples().order, np.zeros(COUNT, "float32")))
    return (data if has_length else data.filter(lambda n, _: n >= 0)).shuffle(COUNT).batch(BATCH)


def pairs():
    return [(number, np.float32(0)) for number in examples().order]


def torch_loader(**options):
    import torch

    return torch.utils.data.DataLoader(pairs(), BATCH, shuffle=True, **options)


def grain_pipeline():
    import grain

    return grain.MapDataset.source(pairs()).shuffle(1).batch(BATCH)


THREADS, PROCESSES = {"workers": 2}, {"workers": 2, "use_multiprocessing": True}
CASES = {
    "arrays": lambda: {"x": examples().order, "y": np.zeros(COUNT), "batch_size": BATCH},
    "known length": lambda: {"x": pipeline(True)},
    "unknown length": lambda: {"x": pipeline(False)},
    "generator": lambda: {"x": generator(), "steps_per_epoch": BATCHES},
    "plain, end": lambda: {"x": py_dataset("end")},
    "threads, begin": lambda: {"x": py_dataset("begin", **THREADS)},
    "processes, begin": lambda: {"x": py_dataset("begin", **PROCESSES)},
    "processes, validation": lambda: {
        "x": py_dataset(**PROCESSES),
        "validation_data": py_dataset(**THREADS),
    },
    "processes, short epochs": lambda: {
        "x": py_dataset(**PROCESSES),
        "steps_per_epoch": BATCHES // 2,
        "epochs": 2 * EPOCHS,
    },
    "one process, begin": lambda: {"x": py_dataset("begin", workers=1, use_multiprocessing=True)},
    "torch, processes": lambda: {"x": torch_loader(num_workers=1)},
    "grain": lambda: {"x": grain_pipeline()},
}


def main():
    import keras
    import task
    import tensorflow as tf

    import tf_syncdist

    class Ledger(keras.Model):
        """Row i of its weight counts the examples of update i."""

        def __init__(self):
            super().__init__()
            self.uses = self.add_weight(shape=(2 * EPOCHS * BATCHES, COUNT), initializer="zeros")

        def call(self, numbers):
            row = self.uses[tf.cast(self.optimizer.iterations, "int32")]
            return tf.reduce_sum(tf.one_hot(tf.cast(numbers, "int32"), COUNT) * row, 1)

    class Negative(keras.losses.Loss):
        def call(self, _, output):
            return -output

    def interrupt(batch, logs):
        if model.optimizer.iterations == task.ARGUMENTS["interrupt"]:
            raise InterruptedError

    def fit(case, *callbacks):
        for variable in (model.uses, model.optimizer.iterations):
            variable.assign(tf.zeros_like(variable))
        model.fit(**({"epochs": EPOCHS} | CASES[case]()), callbacks=list(callbacks), verbose=0)

    def backup(case):
        directory = f"{task.ARGUMENTS['directory']}/{case}"
        return tf_syncdist.callbacks.BackupAndRestore(directory, save_freq=1)

    def train(case):
        if "interrupt" in task.ARGUMENTS:
            with contextlib.suppress(InterruptedError):
                fit(
                    case,
                    keras.callbacks.LambdaCallback(on_train_batch_begin=interrupt),
                    backup(case),
                )
            fit(case, backup(case))
        else:
            fit(case)
        uses = model.uses.numpy()[: int(model.optimizer.iterations)]
        return {"uses": uses.round(3).tolist()}

    multiprocessing.set_start_method(task.ARGUMENTS["start_method"], force=True)
    strategy = task.sync_replicas(
        print_report=False, bucket_bytes=2**20, **task.ARGUMENTS.get("options", {})
    )
    with strategy.scope():
        model = Ledger()
        model.compile(keras.optimizers.SGD(1.0), Negative(reduction="sum"))
    results = {case: train(case) for case in task.ARGUMENTS["cases"]}
    deadline = time.monotonic() + 60
    while multiprocessing.active_children() and time.monotonic() < deadline:
        time.sleep(0.05)
    task.write(strategy.worker_index, results | {"loaders": len(multiprocessing.active_children())})


if __name__ == "__main__":
    main()
