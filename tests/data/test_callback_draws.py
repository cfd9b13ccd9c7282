"""What the chief's callbacks draw does not change the order in which a generator shuffles."""

import json
import random

import numpy as np
import pytest

from tf_syncdist.data.order.callback_draws import CallbackDraws

from ..checkpoints.scripts import run

# Each weight counts how often its example was trained on.
SCRIPT = """
import json, pathlib
import keras, numpy as np, tensorflow as tf, tf_syncdist

strategy = tf_syncdist.SyncReplicasStrategy(connect_timeout_seconds=100)
specs = (tf.TensorSpec((8, 32)), tf.TensorSpec((8, 1)))

def one_pass():
    for rows in np.random.permutation(32).reshape(-1, 8):
        yield np.eye(32, dtype="float32")[rows], np.zeros((8, 1), "float32")

def endless():
    while True:
        yield from one_pass()

def draw(index, logs):
    if strategy.is_chief:
        np.random.choice(32, 8)

def preview(epoch, logs):
    if strategy.is_chief:
        list(shown.take(2))

def uses(data, **hooks):
    with strategy.scope():
        counts = keras.layers.Dense(1, None, False, "zeros")
        model = keras.Sequential([keras.Input((32,)), counts])
        model.compile(keras.optimizers.SGD(8.0), lambda _, output: -output)
    callbacks = [keras.callbacks.LambdaCallback(**hooks)]
    model.fit(data, steps_per_epoch=4, epochs=6, verbose=0, callbacks=callbacks)
    return sorted({*counts.kernel.numpy().round().ravel().tolist()})

shown = tf.data.Dataset.from_generator(endless, output_signature=specs)
repeated = tf.data.Dataset.from_generator(one_pass, output_signature=specs).repeat().prefetch(3)
found = [
    uses(endless(), on_epoch_end=draw),
    uses(repeated, on_train_batch_end=draw, on_epoch_begin=draw),
    uses(shown, on_epoch_end=preview),
]
pathlib.Path(f"{strategy.worker_index}.json").write_text(json.dumps(found))
"""


@pytest.mark.timeout(600)
def test_every_example_is_used_once_in_each_epoch(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    log = run(tmp_path, workers=2)
    assert json.loads((tmp_path / "0.json").read_text()) == [[6]] * 3, log


@pytest.mark.parametrize("module", [random, np.random])
def test_callbacks_keep_the_sequence_of_one_process_if_the_generator_draws_nothing(module):
    module.seed(0)
    expected = [module.random() for _ in range(3)]
    module.seed(0)
    draws, found = CallbackDraws(pytest.fail), []
    for _ in draws.pausing(iter("ab")):
        draws.before_hook()
        found.append(module.random())
        draws.after_hook()
    draws.rejoin()
    assert [*found, module.random()] == expected
