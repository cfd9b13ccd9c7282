"""Overwrites and deletes models and checkpoints through an overlay, and reads the new ones back.

usage: native_files.py OVERLAY
"""

import importlib
import os
import shutil
import sys
import tempfile
from pathlib import Path

import keras
import numpy as np
import pytest
import tensorflow as tf

from tf_syncdist.verification.files import imports, native_hooks, python_hooks
from tf_syncdist.verification.files.overlay import FileOverlay
from tf_syncdist.verification.script import side_effects

gfile = tf.io.gfile
x = np.ones((2, 1), "float32")
model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
model.compile("sgd", "mse")
counter = tf.Variable(1)
checkpoint = tf.train.Checkpoint(counter=counter)

# The user's files. `ram://` is a file system in this process, and stands for a bucket.
tf.train.CheckpointManager(checkpoint, "checkpoints", max_to_keep=1).save()
gfile.GFile("ram://bucket/old", "w").write("old")
shutil.copytree(".", sys.argv[1] + "_before", symlinks=True)

tempfile.tempdir = tempfile.mkdtemp(dir=os.path.dirname(sys.argv[1]))
overlay = FileOverlay(sys.argv[1], exempt=[tempfile.tempdir])
python_hooks.install(overlay)
native_hooks.install(overlay)
imports.install(overlay)

callbacks = [
    keras.callbacks.ModelCheckpoint(os.path.abspath("model.keras")),
    keras.callbacks.CSVLogger("log.csv", append=True),
    keras.callbacks.TensorBoard("data", write_graph=False),
]
model.fit(x, 5 * x, verbose=0, callbacks=callbacks)
assert open("log.csv").read().startswith("log.csv0,") and gfile.glob("data/train/events*")
np.testing.assert_equal(keras.saving.load_model("model.keras").get_weights(), model.get_weights())
model.save_weights("model.weights.h5")
model.load_weights(os.path.abspath("model.weights.h5"))
model.export("data", verbose=False)
exported = tf.saved_model.load("data")
np.testing.assert_allclose(exported.serve(x), model(x))
np.save("array.npy", x)
np.testing.assert_equal(np.load("array.npy"), x)
for name in ("new.txt", "new.txt.gz", "kept"):
    np.savetxt(name, [3, 4])
    assert np.loadtxt(name).tolist() == np.genfromtxt(name).tolist() == [3, 4]

manager = tf.train.CheckpointManager(checkpoint, "checkpoints", max_to_keep=1)
checkpoint.restore(manager.latest_checkpoint)
counter.assign(2)
assert manager.save() == "checkpoints/ckpt-2" and not gfile.glob("checkpoints/ckpt-1*")
counter.assign(3)
checkpoint.restore(tf.train.latest_checkpoint("checkpoints"))
assert counter.numpy() == 2

with tf.io.TFRecordWriter("kept") as writer:
    writer.write(b"record")
assert list(tf.data.TFRecordDataset(["kept"]).as_numpy_iterator()) == [b"record"]
tf.io.write_file("data/sub/d", "d")
files = tf.data.Dataset.list_files("data/sub/*", shuffle=False)
assert list(files.map(tf.io.read_file).as_numpy_iterator()) == [b"data/sub/c", b"d"]
tf.data.Dataset.range(2).save("saved")
assert list(tf.data.Dataset.load("saved").cache("cached").as_numpy_iterator()) == [0, 1]

Path("log.csv").write_text("a\n7\n")
assert next(iter(tf.data.experimental.make_csv_dataset("log.csv", 1)))["a"] == 7
Path("words.txt").write_text("cat\ndog\n")
assert keras.layers.StringLookup(vocabulary="words.txt")(["dog"]) == 2
with pytest.raises(tf.errors.NotFoundError) as unhooked_read:
    tf.raw_ops.ReadFile(filename="words.txt")
assert "writes to words.txt" in side_effects.explain(unhooked_read.value, overlay, False)
assert side_effects.explain(FileNotFoundError("typo.txt"), overlay, False) == ""
assert tf.lite.TFLiteConverter.from_saved_model("data").convert()
with tf.profiler.experimental.Profile("profile"):
    model(x)
tf.data.experimental.TFRecordWriter("kept").write(tf.data.Dataset.from_tensors("new"))


@tf.function
def write(name):
    tf.io.write_file(name, "in a graph")


write(tf.constant("kept"))
assert Path("kept").read_text() == "in a graph"
Path(tempfile.tempdir, "link").symlink_to(os.path.abspath("kept"))
Path(tempfile.tempdir, "link").write_text("through a link")
assert Path("kept").read_text() == "through a link"
os.mkdir("generated")
Path("generated/settings.py").write_text("VALUE = 3")
sys.path.append(os.getcwd())
assert importlib.import_module("generated.settings").VALUE == 3

gfile.copy("data/a", "data/b", overwrite=True)
gfile.rename("data/b", "model.txt", overwrite=True)
assert gfile.GFile("model.txt").read() == "data/a" and "b" not in gfile.listdir("data")
gfile.rmtree("data")
assert not gfile.exists("data/a") and not os.path.exists("data")

assert gfile.GFile("ram://bucket/old").read() == "old"
gfile.makedirs("ram://bucket/logs")
assert sorted(gfile.listdir("ram://bucket")) == ["logs", "old"]
gfile.remove("ram://bucket/old")
with gfile.GFile("ram://bucket/new", "w") as file:
    file.write("new")
assert gfile.GFile("ram://bucket/new").read() == "new"
assert gfile.glob("ram://bucket/n*") == ["ram://bucket/new"]
# This operation has no hook, and sees the real bucket.
assert tf.raw_ops.MatchingFiles(pattern="ram://bucket/*").numpy().tolist() == [b"ram://bucket/old"]
