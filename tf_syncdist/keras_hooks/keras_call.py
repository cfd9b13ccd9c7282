"""The call of a `keras.Model` method that is in progress.

Keras does not tell a strategy which method is using it: `fit`, `evaluate` and `predict` all
distribute their input through the same function.
"""

import contextlib
import contextvars
import dataclasses
from collections.abc import Iterator
from typing import Any

import keras

from tf_syncdist.data.batches.rows import Part
from tf_syncdist.data.call_input import CallInput
from tf_syncdist.tf_internals import adapter

TRAINING_METHODS = ("fit", "train_on_batch")


@dataclasses.dataclass(eq=False)
class KerasCall(CallInput):
    """One call of a model's method. `CallInput` has its arguments and the state of its input.

    Attributes:
        batch_spec: Tensors or specs like one replica's batch, once the input is known.
        global_batch_size: The usual number of examples in a training batch, if it is known.
        failed_batch_size: The size of the global batch for which a step has raised, if known.
        static_batch_size: The usual size, if the `element_spec` of the training input has it.
        cleanup: Is closed when the method returns.
    """

    batch_spec: Any = None
    global_batch_size: int | None = None
    failed_batch_size: int | None = None
    static_batch_size: int | None = None
    cleanup: contextlib.ExitStack = dataclasses.field(default_factory=contextlib.ExitStack)

    def replica_batch_size(self, replicas_in_update: int) -> int | None:
        """Returns the number of examples that a replica has of a full batch, if that is known."""
        size = self.global_batch_size or self.batch_size
        return size and -(-size // (int(replicas_in_update) if self.trains else 1))

    def record_failure(self, batch: Any) -> None:
        """Records the batch of a step that has raised, which may be shorter than the others."""
        if isinstance(batch, Part) and batch.extent is not None:
            self.failed_batch_size = adapter.select_replica(0, batch.extent).shape[0]

    @property
    def trains(self) -> bool:
        return self.method in TRAINING_METHODS

    @property
    def is_standard(self) -> bool:
        """Whether the model trains with Keras' own `train_step`."""
        return self.trains and not has_custom_step(self.model)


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


@contextlib.contextmanager
def in_progress(call: KerasCall) -> Iterator[None]:
    """Returns a context that records `call` as the running Keras call, which `current` returns."""
    token = _current.set(call)
    try:
        yield
    finally:
        _current.reset(token)


def has_custom_step(model: keras.Model) -> bool:
    """Returns whether a model's class or the program has replaced Keras' own `train_step`."""
    return type(model).train_step is not keras.Model.train_step or "train_step" in vars(model)
