"""Input and callbacks as people write them: with child processes, stated shapes and files."""

import atexit
import multiprocessing
import os
import time
from unittest import mock

import beside_plain
import joblib
import keras
import numpy as np
import tensorflow as tf
from beside_plain import STRATEGY, fit, scope

# Any other method would run this program again in each child.
multiprocessing.set_start_method("fork", force=True)
RANDOM = np.random.default_rng(0)
X, Y = (RANDOM.normal(size=(24, width)).astype("float32") for width in (4, 1))
WORKER = STRATEGY.worker_index if STRATEGY else 0


def linear():
    with scope():
        model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
        model.compile("sgd", "mse")
    return model


def with_set_shape(x, y):
    x = x * 2
    x.set_shape([8, 4])
    return x, y


def mapped(function):
    return fit(linear(), tf.data.Dataset.from_tensor_slices((X, Y)).batch(8).map(function))


def loaded():
    """Worker 1 has another number of cores than the chief and plain Keras."""
    path = f"saved-{WORKER}"
    examples = tf.data.Dataset.from_tensor_slices((X, Y)).enumerate()
    examples.save(path, shard_func=lambda number, _: number % 6)
    with mock.patch.object(multiprocessing, "cpu_count", lambda: 2 + 3 * WORKER):
        data = tf.data.Dataset.load(path)
    return fit(linear(), data.map(lambda _, example: example).batch(8))


class Batches(keras.utils.PyDataset):
    def __len__(self):
        return 3

    def __getitem__(self, index):
        return X[8 * index : 8 * index + 8], Y[8 * index : 8 * index + 8]


def start_and_end_children(*_, **__):
    for _ in range(20):
        # The signal arrives while the child still has its parent's handlers.
        child = multiprocessing.get_context("fork").Process(target=time.sleep, args=(60,))
        child.start()
        child.terminate()
        child.join(30)
        assert child.exitcode == -15
    assert joblib.Parallel(2)(joblib.delayed(abs)(-n) for n in range(2)) == [0, 1]


def children():
    data = Batches(workers=2, use_multiprocessing=True)
    callback = keras.callbacks.LambdaCallback(on_epoch_end=start_and_end_children)
    return fit(linear(), data, callbacks=[callback])


def exiting_fork():
    """A child that exits normally runs the `atexit` functions of the worker."""
    model = linear()
    if not (pid := os.fork()):
        # TensorFlow's destructors would wait for threads that a forked child does not have.
        atexit._run_exitfuncs()
        os._exit(0)
    os.waitpid(pid, 0)
    return fit(model, X, Y, batch_size=8)


def files(save_freq):
    """A callback reads what the previous ones have written; the chief is late for both."""
    model, sums, lines = linear(), [], []
    path, table = f"{save_freq}.weights.h5", f"{save_freq}.csv"

    def be_late(*_, **__):
        time.sleep(0.3 * (WORKER == 0))

    def read_weights(*_, **__):
        other = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
        other.load_weights(path)
        sums.append(float(other.get_weights()[0].sum()))

    def read_table(*_, **__):
        with open(table) as file:
            lines.append(len(file.readlines()))

    hook = "on_epoch_end" if save_freq == "epoch" else "on_train_batch_end"
    callbacks = [
        keras.callbacks.LambdaCallback(**{hook: be_late}),
        keras.callbacks.ModelCheckpoint(path, save_weights_only=True, save_freq=save_freq),
        keras.callbacks.LambdaCallback(**{hook: read_weights}),
        keras.callbacks.LambdaCallback(on_epoch_end=be_late),
        keras.callbacks.CSVLogger(table),
        keras.callbacks.LambdaCallback(on_epoch_end=read_table),
    ]
    result = fit(model, X, Y, batch_size=8, callbacks=callbacks)
    result["logs"] |= {"sums": sums, "lines": lines}
    return result


def torch_loader(**options):
    """Each example has a weight of its own, which counts how often the example is used."""
    import torch

    with scope():
        counts = keras.layers.Embedding(24, 1, embeddings_initializer="zeros")
        model = keras.Sequential([keras.Input((), dtype="int32"), counts])
        model.compile(keras.optimizers.SGD(1.0), keras.losses.MeanAbsoluteError(reduction="sum"))
    if options:
        # As in a script that has imported torch before it knew that it is a worker.
        torch.seed()
    examples = torch.utils.data.TensorDataset(torch.arange(24), torch.full((24, 1), 100.0))
    loader = torch.utils.data.DataLoader(examples, 7, shuffle=True, **options)
    return fit(model, loader, epochs=3) | {"logs": {}}


beside_plain.main(
    {
        "set_shape": lambda: mapped(with_set_shape),
        "ensure_shape": lambda: mapped(lambda x, y: (tf.ensure_shape(x, [8, 4]), y)),
        "loaded": loaded,
        "children": children,
        "exiting_fork": exiting_fork,
        "files_after_epochs": lambda: files("epoch"),
        "files_after_batches": lambda: files(1),
        "torch_loader": torch_loader,
        "torch_processes": lambda: torch_loader(num_workers=2),
    }
)
