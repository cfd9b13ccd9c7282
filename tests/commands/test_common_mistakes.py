"""The last ten lines of a job name the cause of a common mistake, and the script's line."""

import pytest

from .scripts import run

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

SCRIPT = """import keras, numpy as np, tensorflow as tf, tf_syncdist
strategy = tf_syncdist.SyncReplicasStrategy()
x, y = np.ones((64, 4), "float32"), np.arange(64) % 3
layers, loss = [], "sparse_categorical_crossentropy"
{mistake}
with strategy.scope():
    model = keras.Sequential([keras.Input((4,)), *layers, keras.layers.Dense(3, "softmax")])
    model.compile("sgd", loss)
model.fit(x, y, shuffle=False)
"""
MISTAKE_LINE, FIT_LINE = 5, 9
DATASET = "x, y = tf.data.Dataset.from_tensor_slices((x, y)){}, None"

MISTAKES = {
    "feature count": ("x = x[:, :3]", "is incompatible with the layer", FIT_LINE),
    "label of one worker": ("y[-1] = 3", "outside the valid range", FIT_LINE),
    "wrong loss": ("loss = 'categorical_crossentropy'", "must have the same rank", FIT_LINE),
    "unequal lengths": ("y = y[:60]", "Data cardinality is ambiguous", FIT_LINE),
    "unbatched": (DATASET.format(""), "Invalid input shape", FIT_LINE),
    "id out of range": (
        "layers = [keras.layers.Embedding(1, 2), keras.layers.Flatten()]",
        "is not in [0, 1)",
        FIT_LINE,
    ),
    "bug in the loss": ("loss = lambda y, p: p.numpy()", "no attribute 'numpy'", MISTAKE_LINE),
    "bug in a generator": (
        "a, b = x, y; x, y = ((a * (1 / (5 - n)), b) for n in range(9)), None",
        "division by zero",
        MISTAKE_LINE,
    ),
    "no batches": (DATASET.format(".batch(128, drop_remainder=True)"), "no batches", FIT_LINE),
}
# An error in the trace, in one worker's graph, and in the input.
ONE_OF_EACH_PLACE = ("bug in the loss", "label of one worker", "bug in a generator")


@pytest.mark.parametrize(
    "name",
    [n if n in ONE_OF_EACH_PLACE else pytest.param(n, marks=pytest.mark.release) for n in MISTAKES],
)
def test_the_last_lines_name_the_cause(tmp_path, name):
    mistake, cause, line = MISTAKES[name]
    status, output = run(tmp_path, SCRIPT.format(mistake=mistake))
    last_lines = "\n".join(output.splitlines()[-10:])
    assert status == 1
    assert cause in last_lines and f'train.py", line {line},' in last_lines
    assert "analyze its loss" not in output and "step_graph.py" not in output


def test_nan_input(tmp_path):
    status, output = run(tmp_path, SCRIPT.format(mistake="x[-1] = np.nan"))
    assert status == 0
    assert "loss of the last epoch is nan" in "\n".join(output.splitlines()[-10:])
