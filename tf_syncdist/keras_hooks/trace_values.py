"""Gives the traces that one process would not make the Python values of those that it would.

One process traces a step for the first batch, and again whenever a further dimension of the batch
changes. It never sees what a callback assigns to a Python attribute in between. A worker also
traces when the size of its part changes, and when it has been restarted.
"""

import collections
import contextlib
import dataclasses
import threading
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import keras
import tensorflow as tf

from tf_syncdist.cluster import departures
from tf_syncdist.keras_hooks import step_values
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.tf_internals import variable_adapter
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.worker.worker import Worker

# The job's state keeps the latest of these for workers that join later.
_TRACE = Collective("values of a trace", pb.WAIT_FOR_NONE, pinned=12)
_KINDS = ("train", "test", "predict")


class _Trace(NamedTuple):
    """One of the traces that one process makes.

    Attributes:
        varied: The positions of the dimensions that it leaves open.
        values: The Python values that it has read.
        is_own: Whether this process has made it at the same time.
    """

    varied: frozenset[int]
    values: dict[str, Any]
    is_own: bool


@dataclasses.dataclass
class _Function:
    """The traces of one kind of step, and the dimensions of its first batch."""

    first: tuple[int, ...] = ()
    traces: list[_Trace] = dataclasses.field(default_factory=list)


class TraceValues:
    """Follows a model's steps from the point at which its train function is created."""

    def __init__(self, worker: Worker, model: keras.Model) -> None:
        self._worker, self._model, self._fit = worker, model, worker.lifecycle.number
        may_restart = departures.job_has_restarts() is not False
        self._is_shared = may_restart or worker.session.config.elastic
        self._initial = step_values.read(model) if self._is_shared else {}
        self._functions: dict[str, _Function] = collections.defaultdict(_Function)
        # This worker's first part of each size of the global batch.
        self._first_parts: dict[int, int] = {}
        self._known: set[tuple] = set()

    def for_training(
        self, dimensions: Sequence[int], part: int
    ) -> contextlib.AbstractContextManager | None:
        """Returns the context in which to trace the step for a batch; `None` if it needs none.

        Args:
            dimensions: The size of the global batch, and then the other dimensions of its tensors.
            part: How many of its examples this worker computes.
        """
        if (key := (*dimensions, part)) in self._known:
            return None
        self._known.add(key)
        is_first_part = self._first_parts.setdefault(dimensions[0], part) == part
        return self._context("train", dimensions, is_first_part)

    def for_inference(self, kind: str, batch: Any) -> contextlib.AbstractContextManager:
        """Returns the context for a trace of the step for "test" or "predict"."""
        leaves = tf.nest.flatten(variable_adapter.select_replica(0, batch))
        shapes = (leaf.shape for leaf in leaves if isinstance(leaf, tf.Tensor) and leaf.shape.rank)
        dimensions = [-1 if size is None else size for shape in shapes for size in shape]
        context = self._context(kind, dimensions, True) if self._is_shared else None
        return context or contextlib.nullcontext()

    def _context(
        self, kind: str, dimensions: Sequence[int], is_first_part: bool
    ) -> contextlib.AbstractContextManager | None:
        self._adopt()
        function = self._functions[kind]
        function.first = function.first or tuple(dimensions)
        pairs = enumerate(zip(function.first, dimensions, strict=False))
        varied = frozenset(position for position, (first, size) in pairs if first != size)
        trace = next((trace for trace in function.traces if varied <= trace.varied), None)
        if trace is None:
            return self._recording(kind, varied.union(*(each.varied for each in function.traces)))
        if trace.is_own and is_first_part:
            return None
        return step_values.setting(self._model, trace.values)

    @contextlib.contextmanager
    def _recording(self, kind: str, varied: frozenset[int]) -> Iterator[None]:
        worker, function = self._worker, self._functions[kind]
        before, number = step_values.read(self._model), len(function.traces)
        yield
        # What the trace itself changes, such as a flag for its first call, must stay as it is.
        own = step_values.changes(before, step_values.read(self._model))
        values = {path: value for path, value in before.items() if path not in own}
        function.traces.append(_Trace(varied, values, is_own=True))
        # A session runs one collective at a time, and the job may have ended after the `fit`.
        may_send = (
            worker.lifecycle.current and threading.current_thread() is threading.main_thread()
        )
        if self._is_shared and may_send:
            changed = step_values.changes(self._initial, values)
            message = self._fit, kind, number, function.first, sorted(varied), changed, [*own]
            index = worker.controller.run, _KINDS.index(kind), self._fit, number
            # While it waits, this worker may read its variables for a peer that is catching up.
            with tf.init_scope():
                worker.session.collectives.broadcast(_TRACE.at(None, *index), message)

    def _adopt(self) -> None:
        """Learns of the traces that the job has made without this worker."""
        step, session = self._worker.controller.step, self._worker.session
        has_joined_late = session.started is not None and session.started.in_progress
        if not (step.is_ahead or step.lag.resume_at or has_joined_late):
            return
        for fit, kind, number, first, varied, changed, own in session.collectives.pinned_values(
            _TRACE
        ):
            function = self._functions[kind]
            if (fit, number) == (self._fit, len(function.traces)):
                values = {p: v for p, v in (self._initial | changed).items() if p not in own}
                function.first = function.first or tuple(first)
                function.traces.append(_Trace(frozenset(varied), values, is_own=False))
