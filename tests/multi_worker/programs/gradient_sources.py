"""Steps whose optimizer gets something other than the result of one `tape.gradient` call."""

import keras
import tensorflow as tf


def errors(model, x, y):
    return tf.reduce_sum(tf.square(y - model(x)), axis=-1)


def jacobians(model, x, y):
    with tf.GradientTape(persistent=True) as tape:
        each = errors(model, x, y)
    return tape.jacobian(each, model.trainable_variables)


def gradients_of(model, loss):
    with tf.GradientTape() as tape:
        value = loss()
    return tape.gradient(value, model.trainable_variables)


def clipped_per_example(model, x, y):
    return [tf.reduce_mean(tf.clip_by_value(j, -0.5, 0.5), 0) for j in jacobians(model, x, y)]


def summed_jacobian(model, x, y):
    return [0.05 * tf.reduce_sum(j, 0) for j in jacobians(model, x, y)]


def normalized_jacobian(model, x, y):
    return [tf.nn.l2_normalize(tf.reduce_mean(j, 0)) for j in jacobians(model, x, y)]


def private_sgd(model, x, y):
    sums = [tf.reduce_sum(tf.clip_by_value(j, -1e-6, 1e-6), 0) for j in jacobians(model, x, y)]
    return [total + tf.random.normal(total.shape) for total in sums]


def jacobian_of_root(model, x, y):
    with tf.GradientTape(persistent=True) as tape:
        each = errors(model, x, y)
        each /= tf.sqrt(tf.reduce_mean(each))
    return [tf.reduce_mean(j, 0) for j in tape.jacobian(each, model.trainable_variables)]


def contractive(model, x, y):
    def loss():
        with tf.GradientTape() as inner:
            inner.watch(x)
            outputs = model(x)
        slopes = inner.batch_jacobian(outputs, x)
        return tf.reduce_mean(errors(model, x, y)) + 0.1 * tf.reduce_sum(tf.square(slopes))

    return gradients_of(model, loss)


def divided_afterwards(model, x, y):
    sums = gradients_of(model, lambda: tf.reduce_sum(errors(model, x, y)))
    return [total / tf.cast(tf.shape(x)[0], total.dtype) for total in sums]


def by_hand(model, x, y):
    residuals = 0.05 * (model(x) - y)
    return [tf.matmul(x, residuals, transpose_a=True), tf.reduce_sum(residuals, 0)]


def signs_by_hand(model, x, y):
    return [tf.sign(gradient) for gradient in by_hand(model, x, y)]


def symbolic(model, x, y):
    loss = 0.05 * tf.reduce_sum(errors(model, x, y))
    return tf.gradients(loss, [variable.value for variable in model.trainable_variables])


def mapped(map_examples):
    def gradients(model, x, y):
        def of_example(pair):
            found = gradients_of(model, lambda: errors(model, pair[0][None], pair[1][None]))
            return [tf.clip_by_norm(gradient, 0.5) for gradient in found]

        return [tf.reduce_mean(each, 0) for each in map_examples(of_example, (x, y))]

    return gradients


def map_fn(function, elements):
    return tf.map_fn(function, elements, fn_output_signature=[tf.float32] * 2)


def model_with(gradients, units=2):
    class Step(keras.Sequential):
        def train_step(self, data):
            self.optimizer.apply(gradients(self, *data), self.trainable_variables)
            return {}

    hidden = [keras.layers.Dense(units)] if units != 2 else []
    return Step([keras.Input((4,)), *hidden, keras.layers.Dense(2)])


SOURCES = {
    "clipped_per_example": clipped_per_example,
    "summed_jacobian": summed_jacobian,
    "normalized_jacobian": normalized_jacobian,
    "jacobian_of_root": jacobian_of_root,
    "contractive": contractive,
    "divided_afterwards": divided_afterwards,
    "by_hand": by_hand,
    "signs_by_hand": signs_by_hand,
    "symbolic": symbolic,
    "vectorized_map": mapped(tf.vectorized_map),
    "map_fn": mapped(map_fn),
}
