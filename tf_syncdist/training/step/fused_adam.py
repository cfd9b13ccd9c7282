"""Adam's update in one pass over memory, in place of some fifteen of Keras'.

Every worker makes the update of all weights, however small its part of a batch is. TensorFlow's
operation computes the same formula. It rounds 1 - beta to other last bits than Keras, but to the
same ones on all workers, which compilers of different machines would not promise.
"""

from collections.abc import Callable, Iterable
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.training.tf_internals import adapter

_CLASSES = (keras.optimizers.Adam, keras.optimizers.AdamW)
_UPDATE_METHODS = ("update_step", "assign", "assign_add", "assign_sub")

# Smaller variables stay in the processor's cache between passes, and keep the bits of plain Keras.
_LEAST_ELEMENTS = 2**14


def update(
    strategy: tf.distribute.Strategy,
    optimizer: Any,
    pairs: Iterable[tuple[Any, tf.Variable]],
    learning_rate: Any,
) -> list[tuple[Any, tf.Variable]]:
    """Updates variables with their gradients as far as possible, and returns the other pairs."""
    if not _has_keras_rule(optimizer) or optimizer.amsgrad:
        return list(pairs)
    others = []
    for gradient, variable in pairs:
        # With several devices, each has its own copy of the gradient.
        if _is_usual(strategy.experimental_local_results(gradient)[0], variable):
            by = _update_of(optimizer, variable)
            strategy.extended.update(variable, by, args=(gradient, learning_rate), group=False)
        else:
            others.append((gradient, variable))
    return others


def _has_keras_rule(optimizer: Any) -> bool:
    """A subclass may have another rule, and a program may replace a method of the update."""
    methods = (getattr(optimizer, name, None) for name in _UPDATE_METHODS)
    return type(optimizer) in _CLASSES and all(
        getattr(method, "__self__", None) is optimizer
        and method.__func__.__globals__["__name__"].startswith("keras.")
        for method in methods
        if method is not None
    )


def _is_usual(gradient: Any, variable: tf.Variable) -> bool:
    return (
        not isinstance(gradient, tf.IndexedSlices)
        and variable.dtype == gradient.dtype == tf.float32
        and (gradient.shape.num_elements() or 0) >= _LEAST_ELEMENTS
    )


def _update_of(optimizer: Any, variable: tf.Variable) -> Callable[[tf.Variable, Any, Any], Any]:
    momentum, velocity = adapter.slots_of_adam(optimizer, variable)

    def apply(variable: tf.Variable, gradient: tf.Tensor, learning_rate: Any) -> Any:
        for used in (variable, momentum, velocity):
            adapter.mark_as_used(used)
        step = tf.cast(optimizer.iterations + 1, tf.float32)
        beta_1, beta_2 = (tf.cast(b, tf.float32) for b in (optimizer.beta_1, optimizer.beta_2))
        return tf.raw_ops.ResourceApplyAdam(
            var=variable.handle,
            m=momentum.handle,
            v=velocity.handle,
            beta1_power=tf.pow(beta_1, step),
            beta2_power=tf.pow(beta_2, step),
            lr=tf.cast(learning_rate, tf.float32),
            beta1=beta_1,
            beta2=beta_2,
            epsilon=tf.cast(optimizer.epsilon, tf.float32),
            grad=gradient,
        )

    return apply
