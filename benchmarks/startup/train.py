"""The script that `benchmarks.startup` measures."""

import hashlib
import json
import os
import pathlib
import resource
import signal
import time
from typing import Any

import keras
import numpy as np
import tensorflow as tf
from absl import app, flags
from keras import layers

_MODEL = flags.DEFINE_string("model", None, "The model.", required=True)
_SYSTEM = flags.DEFINE_string("system", None, "The system.", required=True)
_FOLDER = flags.DEFINE_string("folder", None, "Folder for the model and results.", required=True)

_OPTIONS = {
    "auto": ("worker_shares", "auto"),
    "backup": ("backup_workers", 1),
    "elastic": ("elastic", True),
}
_WORDS, _TOKENS, _CLASSES, _IMAGE = 30522, 32, 10, (64, 64, 3)


class _Block(layers.Layer):
    """A transformer block. Its `call` can also add the built-in layers to a functional model."""

    def __init__(self, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.attention = layers.MultiHeadAttention(12, 64, dropout=0.1)
        self.widen, self.narrow = layers.Dense(3072, "gelu"), layers.Dense(768)
        self.dropout = layers.Dropout(0.1)
        self.norms = [layers.LayerNormalization() for _ in range(2)]

    def call(self, x: Any) -> Any:
        x = self.norms[0](x + self.attention(x, x))
        return self.norms[1](x + self.dropout(self.narrow(self.widen(x))))


def _bert(has_custom_layers: bool) -> keras.Model:
    x = inputs = keras.Input((_TOKENS,), dtype="int32")
    x = layers.Embedding(_WORDS, 768)(x)
    for _ in range(6):
        x = _Block()(x) if has_custom_layers else _Block().call(x)
    return keras.Model(inputs, layers.Dense(_CLASSES, "softmax")(x[:, 0]))


def _build(name: str) -> keras.Model:
    if name in ("bert", "custom_bert"):
        return _bert(has_custom_layers=name == "custom_bert")
    if name == "distilbert":
        import keras_hub

        return keras_hub.models.TextClassifier.from_preset(
            "hf://distilbert/distilbert-base-uncased",
            num_classes=_CLASSES,
            activation="softmax",
            preprocessor=None,
        )
    if name == "mlp":
        head = layers.Dense(_CLASSES, "softmax")
        return keras.Sequential([keras.Input(_IMAGE), layers.Flatten(), layers.Dense(64), head])
    return getattr(keras.applications, name)(weights=None, input_shape=_IMAGE, classes=_CLASSES)


def _examples(name: str, count: int) -> tuple[Any, np.ndarray]:
    random, labels = np.random.default_rng(0), np.arange(count) % _CLASSES
    if name not in ("bert", "custom_bert", "distilbert"):
        return random.random((count, *_IMAGE), "float32"), labels
    tokens = random.integers(_WORDS, size=(count, _TOKENS), dtype="int32")
    if name != "distilbert":
        return tokens, labels
    return {"token_ids": tokens, "padding_mask": np.ones_like(tokens)}, labels


class _Restart(keras.callbacks.Callback):
    """Kills worker 1 after its first step, and ends the job once it has contributed again."""

    def __init__(self, strategy: Any, folder: pathlib.Path) -> None:
        super().__init__()
        self._strategy, self._killed, self._back = strategy, folder / "killed", folder / "back"

    def on_train_batch_end(self, batch: int, logs: Any = None) -> None:
        if self._back.exists():
            self.model.stop_training = True
        elif self._strategy.worker_index and not self._killed.exists():
            self._killed.touch()
            os.kill(os.getpid(), signal.SIGKILL)
        elif self._strategy.worker_index and self._strategy.local_report().contributed:
            self._back.touch()

    def seconds(self) -> float:
        return self._back.stat().st_mtime - self._killed.stat().st_mtime


def _strategy(layout: str, suffixes: list[str]) -> Any:
    if layout == "plain":
        return tf.distribute.get_strategy()
    import tf_syncdist

    options = dict(_OPTIONS[s] for s in suffixes if s in _OPTIONS)
    # The tiny batches stand for ordinary ones, whose normalization is not synchronized.
    return tf_syncdist.SyncReplicasStrategy(**options, synchronize_batch_norm=False)


def main(_: list[str]) -> None:
    name, folder = _MODEL.value, pathlib.Path(_FOLDER.value)
    layout, *suffixes = _SYSTEM.value.split("+")
    worker = json.loads(os.environ.get("TF_CONFIG", "{}")).get("task", {}).get("index", 0)
    cores = sorted(os.sched_getaffinity(0))
    os.sched_setaffinity(0, {cores[worker % len(cores)]})
    tf.config.threading.set_intra_op_parallelism_threads(1)
    strategy = _strategy(layout, suffixes)
    with strategy.scope():
        model = _build(name)
        model.compile(
            optimizer=keras.optimizers.AdamW(1e-5),
            loss="sparse_categorical_crossentropy",
            metrics=["accuracy"],
            jit_compile="xla" in suffixes,
        )
    parts = 1 if layout == "plain" or "backup" in suffixes else 2
    batch_size, steps = (32, 6) if name == "distilbert" else (4 * parts, 4)
    data = _examples(name, batch_size * steps - batch_size // 4)
    validation = _examples(name, 2 * batch_size)

    ends: list[float] = []
    clock = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda batch, logs: ends.append(time.process_time())
    )
    restart = _Restart(strategy, folder) if "restart" in suffixes else None
    began = time.process_time()
    model.fit(
        *data,
        batch_size=batch_size,
        epochs=10**6 if restart else 2,
        validation_data=validation,
        verbose=0,
        callbacks=[restart or clock],
    )
    if restart:
        result: dict[str, Any] = {"restart_seconds": restart.seconds()}
    else:
        step = float(np.median(np.diff(ends[-steps:])))
        result = {"step_seconds": step, "first_step_seconds": ends[0] - began}
        result["fixed_seconds"] = time.process_time() - began - len(ends) * step
    result["peak_megabytes"] = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1e3
    if not worker:
        model.save(folder / "model.keras")
    result["saved_at"] = time.time()
    digest = hashlib.sha256()
    for variable in model.trainable_variables:
        digest.update(variable.numpy().tobytes())
    result["weights_sha256"] = digest.hexdigest()
    (folder / f"worker_{worker}.json").write_text(json.dumps(result))


if __name__ == "__main__":
    app.run(main)
