"""Uses variables whose update waits for the next run, in every way that comes from outside.

The gradient of every step is the same, so what a weight is after so many steps is known.
"""

import pathlib
import sys
from collections.abc import Callable
from typing import Any

import keras
import numpy as np
import task
import tensorflow as tf

import tf_syncdist
from tf_syncdist.propagation import PriorityPropagation

FEATURES = 6
BATCH_SIZE = 8
STEPS = 8
RATE = 0.5

strategy = tf_syncdist.SyncReplicasStrategy(
    propagation=PriorityPropagation(slice_elements=4, credit_bytes=16),
    # A loop that waits for lost workers does not defer its first update after a `fit`.
    skip_lost_examples=True,
    **task.patience(),
)
worker = strategy.worker_index
controller = strategy._controller
directory = pathlib.Path(task.ARGUMENTS["directory"])
x = np.ones((BATCH_SIZE * STEPS, FEATURES), np.float32)
y = np.zeros((BATCH_SIZE * STEPS, 1), np.float32)
results: dict[str, Any] = {}
# What was seen, and whether an update was waiting before it was looked at.
seen: list[tuple[float, bool]] = []


def as_it_is(y_true: tf.Tensor, y_pred: tf.Tensor) -> tf.Tensor:
    """A loss whose gradient is that of what is predicted: one everywhere, for such an `x`."""
    return tf.reduce_mean(y_pred, -1)


def make() -> Any:
    """Returns a model whose weights, zero at first, lose `RATE` in each step."""
    with strategy.scope():
        inputs = keras.Input((FEATURES,))
        layer = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
        model = keras.Model(inputs, layer(inputs))
        model.compile(keras.optimizers.SGD(RATE), as_it_is)
    return model


def look(value: Any) -> None:
    """Notes values that are to be equal, given by a function that looks at them."""
    waits = controller.step.previous is not None
    found = np.unique(np.asarray(value()))
    assert found.size == 1, found
    seen.append((float(found[0]), waits))


class AfterBatch(keras.callbacks.Callback):
    """Calls a function after every batch."""

    def __init__(self, function: Callable[[keras.Model, int], Any]) -> None:
        super().__init__()
        self.function = function

    def on_train_batch_end(self, batch: int, logs: dict | None = None) -> None:
        self.function(self.model, batch)


def fit(model: keras.Model, function: Callable = lambda *_: None, **how: Any) -> Any:
    given = {"x": x, "y": y, "batch_size": BATCH_SIZE} | how
    return model.fit(shuffle=False, verbose=0, callbacks=[AfterBatch(function)], **given)


def own_step(model: keras.Model) -> Callable[[], Any]:
    """Returns a step of a loop of the user's own."""
    batch = tf.constant(x[:BATCH_SIZE])

    def replica_step() -> tf.Tensor:
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(model(batch, training=True)) / strategy.num_replicas_in_sync
        variables = model.trainable_variables
        model.optimizer.apply(tape.gradient(loss, [v.value for v in variables]), variables)
        return loss

    return tf.function(lambda: strategy.run(replica_step))


def read_or_saved() -> None:
    """By turns; every worker saves into a file of its own."""
    path = directory / f"model-{worker}.keras"

    def save(model: keras.Model) -> Any:
        model.save(path)
        return keras.models.load_model(path, compile=False).get_weights()[0]

    fit(
        make(),
        lambda model, batch: look(lambda: save(model) if batch % 2 else model.get_weights()[0]),
    )


def evaluated() -> None:
    model = make()
    history = fit(model, epochs=3, validation_data=(x, y))
    results["val_loss"] = history.history["val_loss"]
    look(lambda: model.evaluate(x, y, verbose=0) / FEATURES)


def on_one_worker() -> None:
    """Only one worker looks; the others go on."""
    model = make()
    step = own_step(model)
    for _ in range(STEPS):
        step()
        if worker == 1:
            look(lambda: model.get_weights()[0])
    if worker == 0:
        look(lambda: model.get_weights()[0])


def set_weights() -> None:
    """In steps 3 and 6 the weights are overwritten while their update waits."""
    path = directory / f"weights-{worker}.weights.h5"
    model = make()
    model.set_weights([np.full((FEATURES, 1), 100.0)])
    model.save_weights(path)
    model.set_weights([np.zeros((FEATURES, 1))])
    step = own_step(model)
    for number in range(STEPS):
        step()
        if number == 2:
            model.set_weights([np.full((FEATURES, 1), 50.0)])
        elif number == 5:
            model.load_weights(path)
    look(lambda: model.get_weights()[0])


def exception() -> None:
    def leave(_: keras.Model, batch: int) -> None:
        if batch == 4:
            raise KeyError("of the callback")

    model = make()
    try:
        fit(model, leave)
    except KeyError:
        look(lambda: model.get_weights()[0])
    fit(model)
    look(lambda: model.get_weights()[0])


def two_models() -> None:
    """In turn; neither update may be lost, or made in the other's step."""
    models = [make() for _ in range(2)]
    steps = [own_step(m) for m in models]
    for number in range(STEPS):
        steps[number % 2]()
    for model in models:
        look(lambda m=model: m.get_weights()[0])


def stopped() -> None:
    """One worker wishes to stop."""

    def stop(model: keras.Model, batch: int) -> None:
        if worker == 1 and batch == 2:
            model.stop_training = True

    model = make()
    before = controller.run
    fit(model, stop, epochs=10)
    runs = controller.run - before
    look(lambda: model.get_weights()[0] / runs * STEPS)
    results["stopped_after"] = runs


def unknown_length() -> None:
    """Where the input ends is found from what workers have finished."""
    data = tf.data.Dataset.from_tensor_slices((x, y)).filter(lambda *_: True).batch(BATCH_SIZE)
    model = make()
    waits = []
    note = AfterBatch(lambda *_: waits.append(controller.step.previous is not None))
    model.fit(data, epochs=2, verbose=0, callbacks=[note])
    results["unknown_waits"] = waits
    look(lambda: model.get_weights()[0] / 2)


def in_function() -> None:
    """Nobody is told when a tf.function reads a variable, so updates wait no longer."""
    model = make()
    step = own_step(model)
    read = tf.function(lambda: tf.identity(model.trainable_variables[0].value))
    again = tf.function(lambda: model(tf.constant(x[:1])) / FEATURES)
    for number in range(STEPS):
        step()
        if number >= 2:
            look(read)
            look(again)


def keras_functions() -> None:
    """A callback calls the functions that Keras traced for `predict` and `evaluate`."""
    model = make()
    model.predict(x, batch_size=BATCH_SIZE, verbose=0)
    model.evaluate(x, y, batch_size=BATCH_SIZE, verbose=0)
    features, labels = tf.constant(x[:BATCH_SIZE]), tf.constant(y[:BATCH_SIZE])

    def evaluate() -> Any:
        model.reset_metrics()
        return model.test_function(iter([(features, labels)]))["loss"]

    def predict() -> Any:
        return model.predict_function([features])

    fit(model, lambda _, batch: look(lambda: (evaluate() if batch % 2 else predict()) / FEATURES))


def traced_in_evaluation() -> None:
    """A callback of `evaluate` traces a function, and a callback of `fit` calls it."""
    model = make()
    read = tf.function(lambda: model(tf.constant(x[:1])) / FEATURES)

    class Trace(keras.callbacks.Callback):
        def on_test_end(self, logs: dict | None = None) -> None:
            read()

    model.evaluate(x, y, verbose=0, callbacks=[Trace()])
    fit(model, lambda *_: look(read))


CASES = [
    read_or_saved,
    evaluated,
    on_one_worker,
    set_weights,
    exception,
    two_models,
    stopped,
    unknown_length,
    keras_functions,
    in_function,
    traced_in_evaluation,
]


def main() -> None:
    for case in CASES:
        print(f"begins: {case.__name__}", file=sys.stderr, flush=True)
        seen.clear()
        case()
        results[case.__name__] = list(seen)
    task.meet(strategy, "end")
    task.write(worker, results)


main()
