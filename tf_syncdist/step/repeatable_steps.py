"""Keeps an optimizer's state unchanged until the backward pass has succeeded.

With automatic shares, a worker repeats a step that has run out of memory. TensorFlow could
otherwise count the iteration, or accumulate the first gradients, before that failure.
"""

from typing import Any

import tensorflow as tf

from tf_syncdist.step import table_rows
from tf_syncdist.tf_internals import optimizer_adapter, variable_adapter


def order_writes_after(optimizer: Any, gradients: list) -> list:
    """Makes the optimizer's own writes wait for all of `gradients`; returns those to pass to it."""
    computed = list(filter(tf.is_symbolic_tensor, map(table_rows.values_of, gradients)))
    if not computed:
        return gradients
    with tf.control_dependencies(computed):
        # TensorFlow orders a variable's write after the reads that were traced before it.
        for copy in variable_adapter.components(optimizer_adapter.step_counter_of(optimizer).value):
            copy.read_value()
        if not optimizer.gradient_accumulation_steps:
            return gradients
        return [
            None if g is None else table_rows.with_values(g, tf.identity(table_rows.values_of(g)))
            for g in gradients
        ]
