"""The example for a folder of images, and the pipelines of docs/input.md."""

import re
from pathlib import Path

import keras
import numpy as np
import pytest
import tensorflow as tf

import tf_syncdist

from ..multi_worker.harness import run_job

ROOT = Path(__file__).parents[2]


@pytest.fixture
def photos(tmp_path):
    """Writes 43 dark and bright images, as a folder and as records."""
    random = np.random.default_rng(0)
    with tf.io.TFRecordWriter(str(tmp_path / "train-0.tfrecord")) as records:
        for index in range(43):
            pixels = random.integers(0, 99, (20, 30, 3), np.uint8) + 150 * (index % 2)
            png = tf.io.encode_png(pixels)
            tf.io.write_file(str(tmp_path / "photos" / str(index % 2) / f"{index}.png"), png)
            records.write(png.numpy())
    return tmp_path / "photos"


def test_two_workers_train_the_model_of_plain_keras(photos, tmp_path):
    weights = []
    for workers in (0, 2):
        folder = tmp_path / str(workers)
        folder.mkdir()
        flags = [f"--data_dir={photos}", f"--model_path={folder / 'model.keras'}", "--epochs=3"]
        flags += ["--image_size=32", "--batch_size=7", f"--distributed={bool(workers)}"]
        statuses = {"worker 0": 0, "worker 1": 0}  # They write no result files.
        script = ROOT / "examples" / "train_images.py"
        job = run_job(script, folder, workers=workers, arguments=flags, statuses=statuses)
        assert "validation accuracy 1.0000" in job.logs["worker 0"]
        weights.append(keras.saving.load_model(folder / "model.keras").get_weights())
    for plain, distributed in zip(*weights, strict=True):
        np.testing.assert_allclose(distributed, plain, atol=1e-4)


def test_the_pipelines_of_the_manual_train(photos, monkeypatch):
    def decode(record):
        return tf.cast(tf.io.decode_png(record, 3), tf.float32), 0

    monkeypatch.chdir(photos.parent)
    layers = [keras.layers.GlobalAveragePooling2D(), keras.layers.Dense(1)]
    model = keras.Sequential([keras.Input((None, None, 3)), *layers])
    model.compile("adam", "mae")
    names = {"keras": keras, "tf": tf, "model": model, "decode": decode}
    names["strategy"] = tf_syncdist.SyncReplicasStrategy()
    for block in re.findall(r"```python\n(.*?)```", (ROOT / "docs/input.md").read_text(), re.S):
        exec(block, dict(names))
    assert int(model.optimizer.iterations) == 2 * 10
