"""Checks what macOS supports: each strategy trains in one process, and all else is rejected."""

import json
import os
import socket
import tempfile
from collections.abc import Callable

import keras
import numpy as np

import tf_syncdist

STRATEGIES = [getattr(tf_syncdist, n) for n in tf_syncdist.__all__ if n.endswith("Strategy")]
X = np.random.default_rng(0).normal(size=(32, 4)).astype("float32")
Y = X.sum(axis=1)


def train(strategy_class: type, directory: str) -> None:
    strategy, path = strategy_class(), f"{directory}/model.keras"
    keras.utils.set_random_seed(0)
    with strategy.scope():
        model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
        model.compile("sgd", "mse")
    backup = tf_syncdist.callbacks.BackupAndRestore(f"{directory}/backup")
    callbacks = [backup, keras.callbacks.ModelCheckpoint(path)]
    history = model.fit(X, Y, 8, epochs=2, validation_data=(X, Y), callbacks=callbacks, verbose=0)
    first, last = history.history["val_loss"]
    assert last < first
    saved = keras.saving.load_model(path)
    np.testing.assert_allclose(strategy.predict(model, X, verbose=0), saved(X), atol=1e-5)


def assert_rejected(call: Callable[[], object], **variables: str) -> None:
    os.environ.update(variables)
    try:
        call()
    except tf_syncdist.errors.UnsupportedPlatformError as error:
        assert "requires Linux, but this machine runs macOS" in str(error)
    else:
        raise AssertionError(f"{call} was not rejected")
    for name in variables:
        del os.environ[name]


SOCKETS = [socket.create_server(("127.0.0.1", 0)) for _ in range(2)]
PORTS = [each.getsockname()[1] for each in SOCKETS]
CLUSTER = {"worker": [f"127.0.0.1:{port}" for port in PORTS]}
TF_CONFIG = json.dumps({"cluster": CLUSTER, "task": {"type": "worker", "index": 0}})
for each in STRATEGIES:
    assert_rejected(each, TF_CONFIG=TF_CONFIG)
assert_rejected(lambda: tf_syncdist.SyncReplicasStrategy(status_port=PORTS[0]))
assert_rejected(lambda: tf_syncdist.run(print, num_workers=2))
with tempfile.TemporaryDirectory() as folder:
    for each in STRATEGIES:
        train(each, f"{folder}/{each.__name__}")
print(f"{len(STRATEGIES)} strategies have trained")
