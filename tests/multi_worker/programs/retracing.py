"""Trains on batches whose size and length change, so that the step is traced several times."""

import beside_plain
import keras
import numpy as np
import task
import tensorflow as tf
from beside_plain import STRATEGY, fit, scope, trained
from keras import layers

RANDOM = np.random.default_rng(0)


def batch(size, length=3):
    labels = [RANDOM.normal(size=(size, length, 1)).astype("float32") for _ in range(2)]
    return RANDOM.integers(0, 9, (size, length), "int32"), tuple(labels)


# After a full batch comes every remainder, starting with the one that only one worker notices.
SIZES = (8, 7, 6, 5, 4, 3, 2, 1, 8)
FIXED_LENGTH = [batch(size) for size in SIZES]
ANY_LENGTH = [batch(size, 3 + number % 3) for number, size in enumerate((8, *SIZES))]
ARRAYS = batch(23)


def tagger(**options):
    """Has a sparse gradient, all-reduces in both passes, and a logged loss for each output."""
    with scope():
        tokens = keras.Input((None,), dtype="int32")
        hidden = layers.Dense(4, "tanh")(layers.Embedding(9, 4)(tokens))
        hidden = layers.BatchNormalization(synchronized=True)(hidden)
        model = keras.Model(tokens, tuple(layers.Dense(1, name=name)(hidden) for name in "ab"))
        model.compile("sgd", ("mse", "mse"), **options)
    return model


def dataset(batches):
    labels = tf.TensorSpec([None, None, 1])
    spec = (tf.TensorSpec([None, None], tf.int32), (labels, labels))
    found = tf.data.Dataset.from_generator(lambda: iter(batches), output_signature=spec)
    return found.apply(tf.data.experimental.assert_cardinality(len(batches)))


def on_batches():
    model = tagger()
    logs = [model.train_on_batch(*each, return_dict=True) for each in FIXED_LENGTH]
    return trained(model, {name: [float(each[name]) for each in logs] for name in logs[0]})


def custom_loop(reduces_itself):
    """Each worker's `tf.function` relaxes its shapes by what that worker has seen."""
    model = tagger()

    def replica_step(tokens, labels):
        with tf.GradientTape() as tape:
            outputs = model(tokens, training=True)
            loss = sum(tf.reduce_sum((a - b) ** 2) for a, b in zip(outputs, labels, strict=True))
        gradients = tape.gradient(loss, model.trainable_variables)
        if not reduces_itself:
            return model.optimizer.apply(gradients, model.trainable_variables)
        if STRATEGY:
            gradients = tf.distribute.get_replica_context().all_reduce("SUM", gradients)
        for variable, gradient in zip(model.trainable_variables, gradients, strict=True):
            variable.assign_sub(0.01 * tf.convert_to_tensor(gradient))

    @tf.function(reduce_retracing=True)
    def step(data):
        return STRATEGY.run(replica_step, data) if STRATEGY else replica_step(*data)

    data = dataset(FIXED_LENGTH[:3])
    for each in STRATEGY.experimental_distribute_dataset(data) if STRATEGY else data:
        step(each)
    return trained(model, {})


def squeezed_loss():
    """The analysis knows the rank after `squeeze` only if the batch size is static."""

    def root_mean_square(labels, outputs):
        return tf.sqrt(tf.reduce_mean(tf.square(tf.squeeze(outputs) - tf.squeeze(labels))))

    class Model(keras.Sequential):
        def compute_loss(self, x, y, y_pred, sample_weight=None, training=True):
            return root_mean_square(y, y_pred)

    with scope():
        model = Model([keras.Input((3,)), layers.Dense(1)])
        model.compile("sgd")
    return fit(model, ARRAYS[0].astype("float32"), ARRAYS[1][0][:, 0], batch_size=8)


def regression(function, data, after_batch=lambda model: None):
    with scope():
        custom = layers.Lambda(function, output_shape=(2,))
        model = keras.Sequential([keras.Input((3,)), layers.Dense(2), custom, layers.Dense(1)])
        model.compile(keras.optimizers.SGD(1e-3, momentum=0.9), "mse")
    callback = keras.callbacks.LambdaCallback(on_train_batch_end=lambda _, logs: after_batch(model))
    return fit(model, data.batch(8), callbacks=[callback])


ROWS = tf.data.Dataset.from_tensor_slices((ARRAYS[0].astype("float32"), ARRAYS[1][0][:, 0]))


def branches_on_size():
    """In one process, only the short last batch skips the activation."""
    return regression(lambda x: x if x.shape[0] is None else tf.tanh(x), ROWS)


class UnlistedSettings(dict):
    def __iter__(self):
        raise NotImplementedError

    items = keys = values = __iter__


def changed_unreadable():
    """In one process, only the short last batch gets the new value."""
    settings = UnlistedSettings(scale=1.0)
    return regression(lambda x: settings["scale"] * x, ROWS, lambda _: settings.update(scale=0.1))


def long_fit():
    """It has a static trace besides, and only the short last batch gets the new momentum."""
    with scope():
        model = keras.Sequential([keras.Input((3,)), layers.Dense(2), layers.Dense(1)])
        model.compile(keras.optimizers.SGD(1e-3, momentum=0.9), "mse")
    callback = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda _, logs: setattr(model.optimizer, "momentum", 0.1),
        on_epoch_end=lambda epoch, logs: setattr(model, "stop_training", epoch == 2),
    )
    return fit(model, ROWS.batch(8), epochs=1000, callbacks=[callback])


def chief_traces_prediction():
    def predict(model):
        if not STRATEGY or STRATEGY.is_chief:
            model.make_predict_function()
            assert model.predict_function.__name__
            model.predict_function([tf.ones([2, 3])])

    return regression(tf.tanh, ROWS, predict)


def gradient_needs_size():
    """Only the backward pass fails without a static size, which all of these batches have."""

    @tf.custom_gradient
    def doubled(x):
        return 2 * x, lambda upstream: upstream * tf.fill(x.shape, 2.0)

    return regression(lambda x: doubled(x), ROWS.take(16))


def independent_functions():
    """Two `tf.function`s share no variable, and a different one starts late on each worker."""

    def updater(network, is_slow):
        optimizer = keras.optimizers.SGD(0.01)

        @tf.function
        def update(x):
            x = task.slowly(x, 0.05 * is_slow)
            with tf.GradientTape() as tape:
                loss = tf.reduce_mean(network(x) ** 2)
            optimizer.apply(tape.gradient(loss, network.weights), network.weights)

        return update

    class Agent(keras.Model):
        def train_step(self, x):
            for update in updates:
                update(x)
            return {}

    worker = STRATEGY.worker_index if STRATEGY else 0
    with scope():
        model = Agent()
        model.networks = [keras.Sequential([keras.Input((3,)), layers.Dense(1)]) for _ in range(2)]
        updates = [updater(each, number == worker) for number, each in enumerate(model.networks)]
        # Only a strategy builds this unused optimizer, so it must have no slots.
        model.compile("sgd")
    return fit(model, ARRAYS[0].astype("float32"), batch_size=8)


beside_plain.main(
    {
        "every_remainder": lambda: fit(tagger(), dataset(FIXED_LENGTH)),
        "any_length": lambda: fit(tagger(), dataset(ANY_LENGTH)),
        "two_steps_at_once": lambda: fit(tagger(steps_per_execution=2), dataset(ANY_LENGTH)),
        "on_batches": on_batches,
        "custom_loop": lambda: custom_loop(reduces_itself=False),
        "own_all_reduce": lambda: custom_loop(reduces_itself=True),
        "squeezed_loss": squeezed_loss,
        "branches_on_size": branches_on_size,
        "changed_unreadable": changed_unreadable,
        "long_fit": long_fit,
        "chief_traces_prediction": chief_traces_prediction,
        "gradient_needs_size": gradient_needs_size,
        "independent_functions": independent_functions,
    }
)
