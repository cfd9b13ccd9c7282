"""One worker of `benchmarks.speedup`, on a core of its own."""

from __future__ import annotations

import json
import os
import time
from typing import Any

from absl import app, flags

_KIND = flags.DEFINE_enum(
    "kind", "pictures", ["pictures", "cnn", "mlp", "minilm"], "What is trained."
)
_PICTURES = flags.DEFINE_string("pictures", None, "Folder with pictures of two classes.")
_EPOCHS = flags.DEFINE_integer("epochs", 3, "Timed epochs.", lower_bound=1)
_ELASTIC = flags.DEFINE_bool("elastic", False, "Whether the job is elastic.")
_APART = flags.DEFINE_bool("apart", False, "Whether each worker trains alone.")
_GATE = flags.DEFINE_string("gate", None, "With an index: a pipe with a byte for each turn.")

_BATCH_SIZE = 64
_INDEX = json.loads(os.environ.get("TF_CONFIG", "{}")).get("task", {}).get("index", 0)


def _take_core() -> None:
    """Leaves this process one core. Threads and the service inherit it."""
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[_INDEX % len(cores)]})


def _await_turn() -> None:
    with open(f"{_GATE.value}{_INDEX}", "rb", buffering=0) as gate:
        gate.read(1)


def _time(name: str, model: Any, examples: int, **data: Any) -> None:
    """Trains for one epoch, in which TensorFlow traces, then for some that are timed."""
    import keras

    began = 0.0

    def begin(epoch: int, logs: Any) -> None:
        nonlocal began
        if epoch:
            _await_turn()
        began = time.monotonic()

    def end(epoch: int, logs: Any) -> None:
        rate = examples / (time.monotonic() - began) if epoch else 0
        print(f"{name}: examples_per_second={rate:.2f}", flush=True)

    turns = keras.callbacks.LambdaCallback(on_epoch_begin=begin, on_epoch_end=end)
    model.fit(**data, epochs=1 + _EPOCHS.value, verbose=0, callbacks=[turns])
    # What follows, also the end of this process, would take a core from the job whose turn it is.
    _await_turn()


def _fine_tune(strategy: Any) -> None:
    """Trains a pretrained transformer with large batches, and with small ones."""
    import keras
    import keras_hub
    import numpy as np
    import tensorflow as tf

    with strategy.scope():
        model = keras_hub.models.TextClassifier.from_preset(
            "hf://sentence-transformers/all-MiniLM-L6-v2", num_classes=2, preprocessor=None
        )
        model.compile(optimizer=keras.optimizers.Adam(1e-5), jit_compile=False)
    random = np.random.default_rng(0)
    for texts, tokens, steps in ((16, 64, 3), (8, 16, 8)):
        words = random.integers(1000, 30000, (texts * steps, tokens), np.int32)
        x = {"token_ids": words, "segment_ids": 0 * words, "padding_mask": words > 0}
        data = tf.data.Dataset.from_tensor_slices((x, words[:, 0] % 2)).batch(texts)
        _time(f"minilm-{texts}x{tokens}", model, len(words), x=data, shuffle=False)


def main(argv: list[str]) -> None:
    """Trains, and prints how fast."""
    if len(argv) > 1:
        raise app.UsageError(f"Expected only flags, received {argv[1:]}; remove them.")
    _take_core()
    if _APART.value:
        del os.environ["TF_CONFIG"]
    import keras  # TensorFlow counts cores when it is imported.
    import numpy as np

    import tf_syncdist

    keras.utils.set_random_seed(1)
    strategy = tf_syncdist.SyncReplicasStrategy(elastic=_ELASTIC.value, print_report=False)
    if _KIND.value == "minilm":
        _fine_tune(strategy)
        return
    layers = keras.layers
    random = np.random.default_rng(0)
    data: dict[str, Any]
    if _KIND.value == "pictures":
        pictures = keras.utils.image_dataset_from_directory(
            _PICTURES.value, batch_size=None, image_size=(64, 64), seed=1, verbose=False
        )
        flip = layers.RandomFlip()
        pictures = pictures.map(lambda x, y: (flip(x, training=True), y))
        data = {"x": pictures.batch(_BATCH_SIZE).prefetch(2)}
        examples = int(pictures.cardinality())
        shape, stack = (64, 64, 3), [layers.Rescaling(1 / 255), layers.Conv2D(4, 3, strides=4)]
    else:
        examples = 1024 if _KIND.value == "cnn" else 8192
        shape = (32, 32, 3) if _KIND.value == "cnn" else (784,)
        x = random.random((examples, *shape), np.float32)
        data = {"x": x, "y": random.integers(0, 2, examples), "batch_size": _BATCH_SIZE}
        convolutions = [layers.Conv2D(32, 3, activation="relu") for _ in range(3)]
        hidden = [layers.Dense(1024, "relu") for _ in range(2)]
        stack = convolutions if _KIND.value == "cnn" else hidden
    with strategy.scope():
        model = keras.Sequential([keras.Input(shape), *stack, layers.Flatten(), layers.Dense(1)])
        model.compile("sgd", keras.losses.BinaryCrossentropy(from_logits=True))
    _time(_KIND.value, model, examples, **data)


if __name__ == "__main__":
    app.run(main)
