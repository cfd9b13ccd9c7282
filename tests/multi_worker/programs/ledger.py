"""A model whose weights record which examples each update has used, and with which weight."""

import keras
import numpy as np
import tensorflow as tf

IDS, UPDATES = 400, 64


class Ledger(keras.Model):
    """Row i of its weight is the gradient of update i: the weight of each example in the loss."""

    def __init__(self):
        super().__init__()
        self.uses = self.add_weight(shape=(UPDATES, IDS), initializer="zeros")

    def call(self, ids):
        row = self.uses[tf.cast(self.optimizer.iterations, "int32")]
        return tf.reduce_sum(tf.one_hot(tf.cast(ids, "int32"), IDS) * row, 1)

    def clear(self):
        for variable in (self.uses, self.optimizer.iterations):
            variable.assign(tf.zeros_like(variable))

    def updates(self):
        """Returns the examples of each update, as pairs of an ID and its weight."""
        rows = self.uses.numpy()[: int(self.optimizer.iterations)].astype(float).round(4)
        return [[(int(i), row[i]) for i in np.flatnonzero(row)] for row in rows]


class Negative(keras.losses.Loss):
    def call(self, _, output):
        return -output


def compiled(strategy, **options):
    with strategy.scope():
        model = Ledger()
        model.compile(keras.optimizers.SGD(1.0), Negative(), **options)
        model.optimizer.build(model.trainable_variables)
    return model


def arrays(ids):
    return np.asarray(ids, "int32"), np.zeros(len(ids), "float32")


def examples(ids):
    return tf.data.Dataset.from_tensor_slices(arrays(ids))


def with_policy(dataset, name):
    options = tf.data.Options()
    policy = getattr(tf.data.experimental.AutoShardPolicy, name)
    options.experimental_distribute.auto_shard_policy = policy
    return dataset.with_options(options)
