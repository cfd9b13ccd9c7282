"""A step is separated from its update, so that XLA can compile the rest."""

import keras
import tensorflow as tf

from tf_syncdist.step.stages import update_marker


def test_an_update_of_watched_variables_can_be_separated_for_xla() -> None:
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
    model.compile("sgd")
    variables = [variable.value for variable in model.trainable_variables]
    model.optimizer.build(variables)

    def step(x: tf.Tensor) -> None:
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(model(x))
        watched = tape.watched_variables()
        model.optimizer.apply(tape.gradient(loss, watched), watched)

    @tf.function(jit_compile=True)
    def gradients(x: tf.Tensor) -> list:
        return update_marker.without_update(model, step, x)[1].outputs()

    kernel, bias = gradients(tf.constant([[1.0, 2.0], [3.0, 4.0]]))
    assert (kernel.numpy().tolist(), bias.numpy().tolist()) == ([[4.0], [6.0]], [2.0])
