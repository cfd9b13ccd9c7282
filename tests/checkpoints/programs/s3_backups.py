"""Trains with backups on an S3 server. It must run in a network namespace of its own."""

import atexit
import json
import logging
import os
import subprocess
import sys

assert not subprocess.check_output(["ip", "route"]), "this namespace has a route out"
PORT = 9000
for variable in [name for name in os.environ if name.lower().endswith("_proxy")]:
    del os.environ[variable]
os.environ.update(
    AWS_ENDPOINT_URL=f"http://127.0.0.1:{PORT}",
    AWS_ACCESS_KEY_ID="test",
    AWS_SECRET_ACCESS_KEY="test",
    AWS_DEFAULT_REGION="us-east-1",
    AWS_EC2_METADATA_DISABLED="true",
    AWS_CONFIG_FILE=os.devnull,
    AWS_SHARED_CREDENTIALS_FILE=os.devnull,
)

import boto3  # noqa: E402
import keras  # noqa: E402
import numpy as np  # noqa: E402
from moto.core import enable_iam_authentication  # noqa: E402
from moto.server import ThreadedMotoServer  # noqa: E402

import tf_syncdist  # noqa: E402

logging.getLogger("werkzeug").setLevel(logging.ERROR)
ThreadedMotoServer("127.0.0.1", PORT, verbose=False).start()
s3 = boto3.client("s3")
s3.create_bucket(Bucket="bucket")
strategy = tf_syncdist.SyncReplicasStrategy()
x = np.random.default_rng(0).normal(size=(8, 2)).astype("float32")


def fit(url, stops_at=None):
    """Returns the epochs that were started, and the hash of the weights or the error."""
    epochs = []

    def begin_epoch(epoch, _):
        if epoch == stops_at:
            raise InterruptedError("interrupted")
        epochs.append(epoch)

    keras.utils.set_random_seed(0)
    with strategy.scope():
        model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
        model.compile("adam", "mse")
    backup = tf_syncdist.callbacks.BackupAndRestore(url)
    callbacks = [backup, keras.callbacks.LambdaCallback(on_epoch_begin=begin_epoch)]
    try:
        model.fit(x, x[:, :1], batch_size=4, epochs=4, verbose=0, callbacks=callbacks)
    except (InterruptedError, tf_syncdist.errors.BackupError) as error:
        return [epochs, str(error)]
    return [epochs, tf_syncdist.variables_sha256(model.weights)]


def objects():
    return [item["Key"] for item in s3.list_objects_v2(Bucket="bucket").get("Contents", [])]


results = {"whole": fit("s3://bucket/whole"), "interrupted": fit("s3://bucket/digits", 2)}
results["objects"] = objects()
with enable_iam_authentication():
    results["denied"] = fit("s3://bucket/digits")
results["misspelled"] = fit("s3://bukcet/digits")
# The last call must succeed, because a script that ends after a `BackupError` keeps its backups.
results["resumed"] = fit("s3://bucket/digits")
results["buckets"] = [bucket["Name"] for bucket in s3.list_buckets()["Buckets"]]


@atexit.register
def write_results():
    """Runs after the package has deleted the backups of the completed calls."""
    results["objects at the end"] = objects()
    with open(sys.argv[1], "w") as file:
        json.dump(results, file)
