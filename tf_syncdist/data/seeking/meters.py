"""Dataset transformations that report to Python how far they have read."""

from collections.abc import Callable
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.data.batches.elements import (
    after,
    map_elements,
    map_inline,
    no_autograph,
    python_int,
)
from tf_syncdist.data.batches.skip_budget import Meter, SkipBudget
from tf_syncdist.tf_internals import input_adapter, variable_adapter
from tf_syncdist.tf_internals.datasets import nodes


def skipping(dataset: tf.data.Dataset, count: int, budget: SkipBudget) -> tf.data.Dataset:
    """Like `dataset.skip(count)`, but raises an `InvalidArgumentError` if `budget` is stopped.

    Ending the dataset instead would take a `take_while`, which is slower than reading a record.
    """
    if not count:
        return dataset
    with tf.device("/CPU:0"):
        done, is_stopped = (
            variable_adapter.plain_variable(np.int64(0), trainable=False) for _ in range(2)
        )

    def choose(number: tf.Tensor) -> tf.Tensor:
        choice = is_stopped.read_value()
        # A choice precedes its element, so `number` elements are complete.
        return after(choice, done.assign(number - choice, read_value=False))

    # Each element is counted, because the speed may change at any of them.
    counted = map_inline(tf.data.Dataset.range(count + 1), choose)
    choices = counted.concatenate(tf.data.Dataset.from_tensors(np.int64(0)).repeat())
    # Unlike `zip`, a choice from one dataset needs no function call for the later elements.
    paced = tf.data.Dataset.choose_from_datasets([dataset], choices)
    budget.add(Meter(count, lambda: int(done.numpy()), lambda: is_stopped.assign(1)))
    return nodes.keep_alive(paced.skip(count), choices, done, is_stopped)


def counting(dataset: tf.data.Dataset, report: Callable[[int], None]) -> tf.data.Dataset:
    """Returns the same elements, and reports their number whenever a pass ends."""
    with tf.device("/CPU:0"):
        count = variable_adapter.plain_variable(np.int64(0), trainable=False)

    def add(element: Any) -> Any:
        return after(element, count.assign_add(1, read_value=False))

    def send(length: np.int64) -> np.int64:
        report(int(length))
        return np.int64(0)

    def end_pass(_: tf.Tensor) -> tf.Tensor:
        return count.assign(python_int(send, count.read_value())) > 0

    counted = map_inline(dataset, add)
    nothing = tf.data.Dataset.range(1).filter(no_autograph(end_pass))
    pairs = tf.data.Dataset.zip((nothing, placeholders(dataset.element_spec)))
    return nodes.keep_alive(counted.concatenate(map_elements(pairs, lambda pair: pair[1])), count)


def placeholders(spec: Any) -> tf.data.Dataset:
    """Returns endless elements of a structure. They are invalid, so no function may get them."""

    def tensor(each: tf.TensorSpec) -> tf.Tensor:
        shape = [size or 0 for size in each.shape] if each.shape.rank else []
        if each.dtype == tf.variant:
            return tf.broadcast_to(tf.raw_ops.OptionalNone(), shape)
        return tf.zeros(shape, each.dtype)

    specs = input_adapter.flat_tensor_specs(spec)
    with tf.device("/CPU:0"):
        variant = tf.raw_ops.TensorDataset(
            components=list(map(tensor, specs)), output_shapes=[each.shape for each in specs]
        )
    return tf.data.experimental.from_variant(variant, spec).repeat()
