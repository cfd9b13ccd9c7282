"""Trains models that plain Keras builds in their first step, and that `model(x)` cannot build."""

import contextlib
import weakref

import beside_plain
import keras
import numpy as np
import tensorflow as tf
from beside_plain import STRATEGY, fit, scope
from keras import layers

RANDOM = np.random.default_rng(0)
X, Y = (RANDOM.normal(size=(16, width)).astype("float32") for width in (4, 1))
BATCH_SIZE = 8


class Trainer(keras.Model):
    """Has no `call`, and its network is unbuilt."""

    def __init__(self):
        super().__init__()
        self.network = layers.Dense(1)

    def loss_of(self, batch):
        return self.compute_loss(y=batch[1], y_pred=self.network(batch[0]))

    def train_step(self, batch):
        with tf.GradientTape() as tape:
            loss = self.loss_of(batch)
        self.optimizer.apply(tape.gradient(loss, self.trainable_weights), self.trainable_weights)
        return {"value": loss}

    def test_step(self, batch):
        return {"value": self.loss_of(batch)}


class PartOfBatch(Trainer):
    """`model(x)` would succeed, but create a kernel of the wrong shape."""

    def call(self, x):
        return self.network(x)

    def loss_of(self, batch):
        return self.compute_loss(y=batch[0][:, -1:], y_pred=self(batch[0][:, :-1]))


class Untraceable(Trainer):
    def loss_of(self, batch):
        return super().loss_of((batch[0].numpy(), batch[1]))


class LateHead(keras.Model):
    """All of its layers are built until the step creates another."""

    def __init__(self):
        super().__init__()
        self.body, self.head = keras.Sequential([keras.Input(X.shape[1:]), layers.Dense(3)]), None

    def train_step(self, data):
        if self.head is None:
            self.head = layers.Dense(1, kernel_initializer="ones")
        with tf.GradientTape() as tape:
            loss = tf.reduce_mean(tf.square(self.head(self.body(data[0])) - data[1]))
        self.optimizer.apply(tape.gradient(loss, self.trainable_weights), self.trainable_weights)
        return {"loss": loss}


def late_head():
    with scope():
        model = LateHead()
        model.compile(keras.optimizers.SGD(0.01, momentum=0.5))
    # The short last batch traces the step again, after the head exists.
    return fit(model, X[:15], Y[:15], batch_size=BATCH_SIZE)


class HeadForTraining(keras.Model):
    """One of its layers is never called with `training=False`."""

    def __init__(self):
        super().__init__()
        self.main, self.auxiliary = layers.Dense(1), layers.Dense(1)

    def build(self, input_shape):
        self.main.build(input_shape)

    def call(self, x, training=False):
        return self.main(x) + self.auxiliary(x) if training else self.main(x)


class Noise(layers.Layer):
    """Keras creates its global generator when this is first traced."""

    def call(self, x, training=False):
        if not training:
            return x
        noise = keras.random.uniform(keras.ops.shape(x))
        tf.numpy_function(DRAWN.append, [noise[0, 0]], [])
        return x + 0 * noise


class ConstantNoise(Trainer):
    def loss_of(self, batch):
        return super().loss_of((batch[0] + tf.ones((BATCH_SIZE, 4)), batch[1]))


class Squeezing(Trainer):
    def loss_of(self, batch):
        return super().loss_of((tf.squeeze(batch[0][:, None]), batch[1]))


class Mistaken(Trainer):
    def loss_of(self, batch):
        return super().loss_of((batch[0] + tf.ones((1, 5)), batch[1]))


DRAWN = []


def train(build, eagerly=False, batch_size=BATCH_SIZE, **options):
    with scope():
        model = build()
        metrics = None if isinstance(model, Trainer) else ["mae"]
        model.compile("adam", "mse", metrics=metrics, run_eagerly=eagerly)
    return fit(model, X, Y, batch_size=batch_size, **options)


def unseeded_random():
    result = train(lambda: keras.Sequential([keras.Input((4,)), Noise(), layers.Dense(1)]))
    return result | {"drawn": [float(value) for value in DRAWN]}


class LazyDecay(keras.optimizers.SGD):
    """Decays only the rows that a sparse gradient has, and all rows for a dense one."""

    def update_step(self, gradient, variable, learning_rate):
        is_sparse = isinstance(gradient, tf.IndexedSlices)
        rows = tf.unique(gradient.indices).y if is_sparse else tf.range(variable.shape[0])
        self.assign_sub(variable, tf.IndexedSlices(0.1 * tf.gather(variable, rows), rows))
        super().update_step(gradient, variable, learning_rate)


def lazy_optimizer(eagerly=False):
    with scope():
        model = keras.Sequential([keras.Input((), dtype="int32"), layers.Embedding(20, 1)])
        model.compile(LazyDecay(), "mse", run_eagerly=eagerly)
    # The last batch has one example, so one worker replays its update.
    return fit(model, np.arange(15), Y[:15], batch_size=7)


def error_of(build, **options):
    return error_in(lambda: train(build, **options))


def error_in(program):
    try:
        program()
    except ValueError as error:
        return {"error": str(error)}
    return {"error": ""}


def stateful_network():
    first = keras.Input(batch_shape=(BATCH_SIZE, 4))
    return keras.Sequential([first, layers.Reshape((4, 1)), layers.LSTM(1, stateful=True)])


def output_in_list():
    inputs = keras.Input((4,))
    return keras.Model([inputs], [layers.Dense(1)(inputs)])


class UnpacksOutput(keras.Model):
    def __init__(self):
        inputs = keras.Input((4,))
        super().__init__(inputs, [layers.Dense(1)(inputs), inputs * 2])

    def call(self, inputs):
        return super().call(inputs)[0]


def kept_on_chief():
    """Only the chief keeps an earlier model and an unused copy, both with the same names."""
    kept = []
    for _ in range(2):
        keras.backend.clear_session()
        with scope():
            model = keras.Sequential([keras.Input((4,)), layers.Dense(1, name="dense")], name="net")
            model.compile("sgd", "mse", metrics=["mae"], run_eagerly=True)
        result = fit(model, X, Y, batch_size=BATCH_SIZE)
        if not STRATEGY or STRATEGY.is_chief:
            with scope():
                kept += [model, keras.models.clone_model(model)]
        keras.utils.set_random_seed(2)
    return result


def network(own_values=False):
    """With `own_values`, only the initial broadcast makes the workers' weights equal."""
    start = 0.5 + (STRATEGY.worker_index if STRATEGY and own_values else 0)
    dense = layers.Dense(1, kernel_initializer=keras.initializers.Constant(start))
    with scope():
        return keras.Sequential([keras.Input((4,)), dense])


def eager_loops():
    """One function trains two models. The second one is first used after the first all-reduce."""

    def step(x, y):
        for model, optimizer in pairs:
            with tf.GradientTape() as tape:
                loss = tf.reduce_sum(tf.square(model(x) - y)) / BATCH_SIZE
            optimizer.apply(tape.gradient(loss, model.weights), model.weights)

    data, kept = tf.data.Dataset.from_tensor_slices((X, Y)).batch(BATCH_SIZE), []
    for _ in range(2):
        with scope():
            pairs = [(network(own_values=True), keras.optimizers.Adam(0.1)) for _ in range(2)]
        for batch in STRATEGY.experimental_distribute_dataset(data) if STRATEGY else data:
            STRATEGY.run(step, batch) if STRATEGY else step(*batch)
        if not STRATEGY or STRATEGY.is_chief:
            kept += [pairs, network()]
    return beside_plain.trained(pairs[1][0], {})


def distilled(is_hidden):
    """Only the loss refers to the teacher; the search for variables ignores weak references."""
    teacher = network(own_values=not is_hidden)
    find = weakref.ref(teacher) if is_hidden else lambda: teacher
    model = network()
    model.compile("sgd", lambda x, outputs: tf.square(outputs - 2 * find()(x)), run_eagerly=True)
    return fit(model, X, X, batch_size=BATCH_SIZE, epochs=1)


def caught_error():
    """Nadam writes a variable before the all-reduce, in which the error interrupts worker 0."""

    def fail(batch, logs):
        if batch == 0 and (not STRATEGY or STRATEGY.worker_index == 1):
            raise MemoryError

    model = network()
    with scope():
        model.compile("nadam", "mse", run_eagerly=True)
    callback = keras.callbacks.LambdaCallback(on_train_batch_end=fail)
    with contextlib.suppress(MemoryError):
        fit(model, X, Y, batch_size=BATCH_SIZE, callbacks=[callback])
    return fit(model, X, Y, batch_size=BATCH_SIZE, epochs=1)


def squeezed_labels():
    def loss(labels, logits):
        labels = tf.cast(tf.squeeze(labels), tf.int32)
        return tf.nn.sparse_softmax_cross_entropy_with_logits(labels, logits)

    model = network()
    model.compile("sgd", loss)
    # Only the last batch leaves each worker a single example.
    fit(model, X, 0 * Y, batch_size=14)


def changed_attribute(name, new_value, eagerly=False):
    """Plain Keras traces the step again for the second batch size."""
    model, data = network(), tf.data.Dataset.from_tensor_slices((X, -X[:, :1]))
    with scope():
        model.compile(keras.optimizers.SGD(0.2), "mse", run_eagerly=eagerly)
    for value, size in ((None, 8), (new_value, 4)):
        setattr(model.weights[0], name, value)
        result = fit(model, data.batch(size), epochs=1)
    return result


beside_plain.main(
    {
        "eager_loops": eager_loops,
        "caught_error": caught_error,
        "teacher": lambda: distilled(is_hidden=False),
        "hidden_teacher": lambda: distilled(is_hidden=True),
        "squeezed_labels": lambda: error_in(squeezed_labels) if STRATEGY else {},
        "new_constraint": lambda: changed_attribute("constraint", keras.constraints.NonNeg()),
        "new_regularizer": lambda: changed_attribute(
            "regularizer", keras.regularizers.L2(0.5), eagerly=True
        ),
        "kept_on_chief": kept_on_chief,
        "output_in_list": lambda: train(output_in_list),
        "unpacks_output": lambda: train(UnpacksOutput),
        "no_call": lambda: train(Trainer),
        "no_call_eager": lambda: train(Trainer, eagerly=True),
        "part_of_batch": lambda: train(PartOfBatch),
        "untraceable": lambda: train(Untraceable, eagerly=True),
        "head_for_training": lambda: train(HeadForTraining, validation_data=(X, Y)),
        "late_head": late_head,
        "unseeded_random": unseeded_random,
        "lazy_optimizer": lazy_optimizer,
        "lazy_optimizer_eager": lambda: lazy_optimizer(eagerly=True),
        "constant_size": lambda: train(ConstantNoise),
        "stateful": lambda: train(stateful_network),
        "one_example": lambda: error_of(Squeezing, batch_size=2) if STRATEGY else {},
        "other_mistake": lambda: error_of(Mistaken),
    }
)
