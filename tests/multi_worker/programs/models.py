"""Trains small models of all kinds in an elastic job, in a fixed one, or without a strategy."""

import contextlib
from collections.abc import Callable
from typing import Any

import keras
import numpy as np
import task
import tensorflow as tf
from keras import layers

import tf_syncdist

# The last batch has a single example, so that a worker has no piece of it.
EXAMPLES, BATCH_SIZE = 25, 12
HOW = task.ARGUMENTS["how"]
OPTIONS = {"elastic": {"elastic": True}, "fixed": {}}
strategy = None
if HOW != "plain":
    strategy = tf_syncdist.SyncReplicasStrategy(**task.patience(), **OPTIONS[HOW])

random = np.random.RandomState(3)
x = random.randn(EXAMPLES, 4).astype("float32")
y = (x[:, :2] > 0).astype("float32")
weights = random.uniform(0.1, 2.0, EXAMPLES).astype("float32")
# Of unequal length; 0 fills them up.
words = random.randint(1, 9, (EXAMPLES, 6)) * (np.arange(6) < random.randint(1, 7, (EXAMPLES, 1)))


def sgd(**options: Any) -> keras.optimizers.Optimizer:
    return keras.optimizers.SGD(0.1, momentum=0.5, **options)


def network(kind: type = keras.Sequential, outputs: int = 2, **options: Any) -> keras.Model:
    hidden = layers.Dense(3, "tanh", **options)
    return kind([keras.Input((4,)), hidden, layers.Dense(outputs, "sigmoid", **options)])


def fit(model: keras.Model, *data: Any, **how: Any) -> tuple[list, dict]:
    if not isinstance(data[0], tf.data.Dataset):
        how["batch_size"] = BATCH_SIZE
    history = model.fit(*data, epochs=2, shuffle=False, verbose=0, **how).history
    return model.get_weights(), history


def compiled(loss: Any = "mse", optimizer: Callable = sgd, model: Callable = network, **how: Any):
    def train() -> tuple[list, dict]:
        made = model()
        made.compile(optimizer(), loss() if callable(loss) else loss, **how)
        return fit(made, x, y, sample_weight=weights if model is network else None)

    return train


def dice(true: tf.Tensor, made: tf.Tensor) -> tf.Tensor:
    return 1 - 2 * tf.reduce_sum(true * made) / tf.reduce_sum(true + made)


class Annealed(keras.Sequential):
    """Counts its steps, lets a part of its loss grow with them, and has a teacher follow."""

    def __init__(self, given: list) -> None:
        super().__init__(given)
        self.steps = self.add_weight(shape=(), initializer="zeros", trainable=False)
        self.teacher = self.add_weight(shape=(4, 3), initializer="zeros", trainable=False)
        self.tracker = keras.metrics.Mean("tracked")

    def train_step(self, data: Any) -> dict[str, Any]:
        inputs, true = data
        before = self.steps + 0.0
        self.steps.assign_add(1.0)
        with tf.GradientTape() as tape:
            made = self(inputs, training=True)
            error = tf.reduce_mean(tf.square(made - true))
            loss = error + self.steps / 100 * tf.reduce_sum(tf.square(made))
            loss += tf.reduce_mean(tf.square(self.layers[0](inputs) - inputs @ self.teacher))
        self.optimizer.apply(
            tape.gradient(loss, self.trainable_variables), self.trainable_variables
        )
        self.teacher.assign(0.5 * self.teacher + 0.5 * self.layers[0].kernel)
        self.tracker.update_state(error)
        return {"loss": loss, "before": before, "tracked": self.tracker.result()}


class ByItself(keras.Sequential):
    """Has no optimizer."""

    def train_step(self, data: Any) -> dict[str, Any]:
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(tf.square(self(data[0], training=True) - data[1]))
        variables = self.trainable_variables
        for variable, gradient in zip(variables, tape.gradient(loss, variables), strict=True):
            variable.assign_sub(0.1 * gradient)
        return {"loss": loss}


class Adversaries(keras.Model):
    """The critic learns first, and is clipped; then the generator learns from the new one."""

    def __init__(self) -> None:
        super().__init__()
        self.generator, self.critic = network(outputs=4), network(outputs=1)
        self.second, self.tracker = sgd(), keras.metrics.Mean("critic")

    def train_step(self, data: Any) -> dict[str, Any]:
        real = data[0]
        with tf.GradientTape() as tape:
            first = tf.reduce_mean(self.critic(self.generator(tf.sin(real))) - self.critic(real))
        self.learn(self.optimizer, tape, first, self.critic)
        for variable in self.critic.trainable_variables:
            variable.assign(tf.clip_by_value(variable, -0.8, 0.8))
        with tf.GradientTape() as tape:
            second = -tf.reduce_mean(self.critic(self.generator(tf.cos(real))))
        self.learn(self.second, tape, second, self.generator)
        self.tracker.update_state(first)
        return {"critic": self.tracker.result(), "generator": second}

    def learn(self, optimizer: Any, tape: Any, loss: Any, part: keras.Model) -> None:
        optimizer.apply(tape.gradient(loss, part.trainable_variables), part.trainable_variables)


class Pair(keras.Model):
    """Two networks that know nothing of each other, and make their updates under conditions."""

    def __init__(self) -> None:
        super().__init__()
        self.parts = [network(), network()]
        self.second = sgd(gradient_accumulation_steps=2)

    def train_step(self, data: Any) -> dict[str, Any]:
        for number, optimizer in enumerate((self.optimizer, self.second)):
            # Workers differ in which gradients they have first.
            is_late = strategy is not None and strategy.worker_index % 2 == number
            inputs, part = task.slowly(data[0], 0.02 * is_late), self.parts[number]
            with tf.GradientTape() as tape:
                loss = tf.reduce_mean(tf.square(part(tf.ensure_shape(inputs, (None, 4))) - data[1]))
            optimizer.apply(tape.gradient(loss, part.trainable_variables), part.trainable_variables)
        return {"second": loss}


class Decorated(keras.Sequential):
    """Its step is a tf.function, and so is its update."""

    @tf.function
    def train_step(self, data: Any) -> dict[str, Any]:
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(tf.square(self(data[0], training=True) - data[1])) / 12
        self.learn(tape.gradient(loss, self.trainable_variables))
        return {"loss": loss}

    @tf.function
    def learn(self, gradients: list) -> None:
        self.optimizer.apply(gradients, self.trainable_variables)


def sequences(**how: Any) -> tuple[list, dict]:
    model = keras.Sequential(
        [
            keras.Input((6,), dtype="int64"),
            layers.Embedding(9, 3, mask_zero=True),
            layers.SimpleRNN(3, return_sequences=True),
            layers.Dense(9, "softmax"),
        ]
    )
    model.compile(sgd(), "sparse_categorical_crossentropy", metrics=["accuracy"], **how)
    return fit(model, words, words[::-1])


def several_outputs() -> tuple[list, dict]:
    inputs = keras.Input((4,))
    hidden = layers.Dense(3, "tanh", kernel_regularizer="l2")(inputs)
    model = keras.Model(inputs, {name: layers.Dense(2, name=name)(hidden) for name in "ab"})
    losses = {"a": "mse", "b": keras.losses.MeanAbsoluteError(reduction="sum")}
    model.compile(sgd(), losses, loss_weights={"a": 1.0, "b": 0.1})
    data = tf.data.Dataset.from_tensor_slices((x, y))
    return fit(model, data.map(lambda a, b: (tf.sin(a), {"a": b, "b": b})).batch(BATCH_SIZE))


def pipeline(unknown_length: bool = False, mixes: bool = False, **how: Any) -> tuple[list, dict]:
    data = tf.data.Dataset.from_tensor_slices((x, y)).shuffle(EXAMPLES, seed=1)
    data = data.filter(lambda *_: True) if unknown_length else data
    data = data.map(lambda a, b: (tf.sin(a), b)).batch(BATCH_SIZE)
    data = data.map(lambda a, b: (a + (a[::-1] if mixes else 1.0), b)).prefetch(1)
    model = network()
    model.compile(sgd(), "mse", **how)
    return fit(model, data)


def custom_loop(function: Callable) -> tuple[list, dict]:
    model, optimizer, mean = network(), sgd(), keras.metrics.Mean()
    own = strategy or tf.distribute.get_strategy()

    def of_replica(inputs: tf.Tensor, true: tf.Tensor) -> tf.Tensor:
        with tf.GradientTape() as tape:
            each = keras.losses.mean_squared_error(true, model(inputs))
            loss = tf.nn.compute_average_loss(each, global_batch_size=BATCH_SIZE)
        optimizer.apply(tape.gradient(loss, model.trainable_variables), model.trainable_variables)
        mean.update_state(each)
        return loss

    step = function(lambda *batch: own.run(of_replica, args=batch))
    data = tf.data.Dataset.from_tensor_slices((x[:-1], y[:-1])).batch(BATCH_SIZE).repeat(2)
    for batch in own.experimental_distribute_dataset(data):
        step(*batch)
    return model.get_weights(), {"loss": [float(mean.result())]}


def scaled() -> keras.optimizers.Optimizer:
    return keras.optimizers.LossScaleOptimizer(sgd(), 2.0**7, dynamic_growth_steps=2)


CASES: dict[str, Callable[[], tuple[list, dict]]] = {
    "by_weights": compiled(
        lambda: keras.losses.MeanSquaredError("mean_with_sample_weight"), metrics=["mae"]
    ),
    "dice_compiled": compiled(lambda: dice, model=lambda: network(), jit_compile=True),
    "clipped": compiled(optimizer=lambda: sgd(global_clipnorm=0.05, use_ema=True)),
    "float16": compiled(optimizer=scaled, model=lambda: network(dtype="mixed_float16")),
    "compiled": compiled(jit_compile=True),
    "eager": compiled(run_eagerly=True),
    "annealed": compiled(None, model=lambda: network(Annealed)),
    "by_itself": compiled(None, model=lambda: network(ByItself)),
    "adversaries": compiled(None, model=Adversaries),
    "pair": compiled(None, optimizer=lambda: sgd(gradient_accumulation_steps=2), model=Pair),
    "decorated": compiled(None, model=lambda: network(Decorated)),
    "masked": sequences,
    "several_mapped_outputs": several_outputs,
    "unknown_length": lambda: pipeline(unknown_length=True, steps_per_execution=2),
    "mixed_rows": lambda: pipeline(mixes=True),
    "loop": lambda: custom_loop(tf.function),
    "eager_loop": lambda: custom_loop(lambda function: function),
}


def main() -> None:
    results = {}
    for case in task.ARGUMENTS["cases"]:
        keras.utils.set_random_seed(1)
        with strategy.scope() if strategy else contextlib.nullcontext():
            trained, history = CASES[case]()
        results[case] = {"weights": [w.tolist() for w in trained], "history": history}
    task.write(strategy.worker_index if strategy else 0, results)


main()
