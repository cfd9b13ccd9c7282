"""The call of a `keras.Model` method that is in progress.

Keras does not tell a strategy which method is using it: `fit`, `evaluate` and `predict` all
distribute their input through the same function.
"""

import contextlib
import contextvars
import dataclasses
from collections.abc import Callable, Iterator
from typing import Any

from tf_syncdist.data.batches.rows import Part, shapes_in
from tf_syncdist.data.call_input import CallInput
from tf_syncdist.tf_internals import input_adapter, variable_adapter
from tf_syncdist.tf_internals.replacing import replaced_here
from tf_syncdist.worker.evaluation.metric_states import overrides

TRAINING_METHODS = ("fit", "train_on_batch")


@dataclasses.dataclass(eq=False)
class KerasCall(CallInput):
    """One call of a model's method. `CallInput` has its arguments and the state of its input.

    Attributes:
        batch_spec: Tensors or specs like one replica's batch, once the input is known.
        global_batch_size: The usual number of examples in a training batch, if it is known.
        failed_batch_size: The size of the global batch for which a step has raised, if known.
        static_batch_size: The usual size, if the `element_spec` of the training input has it.
        first_shapes: The shapes in a full batch of a Python input, which Keras has inspected.
        doubt: Why a divided training step may differ from that of one process, if it may.
        is_judged: Whether the step was analyzed before its input was divided.
        is_undivided: Whether every worker computes the whole batch, because of that doubt.
        combines_logs: Whether the workers combine their logs after each batch.
        around_trace: Returns the context in which to trace a step of inference for a batch.
        cleanup: Is closed when the method returns.
    """

    batch_spec: Any = None
    global_batch_size: int | None = None
    failed_batch_size: int | None = None
    static_batch_size: int | None = None
    first_shapes: list[tuple] = dataclasses.field(default_factory=list)
    doubt: str = ""
    is_judged: bool = False
    is_undivided: bool = False
    combines_logs: bool = False
    around_trace: Callable[[Any], contextlib.AbstractContextManager] = contextlib.nullcontext
    cleanup: contextlib.ExitStack = dataclasses.field(default_factory=contextlib.ExitStack)

    def replica_batch_size(self, replicas_in_update: int) -> int | None:
        """Returns the number of examples that a replica has of a full batch, if that is known."""
        size = self.global_batch_size or self.batch_size
        is_divided = self.trains and not self.is_undivided
        return size and -(-size // (int(replicas_in_update) if is_divided else 1))

    @contextlib.contextmanager
    def recording_first_shapes(self) -> Iterator[None]:
        """Returns a context that sets `first_shapes` when Keras inspects the training input."""

        def record(original: Callable, batches: list) -> Any:
            if not self.has_input:
                # One of them may be the short last batch.
                self.first_shapes = max(map(shapes_in, batches), key=_num_examples)
            return original(batches)

        with replaced_here(input_adapter.DATA_ADAPTER_UTILS, input_adapter.SPEC_OF_BATCHES, record):
            yield

    def record_failure(self, batch: Any) -> None:
        """Records the batch of a step that has raised, which may be shorter than the others."""
        if isinstance(batch, Part) and batch.extent is not None:
            self.failed_batch_size = variable_adapter.select_replica(0, batch.extent).shape[0]

    @property
    def trains(self) -> bool:
        return self.method in TRAINING_METHODS

    @property
    def is_standard(self) -> bool:
        """Whether the model trains with Keras' own `train_step`."""
        return self.trains and not overrides(self.model, "train_step")


def _num_examples(shapes: list[tuple]) -> int:
    return next((shape[0] or 0 for shape in shapes if shape), 0)


_current: contextvars.ContextVar[KerasCall | None] = contextvars.ContextVar(
    "tf_syncdist_keras_call", default=None
)


def current() -> KerasCall | None:
    """Returns the innermost call in progress; `None` in a custom loop."""
    return _current.get()


def is_local() -> bool:
    """Returns whether a non-training Keras call, such as `evaluate`, is in progress.

    Its steps involve no other worker.
    """
    call = _current.get()
    return call is not None and not call.trains


def in_progress(call: KerasCall) -> contextlib.AbstractContextManager:
    """Returns a context that records `call` as the running Keras call, which `current` returns."""
    return _current.set(call)
