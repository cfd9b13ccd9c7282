"""Turns an iterator that has reached its position into a dataset, for the last transformations."""

from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.data.batches.elements import (
    map_elements,
    map_inline,
    no_autograph,
    python_int,
)
from tf_syncdist.data.batches.skip_budget import SkipProgress
from tf_syncdist.data.seeking.catching_up import CatchUp
from tf_syncdist.tf_internals import input_adapter, subgraphs
from tf_syncdist.tf_internals.datasets import lifetime, nodes


class OpenIterator:
    """An iterator that has read its first element, so that all skipping is done."""

    def __init__(self, dataset: tf.data.Dataset) -> None:
        self._iterator, self._spec = lifetime.iterate(dataset), dataset.element_spec
        specs = input_adapter.flat_tensor_specs(self._spec)
        self._structure = {
            "output_types": [each.dtype for each in specs],
            "output_shapes": [each.shape for each in specs],
        }
        self._read()

    def advance(self, count: int, progress: SkipProgress) -> int:
        """Makes a later element the first one; returns how many `progress` has allowed to skip."""
        done = 0
        for _ in progress.over(range(count)):
            self._read()
            done += 1
        return done

    def _read(self) -> None:
        with tf.device("/CPU:0"):
            self._first = tf.raw_ops.IteratorGetNextAsOptional(
                iterator=lifetime.resource_of(self._iterator), **self._structure
            )
            self.has_ended = not tf.raw_ops.OptionalHasValue(optional=self._first)

    def as_dataset(self, catch_up: CatchUp | None = None) -> tf.data.Dataset:
        """Returns the first element and all others. The dataset reads nothing ahead.

        Args:
            catch_up: Decides how many elements to read for the element with an index. The last of
                them is yielded; with 0, the first element is yielded again.
        """
        # Traced functions are freed only by the garbage collector, so they must not hold `self`.
        spec, structure = self._spec, self._structure

        def read(numbered: tuple) -> tf.Tensor:
            index, (resource, first) = numbered

            def get_next() -> tf.Tensor:
                return tf.raw_ops.IteratorGetNextAsOptional(iterator=resource, **structure)

            if catch_up is None:
                return subgraphs.cheap_cond(index > 0, get_next, lambda: first)
            count = python_int(lambda number: np.int64(catch_up.count_reads(int(number))), index)

            def record(left: np.int64) -> np.int64:
                catch_up.record(int(left))
                return left

            def read_one(left: tf.Tensor, _: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor]:
                optional = get_next()
                with tf.control_dependencies([optional]):
                    left = tf.cond(left > 1, lambda: python_int(record, left - 1), lambda: left - 1)
                return left, optional

            _, last = tf.while_loop(
                lambda left, _: left > 0, read_one, (count, first), parallel_iterations=1
            )
            return last

        def read_and_test(numbered: tuple) -> tuple[tf.Tensor, tf.Tensor]:
            optional = read(numbered)
            return optional, tf.raw_ops.OptionalHasValue(optional=optional)

        def value_of(pair: tuple[tf.Tensor, tf.Tensor]) -> Any:
            tensors = tf.raw_ops.OptionalGetValue(optional=pair[0], **structure)
            return input_adapter.from_flat_tensors(spec, tensors)

        state = tf.data.Dataset.from_tensors((lifetime.resource_of(self._iterator), self._first))
        # A loop needs the thread pool.
        apply = map_inline if catch_up is None else map_elements
        pairs = apply(state.repeat().enumerate(), read_and_test)
        optionals = pairs.take_while(no_autograph(lambda _, has_value: has_value))
        options = tf.data.Options()
        options.autotune.enabled = False
        options.experimental_optimization.apply_default_optimizations = False
        elements = map_inline(optionals, value_of).with_options(options)
        return nodes.keep_alive(elements, self._iterator)
