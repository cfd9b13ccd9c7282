"""The callbacks that are added to every `fit`, and `model.stop_training` during one."""

import contextlib
import weakref
from collections.abc import Iterator, Sequence
from typing import Any, Protocol

import keras
import tensorflow as tf

from tf_syncdist.training.job.stopping import Stopping
from tf_syncdist.training.keras_hooks.keras_call import KerasCall
from tf_syncdist.training.tf_internals import adapter, epoch_iterators

# In place of a first epoch: the `fit` does one batch of its last epoch, to fetch the others' model.
ONE_BATCH = -1


class FitEvents(Protocol):
    """What `FitCallback` reports; see `FitHooks`."""

    def begin_fit(self, call: KerasCall, epochs: int, steps_per_epoch: int | None) -> int | None:
        """Starts a `fit`; returns the epoch to start at, or `None` to leave that to Keras.

        It returns `ONE_BATCH` if the worker must only resync.
        """

    def begin_epoch(self, call: KerasCall, epoch: int) -> None: ...

    def end_batch(self) -> None: ...

    def end_epoch(self) -> None: ...


class FitCallback(keras.callbacks.Callback):
    """Reports the progress of a `fit`, after all of the program's callbacks have been called."""

    def __init__(self, events: FitEvents, call: KerasCall) -> None:
        super().__init__()
        self._events = events
        self._call = call
        self._does_one_batch = False

    def on_train_begin(self, logs: dict | None = None) -> None:
        epochs = self.params["epochs"]
        first = self._events.begin_fit(self._call, epochs, self.params.get("steps"))
        self._does_one_batch = first == ONE_BATCH
        if self._does_one_batch:
            first = max(0, epochs - 1)
        if first is not None:
            epoch_iterators.set_initial_epoch(self.model, min(first, epochs))

    def on_train_end(self, logs: dict | None = None) -> None:
        if self._does_one_batch:
            # As far as the program can tell, nothing has stopped this `fit`.
            self.model.stop_training = False

    def on_train_batch_end(self, batch: int, logs: dict | None = None) -> None:
        if self._does_one_batch:
            self.model.stop_training = True
        else:
            self._events.end_batch()

    def on_epoch_begin(self, epoch: int, logs: dict | None = None) -> None:
        self._events.begin_epoch(self._call, epoch)

    def on_epoch_end(self, epoch: int, logs: dict | None = None) -> None:
        self._events.end_epoch()


_stopping_of: weakref.WeakKeyDictionary[Any, Stopping] = weakref.WeakKeyDictionary()


@contextlib.contextmanager
def added(
    call: KerasCall,
    first: Sequence[keras.callbacks.Callback],
    last: Sequence[keras.callbacks.Callback],
) -> Iterator[None]:
    """Returns a context that adds callbacks to a `fit`: `first` before the user's, `last` after."""
    model, callbacks = call.model, call.arguments.get("callbacks")
    if not isinstance(callbacks, keras.callbacks.CallbackList):
        call.arguments["callbacks"] = [*first, *tf.nest.flatten(callbacks or []), *last]
        yield
        return
    params = (callbacks.params or {}) | {"epochs": call.arguments.get("epochs", 1)}
    for callback in (*first, *last):
        callback.set_model(model)
        callback.set_params(params)
    # Keras uses such a list as it is, and the program may use it again.
    with adapter.changed(callbacks, {"callbacks": [*first, *callbacks.callbacks, *last]}):
        yield


@contextlib.contextmanager
def stopping_together(model: Any, stopping: Stopping) -> Iterator[None]:
    """Lets all workers stop a `fit` after the same step."""
    with contextlib.ExitStack() as stack:
        _stopping_of[model] = stopping
        stack.callback(_stopping_of.pop, model)
        # Keras would keep the first epoch for the next `fit`.
        stack.callback(epoch_iterators.set_initial_epoch, model, None)
        yield
    vars(model)["stop_training"] = stopping.stopped


class StopTraining:
    """A descriptor for `model.stop_training` that stops all workers after the same step.

    Assigning it requests a stop; reading it returns the job's decision. A callback cannot do this,
    because a signal handler or another thread may set the attribute just before Keras reads it.
    """

    def __get__(self, model: Any, owner: type) -> Any:
        if model is None:
            return self
        stopping = _stopping_of.get(model)
        if stopping is not None:
            return stopping.stopped
        try:
            return vars(model)["stop_training"]
        except KeyError:
            raise AttributeError("stop_training") from None

    def __set__(self, model: Any, value: bool) -> None:
        vars(model)["stop_training"] = value
        stopping = _stopping_of.get(model)
        if stopping is not None:
            stopping.request(value)
