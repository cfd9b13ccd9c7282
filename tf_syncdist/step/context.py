"""Thread-local state of the step that is being traced or executed."""

import contextlib
import threading
from collections.abc import Iterator
from typing import Any

import tensorflow as tf

from tf_syncdist.loss_weighting.replica_weighting import ReplicaWeighting
from tf_syncdist.step.traced_step import TracedStep


class ThreadState(threading.local):
    """Thread-local attributes. TensorFlow traces each replica on a separate thread."""

    @contextlib.contextmanager
    def changed(self, **values: Any) -> Iterator[None]:
        """Overrides attributes for the duration of the context."""
        before = {name: getattr(self, name) for name in values}
        vars(self).update(values)
        try:
            yield
        finally:
            vars(self).update(before)


class StepContext(ThreadState):
    """The step in progress.

    Attributes:
        site: The step; `None` outside of `strategy.run`.
        replica_weighting: How the losses of its replicas add up; `None` in a custom loop.
        piece: In an elastic job, the index of the piece of the batch that stands for a replica.
        extent: The batch's `Part.extent`, if only the step sees it, as with `steps_per_execution`.
        is_probe: Whether the trace is only analyzed, and never executed.
        is_inference: On a device's own thread, whether the step is one of `evaluate` or `predict`.
        is_undivided: Whether the first device computes the whole batch, and the others nothing.
    """

    site: TracedStep | None = None
    replica_weighting: ReplicaWeighting | None = None
    piece: tf.Tensor | None = None
    extent: tf.Tensor | None = None
    is_probe: bool = False
    is_inference: bool = False
    is_undivided: bool = False
