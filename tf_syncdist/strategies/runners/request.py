"""Describes one call of `strategy.run`, with everything that its runner needs to know."""

import dataclasses
import enum
from collections.abc import Callable
from typing import Any, Protocol

import numpy as np
import tensorflow as tf

from tf_syncdist.data.batches import rows
from tf_syncdist.data.batches.rows import KeyedBatch, Part
from tf_syncdist.data.elastic_batches import Preparer, Unprepared
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.step.trace_keys import GeneralTrace
from tf_syncdist.tf_internals import graph_adapter, variable_adapter

# TensorFlow's own `Strategy.run`: calls a function with `args` and `kwargs` on each local device.
CallOnDevices = Callable[[Callable, tuple, dict], Any]


class StepKind(enum.Enum):
    """Selects the runner of a step.

    Attributes:
        LOCAL: The step involves no other worker.
        REPLICA: Each worker gets its own part of the global batch.
        ELASTIC: Each worker gets the global batch, and computes the pieces that it is assigned.
    """

    LOCAL = enum.auto()
    REPLICA = enum.auto()
    ELASTIC = enum.auto()


@dataclasses.dataclass(frozen=True)
class StepInput:
    """The arguments of a step. This package's input wraps a batch in a `Part` and a `KeyedBatch`.

    Attributes:
        args: The positional arguments of the step function, without those wrappers.
        kwargs: Its keyword arguments.
        part: The wrapper that has each device's share of the global batch, if any.
        key: The wrapper that says whether the trace has a static batch size, if any.
        unsplit: The batch of a method such as `test_on_batch`, before `with_shares` has split it.
    """

    args: tuple
    kwargs: dict
    part: Part | None = None
    key: KeyedBatch | None = None
    unsplit: Any = None

    @classmethod
    def unwrap(cls, args: tuple, kwargs: dict) -> StepInput:
        """Separates the arguments of `strategy.run` from the wrappers of the first one."""
        key = part = None
        if args and isinstance(args[0], KeyedBatch):
            key, args = args[0], (args[0].batch, *args[1:])
        if args and isinstance(args[0], Part):
            part, args = args[0], (args[0].batch, *args[1:])
        return cls(args, kwargs, part, key)

    @property
    def batch(self) -> Any:
        """The batch, in a step of a Keras method."""
        return self.args[0]

    def wrapped_args(self) -> tuple:
        """Inverts `unwrap`."""
        if not self.args:
            return ()
        first = self.batch if self.part is None else self.part
        if self.key is not None:
            first = self.key._replace(batch=first)
        return (first, *self.args[1:])

    def with_shares(self, devices: int, read_share: Callable[[], float] | None) -> StepInput:
        """Splits the batch of a method such as `train_on_batch`, which bypasses the input pipeline.

        Args:
            devices: The number of this worker's devices.
            read_share: Returns this worker's share of the batch that is being executed, because
                one trace serves batches with different shares. `None` if it has the whole batch.
        """
        if not self.args or self.part is not None or (devices == 1 and read_share is None):
            return self
        share = 1.0
        if read_share is not None:
            spec = tf.TensorSpec((), tf.float32)
            (share,) = graph_adapter.call_python(
                lambda: [np.array(read_share(), np.float32)], [], [spec]
            )
        part = Part(self.batch, share, 0)
        if devices > 1:
            part = rows.for_devices(part, devices)
        args = (part.batch, *self.args[1:])
        return dataclasses.replace(self, args=args, part=part, unsplit=self.batch)

    def undivided_args(self) -> tuple:
        """Returns the arguments with the examples of all of this worker's devices."""
        return (rows.joined(self.batch) if self.unsplit is None else self.unsplit, *self.args[1:])


@dataclasses.dataclass(frozen=True)
class StepRequest:
    """One call of `strategy.run`.

    Attributes:
        kind: Selects the runner.
        fn: The step function, as the caller has passed it.
        input: Its arguments.
        call: The Keras method that takes the step; `None` in a custom loop.
        general_trace: Set if this is an attempt to trace the step for all batch sizes.
        preparer: Preprocesses the examples of an elastic step whose batch is `Unprepared`.
    """

    kind: StepKind
    fn: Callable
    input: StepInput
    call: KerasCall | None
    general_trace: GeneralTrace | None = None
    preparer: Preparer | None = None

    @property
    def keras3_call(self) -> KerasCall | None:
        """`call`, except in legacy Keras, which scales its own losses as a custom loop does."""
        return None if self.call is None or self.call.is_legacy else self.call

    def replica_batch(self, batch: Any) -> Any:
        """Returns tensors or specs that describe what one replica gets of `batch`."""
        if not isinstance(batch, Unprepared):
            return variable_adapter.select_replica(0, batch)
        assert self.preparer is not None
        return self.preparer.spec


class StepRunner(Protocol):
    """Handles the requests of one `StepKind`."""

    def run(self, request: StepRequest) -> Any:
        """Executes the step, or emits it into the current graph, and returns its outputs."""
