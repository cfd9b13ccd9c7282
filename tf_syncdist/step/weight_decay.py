"""Makes the weight decay of Keras' optimizers a part of their update.

Keras decays the variables before it all-reduces the gradients, and evaluates the learning rate
again for each variable. Nothing reads the variables in between, so the decay can follow the
all-reduce. It is then traced once, and deferred together with the update.
"""

from collections.abc import Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.tf_internals import optimizer_adapter, variable_adapter
from tf_syncdist.tf_internals.known_code.stock_optimizers import stock_class


def can_postpone(optimizer: Any) -> bool:
    """Returns whether `decay` can replace an optimizer's own weight decay."""
    return stock_class(optimizer) is not None and isinstance(optimizer.weight_decay, int | float)


def decay(optimizer: Any, variables: Sequence[tf.Variable], learning_rate: Any) -> None:
    """Decays those variables that the optimizer does not exclude."""
    factors: dict[tuple[str, tf.DType], tf.Tensor] = {}
    for variable in variables:
        for replica, copy in enumerate(variable_adapter.components(variable)):
            if not optimizer_adapter.uses_weight_decay(optimizer, copy):
                continue
            with tf.device(copy.device):
                key = (copy.device, copy.dtype)
                if key not in factors:
                    rate = variable_adapter.select_replica(replica, learning_rate)
                    # The product of the two small numbers could underflow in float16.
                    dtype = tf.float32 if copy.dtype.size < 4 else copy.dtype
                    factors[key] = tf.cast(rate, dtype) * optimizer.weight_decay
                change = tf.cast(copy.value(), factors[key].dtype) * factors[key]
                copy.assign_sub(tf.cast(change, copy.dtype), read_value=False)
