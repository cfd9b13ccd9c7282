"""Lets `fit` fail on one worker in many places, catches the exception, and trains again."""

import contextlib
import io
import warnings

import keras
import numpy as np
import task
import tensorflow as tf

import tf_syncdist
from tf_syncdist.propagation import PriorityPropagation

X = np.linspace(-1, 1, 24, dtype="float32")[:, None]
QUIET = {"verbose": 0, "shuffle": False}


class Diverged(ValueError):
    def __init__(self, where, worker):
        super().__init__(f"diverged in {where}")


def fail_in(hook, failing):
    """Returns the arguments of a `fit` in which a callback fails the second time it is called."""
    calls = []

    def fail(*_, **__):
        calls.append(None)
        if WORKER in failing and len(calls) > hook.count("batch"):
            raise Diverged(hook, WORKER)

    callback = keras.callbacks.Callback()
    setattr(callback, hook, fail)
    validation = (X, X) if hook.startswith("on_test") else None
    return {"x": X, "y": X, "batch_size": 4, "validation_data": validation, "callbacks": [callback]}


def fail_in_input(failing):
    def batches():
        for start in range(0, len(X), 4):
            if WORKER in failing and start == 12:
                raise OSError("bad record")
            yield X[start : start + 4], X[start : start + 4]

    signature = (tf.TensorSpec((None, 1)),) * 2
    return {"x": tf.data.Dataset.from_generator(batches, output_signature=signature)}


def fail_in_arguments(failing):
    return {"x": X, "y": X[:-1] if WORKER in failing else X, "batch_size": 4}


def arguments_of(place, failing):
    if place.startswith("on_"):
        return fail_in(place, failing)
    return fail_in_input(failing) if place == "input" else fail_in_arguments(failing)


def train_again(is_by_batch):
    """Returns the loss of a training that starts from known weights and has an unknown length."""
    model.set_weights([np.full((1, 1), 3.0), np.zeros(1)])
    if is_by_batch:
        # The `train_on_batch` of Keras 3.10 would continue the earlier mean.
        model.reset_metrics()
        return [float(model.train_on_batch(X, X)) for _ in range(2)][-1]
    data = tf.data.Dataset.from_tensor_slices((X, X)).filter(lambda x, _: x[0] < 2).batch(4)
    return model.fit(data, epochs=2, **QUIET).history["loss"][-1]


def accumulate(steps, failing):
    """Fails after `steps` steps, and returns the bias after eight, which make two updates."""

    def fail(batch, logs):
        if WORKER in failing and batch + 1 == steps:
            raise Diverged("a step", WORKER)

    with strategy.scope():
        own = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
        # The gradient of the bias is -1 in every step.
        own.compile(keras.optimizers.SGD(1.0, gradient_accumulation_steps=4), lambda _, y: -y)
    callback = keras.callbacks.LambdaCallback(on_train_batch_end=fail)
    with contextlib.redirect_stderr(io.StringIO()) as messages:
        with contextlib.suppress(Diverged):
            own.fit(X, X, 4, callbacks=[callback], **QUIET)
        own.fit(X, X, 4, steps_per_epoch=8 - steps, **QUIET)
    is_warned = "lacks the accumulated gradients" in messages.getvalue()
    return {"bias": float(own.get_weights()[1][0]), "is_warned": is_warned}


warnings.simplefilter("ignore")
options = dict(task.ARGUMENTS.get("options", {}))
if options.pop("priority", False):
    options["propagation"] = PriorityPropagation()
strategy_class = getattr(tf_syncdist, task.ARGUMENTS.get("strategy", "SyncReplicasStrategy"))
patience = {key: value for key, value in task.patience().items() if key != "bucket_bytes"}
strategy = strategy_class(**patience, **options)
WORKER = strategy.worker_index
with strategy.scope():
    model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
    model.compile(keras.optimizers.SGD(0.05), "mse")

results = {}
for place, failing, is_by_batch in task.ARGUMENTS["cases"]:
    before = int(model.optimizer.iterations)
    try:
        model.fit(**arguments_of(place, failing), epochs=2, **QUIET)
        raised = None
    except Exception as error:
        raised = [type(error).__name__, isinstance(error, Diverged), str(error)]
    if task.ARGUMENTS.get("idles"):
        # The program does not train again until the other worker has its exception as well.
        task.meet(strategy, place)
    own_steps = int(model.optimizer.iterations) - before
    with contextlib.redirect_stderr(io.StringIO()) as messages:
        loss = train_again(is_by_batch)
    results[f"{place} {failing}"] = {
        "raised": raised,
        "loss": loss,
        "messages": messages.getvalue(),
        "steps_before_error": own_steps,
        "steps": int(model.optimizer.iterations) - before,
    }
for steps, failing in task.ARGUMENTS.get("accumulated", ()):
    results[f"accumulated {steps} {failing}"] = accumulate(steps, failing)
ways = sorted({is_by_batch for _, _, is_by_batch in task.ARGUMENTS["cases"]})
results["expected"] = {str(is_by_batch): train_again(is_by_batch) for is_by_batch in ways}
task.write(WORKER, results)
