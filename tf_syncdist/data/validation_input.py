"""Reads the validation data of a `fit` in the workers' common order, whole or in shards."""

import numpy as np
import tensorflow as tf

from tf_syncdist.data import sharding
from tf_syncdist.data.batches.assignment import Assignment
from tf_syncdist.data.batches.elements import python_int
from tf_syncdist.data.batches.fingerprints import Sampler, describe
from tf_syncdist.data.division import divider
from tf_syncdist.data.division.rules import Rules
from tf_syncdist.data.division.streams import RandomStreams
from tf_syncdist.data.order.input_order import InputOrder
from tf_syncdist.data.order.ordered_pipeline import OrderedPipeline
from tf_syncdist.tf_internals import variable_adapter


class ValidationInput:
    """The validation data of one `fit`, as one worker reads it.

    Attributes:
        first_batch: A fingerprint of the first batch of the whole data, once a shard has been read.
    """

    def __init__(self, order: InputOrder, worker: int, num_workers: int) -> None:
        self._order, self._worker, self._num_workers = order, worker, num_workers
        self.first_batch = 0
        # The `Assignment.turns` of the shard being read. As a variable, it needs no new pipeline.
        with tf.init_scope(), tf.device("/CPU:0"):
            self._turns = variable_adapter.plain_variable([True], shape=[None], trainable=False)
        self._divided: tuple[OrderedPipeline, tf.data.Dataset] | None = None

    def whole(self, data: tf.data.Dataset, epoch: int) -> tf.data.Dataset:
        """Returns all batches in the order of an epoch; `data` itself if that order is fixed."""
        return OrderedPipeline(self._order, data).for_pass(data, epoch)

    def shard(
        self, data: tf.data.Dataset, count: int | None, turns: tuple[bool, ...], epoch: int
    ) -> tf.data.Dataset:
        """Returns one shard, which may be empty. It is valid until the next call.

        Args:
            data: The batches. Only those of the first call count.
            count: How many of them to use, if that is known. Only the first value counts.
            turns: A cycle that says for consecutive batches whether they belong to the shard.
            epoch: Selects the order.
        """
        if self._divided is None:
            self._divided = self._divide(data, count)
        pipeline, batches = self._divided
        self._turns.assign(turns)
        return pipeline.for_pass(batches, epoch).take(-1 if any(turns) else 0)

    def _divide(
        self, data: tf.data.Dataset, count: int | None
    ) -> tuple[OrderedPipeline, tf.data.Dataset]:
        is_all = count in (None, int(data.cardinality()))
        data = sharding.in_order(data if is_all else data.take(count))
        pipeline = OrderedPipeline(self._order, data)
        # With seeded random numbers, validation must see the values of one process.
        rules = Rules(data, pipeline.randomness, self._order.may_divide_python, defers_seeded=False)
        assignment = Assignment(1, self._worker, self._num_workers, turns=self._turns)
        streams = RandomStreams(self._worker)
        request = divider.DivisionRequest(assignment, streams, probe=self._probe)
        return pipeline, divider.divide(rules, request).dataset.prefetch(1)

    def _probe(
        self,
        number: tf.Tensor,
        raw: Sampler,
        prepared: Sampler | None = None,
        hasher: Sampler | None = None,
    ) -> tf.Tensor:
        """Adds graph ops that fingerprint the first batch, to compare it across workers."""
        sampler = prepared or raw
        return tf.cond(number == 0, lambda: python_int(self._record, *sampler()), lambda: number)

    def _record(self, *tensors: np.ndarray) -> np.int64:
        self.first_batch = sum(describe(tensor).hash for tensor in tensors)
        return np.int64(0)
