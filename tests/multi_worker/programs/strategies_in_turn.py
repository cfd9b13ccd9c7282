"""Sets everything up anew for each fold, the strategy too."""

import time

import keras
import numpy as np
import task

import tf_syncdist
from tf_syncdist.cluster.service_process import ChildAggregator


def slowly(close):
    """Lets other workers be there before the service of the job before has ended."""

    def call(self: ChildAggregator, *args: float) -> None:
        time.sleep(0.5)
        close(self, *args)

    return call


ChildAggregator.close = slowly(ChildAggregator.close)
x = np.random.default_rng(0).normal(size=(32, 4)).astype("float32")
found, former = [], None
for fold in range(3):
    # The last strategy has options that the previous aggregator would reject.
    detection = 60.0 if fold < 2 else 90.0
    strategy = tf_syncdist.SyncReplicasStrategy(detection_seconds=detection, **task.patience())
    keras.utils.set_random_seed(fold)
    with strategy.scope():
        model = keras.Sequential([keras.Input((4,)), keras.layers.Dense(1)])
        model.compile("sgd", "mse")
    history = model.fit(x, x[:, :1], batch_size=8, epochs=2, verbose=0).history
    found.append(
        {
            "weights_sha256": tf_syncdist.variables_sha256(model.variables),
            "loss": history["loss"],
            "rounds": strategy.report().rounds,
            # A model of a job that is over is this worker's own.
            "former": former and float(former.evaluate(x, x[:, :1], verbose=0)),
        }
    )
    former = model
task.write(strategy.worker_index, {"folds": found})
