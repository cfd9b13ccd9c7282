"""A resumed script gets the values that earlier epochs or `adapt` have derived, under any name."""

import json

import pytest

from .scripts import run

pytestmark = pytest.mark.timeout(600)

SCRIPT = """
import json, os, pathlib
import keras, numpy as np, tf_syncdist

strategy = tf_syncdist.SyncReplicasStrategy(connect_timeout_seconds=100, print_report=False)
is_first_start = not os.path.exists("backups")
x = np.random.default_rng(0).normal(size=(16, 2))


class Harder(keras.utils.PyDataset):
    level = 0

    def __len__(self):
        return 1

    def __getitem__(self, index):
        return np.ones((2, 2)), np.full((2, 1), float(self.level))

    def on_epoch_begin(self):
        self.level += 100

    def on_epoch_end(self):
        self.level += 1


def interrupt(epoch, logs):
    assert not (is_first_start and epoch == 4)


def build():
    normalization = keras.layers.Normalization()
    normalization.adapt(x + is_first_start)
    last = keras.layers.Dense(1, name="first" if is_first_start else "second")
    model = keras.Sequential([keras.Input((2,)), normalization, last])
    model.compile("adam", "mse")
    return model


settings = {"epochs": 6, "verbose": 0, "validation_freq": 2}
with strategy.scope():
    model, validation = build(), Harder()
callbacks = [
    tf_syncdist.callbacks.BackupAndRestore("backups"),
    keras.callbacks.LambdaCallback(on_epoch_begin=interrupt),
]
model.fit(x, x[:, :1], validation_data=validation, callbacks=callbacks, **settings)

reference, in_keras = build(), Harder()
reference.fit(x, x[:, :1], validation_data=in_keras, **settings)
reference.set_weights(model.get_weights())
reference.layers[0].finalize_state()
pairs = [(model, validation), (reference, in_keras)]
result = [(np.array(one(x)).tolist(), data.level) for one, data in pairs]
pathlib.Path("result.json").write_text(json.dumps(result))
"""


def test_an_unchanged_script_resumes_with_its_statistics_and_validation_data(tmp_path):
    (tmp_path / "train.py").write_text(SCRIPT)
    run(tmp_path, status=1)
    log = run(tmp_path)
    resumed, expected = json.loads((tmp_path / "result.json").read_text())
    assert resumed == expected and "resuming in epoch 5" in log, log
