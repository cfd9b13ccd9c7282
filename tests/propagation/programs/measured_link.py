"""Trains dense layers of a given width with XLA, and writes what the link's speed has decided."""

import json
import sys
from pathlib import Path

import keras
import numpy as np

import tf_syncdist
from tf_syncdist.control.job_state import JobState
from tf_syncdist.step.stages.step_cutter import StepCutter
from tf_syncdist.transport.connection.scout import Scout

folder, width, link = Path(sys.argv[1]), int(sys.argv[2]), sys.argv[3]
if link == "fast":
    # On a busy machine, an unlimited link may be measured as a slow one.
    Scout.seconds_per_byte = lambda *_: 1e-9
# The job's own choice depends on the machine's speed.
JobState.is_layered = lambda _, step: step % 3 > 0
segments, as_function = [], StepCutter.as_function
StepCutter.as_function = lambda *args, **how: segments.append(1) or as_function(*args, **how)

strategy = tf_syncdist.SyncReplicasStrategy(insecure=True, detection_seconds=60)
x = np.random.default_rng(0).normal(size=(96, width)).astype("float32")


def train(scope):
    keras.utils.set_random_seed(0)
    with scope:
        layers = [keras.layers.Dense(width, "tanh") for _ in range(4)]
        model = keras.Sequential([keras.Input((width,)), *layers])
        model.compile(keras.optimizers.SGD(0.5), "mse", jit_compile=True)
    deferred = []

    def record(batch, logs):
        deferred.append(strategy._controller.step.previous is not None)

    look = keras.callbacks.LambdaCallback(on_train_batch_end=record)
    model.fit(x, -x, batch_size=16, epochs=2, shuffle=False, verbose=0, callbacks=[look])
    return np.concatenate([weight.ravel() for weight in model.get_weights()]), any(deferred)


weights, has_deferred = train(strategy.scope())
result = {
    "mbps": strategy._worker.session.link_speed().bytes_per_second * 8e-6,
    "segments": len(segments),
    "has_deferred": has_deferred,
}
strategy.close()
plain, _ = train(keras.name_scope("plain"))
result["error"] = float(np.abs(weights - plain).max())
(folder / f"{strategy.worker_index}.json").write_text(json.dumps(result))
