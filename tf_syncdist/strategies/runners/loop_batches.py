"""Detects a custom loop in which all workers pass the same batch to `strategy.run`.

Workers send fingerprints of a few steps' arguments, without waiting. The aggregator compares them
as it does those of input pipelines. Equal arguments cause a warning, because a step may select its
own examples from them. They are an error if the script has declared its input to be per-worker.
"""

import contextlib
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.data.job_inputs import describe_own
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.tf_internals import graph_adapter, variable_adapter
from tf_syncdist.transport.wire.messages import INPUT_BRANCHES, LOOP_ARGUMENTS

# The first steps are compared, and then one in each interval, because another loop may follow.
_FIRST_STEPS, _INTERVAL = 6, 128
_MAX_TENSORS = 32


class LoopBatches:
    """Reports the arguments of a custom loop's training steps.

    Args:
        send: Sends a message to the aggregator.
        count_steps: Returns the number of completed steps of the job.

    Attributes:
        own_input: The key of the latest input that should give each worker other examples, if any.
    """

    def __init__(
        self, send: Callable[[pb.FirstBatch], None], count_steps: Callable[[], int]
    ) -> None:
        self._send, self._count_steps = send, count_steps
        self.own_input: int | None = None
        self._eager_steps = 0
        self._has_update = False
        with tf.init_scope(), tf.device("/CPU:0"):
            self._graph_steps = variable_adapter.plain_variable(0, dtype=tf.int64, trainable=False)

    @contextlib.contextmanager
    def comparing(self, arguments: Any) -> Iterator[None]:
        """Wraps a call of `strategy.run`, and reports its arguments if it updates a model."""
        self._has_update = False
        yield
        if self._has_update:
            self.after_step(arguments)

    def record_update(self) -> None:
        self._has_update = True

    def after_step(self, arguments: Any) -> None:
        """Reports the arguments if that is due; in a graph, emits the operations that do so."""
        if tf.executing_eagerly():
            self._eager_steps += 1
            if _is_due(self._eager_steps):
                self._report(*map(np.asarray, _arrays_in(arguments)))
        elif tensors := list(filter(tf.is_tensor, _arrays_in(arguments))):

            def report() -> None:
                graph_adapter.call_python(self._report, tensors, [])

            with tf.device("/CPU:0"):
                is_due = _is_due(self._graph_steps.assign_add(1))
            tf.cond(is_due, report, lambda: None)

    def _report(self, *arrays: np.ndarray) -> list[np.ndarray]:
        message = pb.FirstBatch(
            input=LOOP_ARGUMENTS if self.own_input is None else self.own_input * INPUT_BRANCHES,
            batch=self._count_steps(),
            tensors=map(describe_own, arrays),
            summary=pb.InputSummary(is_per_worker=True),
            is_own=self.own_input is not None,
        )
        self._send(message)
        return []


def _is_due(step: Any) -> Any:
    return (step <= _FIRST_STEPS) | (step % _INTERVAL < 1)


def _arrays_in(arguments: Any) -> list[Any]:
    """Returns the tensors and arrays in the arguments of the first local replica."""
    arrays = []
    for leaf in tf.nest.flatten(variable_adapter.select_replica(0, arguments)):
        if isinstance(leaf, tf.RaggedTensor | tf.SparseTensor):
            arrays += tf.nest.flatten(leaf, expand_composites=True)
        elif isinstance(leaf, tf.Tensor) and leaf.dtype.is_numpy_compatible:
            arrays.append(leaf)
        elif isinstance(leaf, np.ndarray) and leaf.dtype != object:
            arrays.append(leaf)
    return arrays[:_MAX_TENSORS]
