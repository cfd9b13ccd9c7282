"""Removes the documented differences between one process and workers, which would hide others.

`tf-syncdist verify` reports these differences. The functions patch Keras for the rest of the
process.
"""

from __future__ import annotations

import functools
import inspect
from typing import Any

import keras
import tensorflow as tf

_EPSILON = 1e-3


def raise_optimizer_epsilon() -> None:
    """Makes adaptive optimizers sensitive to the scale of gradients, and not to their rounding.

    With the default, they would hide a gradient that is too large by the number of workers, and
    would turn the rounding error of a zero gradient into a full update.
    """
    for optimizer in (keras.optimizers.Adam, keras.optimizers.RMSprop):
        _set_after_init(optimizer, epsilon=_EPSILON)


def sum_repeated_rows() -> None:
    """Gives plain Keras' optimizers one summed gradient per embedding row, as workers do."""
    apply = keras.optimizers.Optimizer.apply

    @tf.autograph.experimental.do_not_convert
    def apply_dense(self: Any, grads: Any, trainable_variables: Any = None) -> Any:
        dense = [None if grad is None else tf.convert_to_tensor(grad) for grad in grads]
        return apply(self, dense, trainable_variables)

    keras.optimizers.Optimizer.apply = apply_dense


def _set_after_init(cls: type, **attributes: Any) -> None:
    original = cls.__init__

    @functools.wraps(original)
    def init(self: Any, *args: Any, **kwargs: Any) -> None:
        original(self, *args, **kwargs)
        for name, value in attributes.items():
            setattr(self, name, value)

    # Keras reads the signature to save a layer's arguments.
    init.__signature__ = inspect.signature(original)
    cls.__init__ = init
