"""Programs that must train as in one process, or else print why they do not."""

import contextvars

import beside_plain
import keras
import numpy as np
import tensorflow as tf
from beside_plain import STRATEGY, fit, scope, trained
from keras import layers

import tf_syncdist

RANDOM = np.random.default_rng(0)
X, Y = RANDOM.normal(size=(25, 4)).astype("float32"), RANDOM.normal(size=(25, 1)).astype("float32")
IDS = RANDOM.integers(0, 3, (25, 2))
TONES = np.sin(np.arange(128) * (1 + X[:, :1] / 3)) * 10.0 ** (2 * X[:, 1:2])
Dataset = tf.data.Dataset


def compiled(*middle, shape=(4,), kind=keras.Sequential, optimizer=None, **options):
    with scope():
        model = kind([keras.Input(shape), *(make() for make in middle), layers.Dense(1)])
        model.compile(optimizer() if optimizer else keras.optimizers.SGD(0.05), "mse", **options)
    return model


# Layers that mix examples.


def flipping():
    return layers.Lambda(lambda x: x + x[::-1], name="culprit")


def numbering():
    return layers.Lambda(lambda x: x + tf.sin(tf.cast(tf.range(tf.shape(x)[0]), x.dtype)[:, None]))


def on_batch():
    model = compiled(flipping)
    return trained(model, {"loss": [float(model.train_on_batch(X[:8], Y[:8]))]})


def mel():
    def spectrogram():
        return layers.MelSpectrogram(64, 32, sampling_rate=8000, num_mel_bins=4, top_db=30)

    model = compiled(spectrogram, lambda: layers.Rescaling(0.01), layers.Flatten, shape=(128,))
    return fit(model, TONES.astype("float32"), Y, batch_size=8)


# Custom steps.


def attacking(direction):
    class Model(keras.Sequential):
        def train_step(self, data):
            def attack(number, x):
                with tf.GradientTape() as tape:
                    tape.watch(x)
                    loss = tf.reduce_mean((self(x) - data[1]) ** 2)
                return number + 1, x + 0.1 * direction(tape.gradient(loss, x))

            _, x = tf.while_loop(lambda number, _: number < 2, attack, (0, data[0]))
            return super().train_step((x, data[1]))

    return fit(compiled(kind=Model), X[:24], Y[:24], batch_size=8)


def warming_up(**options):
    calls = [0]

    class Model(keras.Sequential):
        def train_step(self, data):
            calls[0] += 1
            return super().train_step((data[0], data[1] * min(1.0, calls[0] / 10)))

    model = compiled(kind=Model, optimizer=lambda: keras.optimizers.Adam(0.05), **options)
    return fit(model, X[:24], Y[:24], batch_size=8)


def initializing():
    class Model(keras.Sequential):
        is_ready = False

        def train_step(self, data):
            if not self.is_ready:
                self.weights[-1].assign([2.0])
                self.is_ready = True
            return super().train_step(data)

    return fit(compiled(kind=Model, run_eagerly=True), X[:8], Y[:8], epochs=1)


def storing_batch_size():
    class Model(keras.Sequential):
        size = 0

        def compute_loss(self, x=None, y=None, y_pred=None, sample_weight=None, training=True):
            self.size = x.shape[0]
            return tf.reduce_sum((y - y_pred) ** 2) / (self.size or 8)

    return fit(compiled(kind=Model), X[:24], Y[:24], batch_size=8)


def counting():
    class Model(keras.Sequential):
        def train_step(self, data):
            return super().train_step(data) | {"positive": tf.math.count_nonzero(data[1] > 0)}

    return fit(compiled(kind=Model), X[:24], Y[:24], batch_size=8)


def unsaved_optimizer():
    """A checkpoint finds an optimizer in a closure, but not one in a context variable."""
    hidden = contextvars.ContextVar("optimizer")
    with scope():
        hidden.set(keras.optimizers.Adam())

    class Model(keras.Sequential):
        def train_step(self, data):
            with tf.GradientTape() as tape:
                loss = tf.reduce_mean(self(data[0]) ** 2)
            hidden.get().apply(tape.gradient(loss, self.trainable_weights), self.trainable_weights)
            return {"loss": loss}

    backup = tf_syncdist.callbacks.BackupAndRestore("backups")
    return fit(compiled(kind=Model), X, Y, epochs=1, callbacks=[backup])


def ftrl():
    def optimizer():
        return keras.optimizers.Ftrl(0.5, initial_accumulator_value=1e-4)

    model = compiled(
        lambda: layers.Embedding(3, 2), layers.Flatten, shape=(2,), optimizer=optimizer
    )
    return fit(model, IDS, Y, batch_size=8)


def clipped_backward():
    @tf.custom_gradient
    def clipped(x):
        return tf.identity(x), lambda upstream: tf.clip_by_value(upstream, -0.05, 0.05)

    def optimizer():
        return keras.optimizers.SGD(0.05, clipnorm=100.0)

    middle = (lambda: layers.Dense(3), lambda: layers.Lambda(clipped))
    return fit(compiled(*middle, optimizer=optimizer), X, Y, batch_size=8)


# Custom loops. The last batch has one example.


def summed(losses, model):
    penalty = tf.nn.scale_regularization_loss(tf.nn.l2_loss(model.weights[0].value))
    return tf.nn.compute_average_loss(losses, global_batch_size=8) + penalty


def loop(reduce, wrap=tf.function, examples=25, middle=(), divisor=1, clip=list, **options):
    model = compiled(*middle, optimizer=lambda: keras.optimizers.SGD(0.05, **options))

    def step(x, y):
        with tf.GradientTape() as tape:
            loss = reduce(keras.losses.mean_squared_error(y, model(x, training=True)), model)
        gradients = [g / divisor for g in tape.gradient(loss, model.trainable_variables)]
        model.optimizer.apply(clip(gradients), model.trainable_variables)
        return tf.linalg.global_norm(gradients)

    batches = (
        Dataset.from_tensor_slices((X, Y)).take(examples).map(lambda x, y: (2 * x, y)).batch(8)
    )
    run = wrap(lambda batch: STRATEGY.run(step, batch) if STRATEGY else step(*batch))
    for batch in STRATEGY.experimental_distribute_dataset(batches) if STRATEGY else batches:
        run(batch)
    return trained(model, {}) | {
        "is_finite": all(np.isfinite(w).all() for w in model.get_weights())
    }


def mean(losses, model):
    return tf.reduce_mean(losses)


def replicas():
    return STRATEGY.num_replicas_in_sync if STRATEGY else 1


# Input.


def with_policy(dataset, policy):
    options = tf.data.Options()
    options.experimental_distribute.auto_shard_policy = policy
    return dataset.with_options(options)


def from_function(examples):
    def batches(context):
        data = Dataset.from_tensor_slices((X, Y)).take(examples)
        shard = data.shard(context.num_input_pipelines, context.input_pipeline_id)
        return shard.batch(context.get_per_replica_batch_size(8)).repeat()

    if STRATEGY is None:
        return fit(compiled(), batches(tf.distribute.InputContext()), steps_per_epoch=3)
    return fit(compiled(), STRATEGY.distribute_datasets_from_function(batches), steps_per_epoch=3)


def distributed_before_fit():
    batches = Dataset.from_tensor_slices((X, Y)).take(23).batch(8)
    return fit(compiled(), STRATEGY.experimental_distribute_dataset(batches), epochs=1)


def short_own_batch():
    own = Dataset.from_tensor_slices((X, Y)).skip(8 * STRATEGY.worker_index)
    batches = own.take(5 + 3 * STRATEGY.worker_index).batch(4).repeat()
    data = with_policy(batches, tf.data.experimental.AutoShardPolicy.OFF)
    return fit(compiled(), data, steps_per_epoch=4)


beside_plain.main(
    {
        "flipping": lambda: fit(compiled(flipping), X[:4], Y[:4], batch_size=2, epochs=1),
        "flipping_looped": lambda: fit(compiled(flipping, steps_per_execution=2), X, Y),
        "flipping_eager": lambda: fit(compiled(flipping, run_eagerly=True), X, Y),
        "flipping_on_batch": on_batch,
        "looped": lambda: fit(compiled(steps_per_execution=3), X, Y, batch_size=8),
        "mel": mel,
        "signs_in_loop": lambda: attacking(tf.sign),
        "gradient_in_loop": lambda: attacking(tf.identity),
        "counting": counting,
        "warming_up": warming_up,
        "warming_up_eager": lambda: warming_up(run_eagerly=True),
        "initializing": initializing,
        "storing_batch_size": storing_batch_size,
        "ftrl": ftrl,
        "unsaved_optimizer": unsaved_optimizer,
        "clipped_backward": clipped_backward,
        "loop": lambda: loop(summed),
        "loop_normalized": lambda: loop(summed, middle=[layers.BatchNormalization]),
        "loop_divided_gradients": lambda: loop(mean, examples=24, divisor=replicas()),
        "loop_mean": lambda: loop(mean, examples=24),
        "loop_regularizer": lambda: loop(
            lambda losses, model: (
                tf.reduce_sum(losses) + 0.1 * tf.reduce_sum(model.weights[0] ** 2)
            ),
            wrap=lambda step: step,
        ),
        "loop_clipped": lambda: loop(summed, clipnorm=1.0),
        "loop_uneven": lambda: loop(lambda losses, model: mean(losses, model) / replicas()),
        "loop_global_norm": lambda: loop(summed, clip=lambda g: tf.clip_by_global_norm(g, 0.2)[0]),
        "loop_norms": lambda: loop(
            summed, wrap=lambda step: step, clip=lambda gs: [tf.clip_by_norm(g, 0.2) for g in gs]
        ),
        "loop_values": lambda: loop(
            summed, divisor=2, clip=lambda gs: [tf.clip_by_value(g, -0.1, 0.1) for g in gs]
        ),
        "numbering": lambda: fit(compiled(numbering), X, Y, batch_size=8),
        "from_function": lambda: from_function(24),
        "from_function_uneven": lambda: from_function(23),
        "distributed_before_fit": distributed_before_fit,
        "short_own_batch": short_own_batch,
    }
)
