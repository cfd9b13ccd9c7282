"""Worker 1 is killed twice and restarted once. Each time, worker 0 then needs its values."""

import os
import signal

import keras
import numpy as np
import task

from tf_syncdist.errors import CollectiveError

strategy = task.sync_replicas(min_workers=1)
WORKER = strategy.worker_index
X = np.ones((8, 1), "float32")


def kill():
    if WORKER == 1:
        os.kill(os.getpid(), signal.SIGKILL)


with strategy.scope():
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")


def on_step(batch, logs):
    if os.environ["TF_SYNCDIST_RESTARTS"] == "0":
        kill()


killer = keras.callbacks.LambdaCallback(on_train_batch_end=on_step)
model.fit(X, X, batch_size=4, verbose=0, callbacks=[killer])
results = {"after restart": strategy.all_gather(WORKER)}
kill()
try:
    strategy.all_gather(WORKER)
except CollectiveError as error:
    results["error"] = str(error)
task.write(WORKER, results)
model.train_on_batch(X, X)
