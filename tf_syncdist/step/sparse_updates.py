"""Updates only the rows of an embedding table that have a gradient.

This equals the dense update exactly if a zero gradient changes neither a row nor its slots. Among
Keras' optimizers, that holds for SGD without momentum and for Adagrad. Keras applies weight decay,
constraints and moving averages separately, so they still cover the whole table.
"""

from collections.abc import Callable, Container, Iterable
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.step import clipping, table_rows
from tf_syncdist.tf_internals import optimizer_adapter, variable_adapter
from tf_syncdist.tf_internals.known_code.stock_optimizers import is_stock, stock_class

REPEATED_IDS = (
    "the optimizer gets one summed gradient per embedding row. If an id occurs several times in a "
    "batch, single-process Keras squares or clips each occurrence separately, so its result can "
    "differ. No action is needed: this is the update of a dense gradient. For a comparison with "
    'one process, see "Repeated ids" in docs/embeddings.md'
)

# These optimizers only add multiples of a gradient to other values, so they sum repeated rows.
_LINEAR_IN_GRADIENT = (keras.optimizers.Lion, keras.optimizers.SGD)

# Updates an optimizer's slots for some rows, and returns what to subtract from these rows.
_Rule = Callable[[Any, tf.Variable, tf.IndexedSlices, tf.Tensor], tf.Tensor]


def update(
    optimizer: Any,
    pairs: Iterable[tuple[Any, tf.Variable]],
    learning_rate: Any,
    densified: Container[int] = (),
) -> list[tuple[Any, tf.Variable]]:
    """Applies sparse gradients where that is exact; returns the remaining pairs.

    These are dense, unless the optimizer has its own update code. As in one process, that code gets
    the sparse gradient, which it may treat differently from a dense one, as a lazy Adam does.

    Each sparse gradient must be the result of an all-reduce, in which no row occurs twice. An eager
    all-reduce returns dense ones instead; `densified` has the `id`s of the variables whose
    gradients were sparse before it.
    """
    rule, is_custom = _rule_of(optimizer), not is_stock(optimizer)
    remaining = []
    for gradient, variable in pairs:
        if rule and isinstance(gradient, tf.IndexedSlices) and gradient.dtype == variable.dtype:
            change = rule(optimizer, variable, gradient, tf.cast(learning_rate, variable.dtype))
            _add_to_rows(variable, gradient.indices, -change)
        elif is_custom:
            # Accumulated gradients are dense in one process too.
            if id(variable) in densified and not optimizer.gradient_accumulation_steps:
                gradient = table_rows.to_sparse(gradient)
            # The aggregator returns a table in full if most of its rows are used.
            remaining.append((table_rows.without_zero_rows(gradient), variable))
        else:
            remaining.append((table_rows.to_dense(gradient, variable.shape), variable))
    return remaining


def supports(optimizer: Any) -> bool:
    """Returns whether an optimizer's sparse gradients can be applied without making them dense."""
    inner = getattr(optimizer, "inner_optimizer", optimizer)
    return _rule_of(optimizer) is not None or not is_stock(inner)


def depends_on_occurrences(optimizer: Any) -> bool:
    """Returns whether, in one process, an update may change if repeated rows are summed first."""
    optimizer = getattr(optimizer, "inner_optimizer", optimizer)
    if optimizer.gradient_accumulation_steps:
        return False  # Keras sums the rows itself.
    return clipping.clips(optimizer) or stock_class(optimizer) not in _LINEAR_IN_GRADIENT


def _rule_of(optimizer: Any) -> _Rule | None:
    kind = stock_class(optimizer)
    if kind is keras.optimizers.SGD and optimizer.momentum == 0:
        return _sgd
    # Otherwise the dense update of an unused row is 0 / 0.
    if kind is keras.optimizers.Adagrad and optimizer.initial_accumulator_value + optimizer.epsilon:
        return _adagrad
    return None


def _sgd(
    optimizer: Any, variable: tf.Variable, gradient: tf.IndexedSlices, learning_rate: tf.Tensor
) -> tf.Tensor:
    return gradient.values * learning_rate


def _adagrad(
    optimizer: Any, variable: tf.Variable, gradient: tf.IndexedSlices, learning_rate: tf.Tensor
) -> tf.Tensor:
    accumulator = optimizer_adapter.slot_of(optimizer, variable, "accumulator")
    accumulated = _add_to_rows(accumulator, gradient.indices, tf.square(gradient.values))
    return learning_rate * gradient.values / tf.sqrt(accumulated + optimizer.epsilon)


def _add_to_rows(variable: tf.Variable, indices: tf.Tensor, values: tf.Tensor) -> tf.Tensor:
    """Adds values to distinct rows of a variable, and returns the new rows."""
    tables = variable_adapter.components(variable)
    variable_adapter.mark_as_used(variable)

    # In one function, the operations stay together when an elastic step is split into stages.
    @tf.function(autograph=False)
    def scatter() -> tf.Tensor:
        # A gather overlaps the cache misses in a large table, while a scatter-add waits for each.
        rows = tf.gather(tables[0].read_value(), indices) + values
        for table in tables:
            tf.raw_ops.ResourceScatterUpdate(resource=table.handle, indices=indices, updates=rows)
            # A scatter makes every later read copy the variable, and Keras reads a table before it
            # gathers from it. With that undone, a scatter copies only if a reader holds the value.
            tf.raw_ops.DisableCopyOnRead(resource=table.handle)
        return rows

    return scatter.get_concrete_function()()
