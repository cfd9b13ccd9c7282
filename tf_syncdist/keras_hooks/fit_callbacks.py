"""The callbacks that are added to every `fit`, and `model.stop_training` during one."""

import contextlib
import weakref
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Protocol

import keras
import tensorflow as tf

from tf_syncdist.cluster import departures
from tf_syncdist.keras_hooks.generator_pauses import GeneratorPauses
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.tf_internals import epoch_iterators, overriding
from tf_syncdist.worker import fatal_errors
from tf_syncdist.worker.decisions import LocalDecisions

_BEGIN_HOOKS = (
    "set_model",
    "on_train_begin",
    "on_epoch_begin",
    "on_batch_begin",
    "on_train_batch_begin",
)


def acts_before_step(callback: keras.callbacks.Callback) -> bool:
    """Returns whether a callback overrides a hook that runs before the first step."""
    inherited = [getattr(keras.callbacks.Callback, name) for name in _BEGIN_HOOKS]
    hooks = (getattr(callback, name) for name in _BEGIN_HOOKS)
    return any(getattr(hook, "__func__", None) not in inherited for hook in hooks)


class FitEvents(Protocol):
    """The events of a `fit`, before or after the script's callbacks have handled them."""

    def begin_fit(self, epochs: int, steps_per_epoch: int | None) -> int | None:
        """Returns the epoch to start at, or `None` to leave that to Keras."""

    def before_epoch_begin(self, epoch: int) -> None: ...

    def after_epoch_begin(self, epoch: int) -> None: ...

    def before_batch_begin(self) -> None: ...

    def after_batch_begin(self, batch: int) -> None: ...

    def before_batch_end(self) -> None: ...

    def after_batch(self, batch: int, logs: dict | None) -> None: ...

    def before_epoch_end(self, epoch: int, logs: dict | None) -> None: ...

    def after_epoch_end(self, epoch: int, logs: dict | None) -> None: ...

    def before_train_end(self, logs: dict | None) -> None: ...


class FirstCallback(keras.callbacks.Callback):
    """Precedes the script's callbacks.

    Attributes:
        is_in_script: Whether those are running, as `LastCallback` has not had the event yet.
    """

    def __init__(self, events: FitEvents, pauses: GeneratorPauses | None = None) -> None:
        super().__init__()
        self._events, self._pauses = events, pauses or GeneratorPauses()
        self.is_in_script = False

    def leave_script(self) -> None:
        self.is_in_script = False
        self._pauses.after_hook()

    def on_train_begin(self, logs: dict | None = None) -> None:
        self.is_in_script = True

    on_test_begin = on_test_end = on_train_begin

    def on_epoch_begin(self, epoch: int, logs: dict | None = None) -> None:
        self._events.before_epoch_begin(epoch)
        self._pauses.before_epoch_hook()
        self.is_in_script = True

    def on_train_batch_begin(self, batch: int, logs: dict | None = None) -> None:
        self._events.before_batch_begin()
        self._pauses.before_batch_hook()
        self.is_in_script = True

    def on_train_batch_end(self, batch: int, logs: dict | None = None) -> None:
        self._events.before_batch_end()
        self._pauses.before_batch_hook()
        self.is_in_script = True

    def on_epoch_end(self, epoch: int, logs: dict | None = None) -> None:
        self._events.before_epoch_end(epoch, logs)
        self._pauses.before_epoch_hook()
        self.is_in_script = True

    def on_train_end(self, logs: dict | None = None) -> None:
        self._events.before_train_end(logs)
        self.is_in_script = True


class LastCallback(keras.callbacks.Callback):
    """Follows the script's callbacks."""

    def __init__(self, events: FitEvents, first: FirstCallback) -> None:
        super().__init__()
        self._events, self._first = events, first

    def on_test_begin(self, logs: dict | None = None) -> None:
        self._first.leave_script()

    on_test_end = on_test_begin

    def on_train_begin(self, logs: dict | None = None) -> None:
        self._first.leave_script()
        epochs = self.params["epochs"]
        first = self._events.begin_fit(epochs, self.params.get("steps"))
        if first is not None:
            epoch_iterators.set_initial_epoch(self.model, min(first, epochs))

    def on_epoch_begin(self, epoch: int, logs: dict | None = None) -> None:
        self._first.leave_script()
        self._events.after_epoch_begin(epoch)

    def on_train_batch_begin(self, batch: int, logs: dict | None = None) -> None:
        self._first.leave_script()
        self._events.after_batch_begin(batch)

    def on_train_batch_end(self, batch: int, logs: dict | None = None) -> None:
        self._first.leave_script()
        self._events.after_batch(batch, logs)

    def on_epoch_end(self, epoch: int, logs: dict | None = None) -> None:
        self._first.leave_script()
        self._events.after_epoch_end(epoch, logs)


@contextlib.contextmanager
def marking_errors(first: FirstCallback, is_chief: Callable[[], bool]) -> Iterator[None]:
    """Marks an exception that one of the script's callbacks raises on the chief."""
    departures.record(has_callback_error=False)
    try:
        yield
    except Exception as error:
        if first.is_in_script and is_chief():
            fatal_errors.mark_callback_error(error)
        raise


_stopping_of: weakref.WeakKeyDictionary[Any, LocalDecisions] = weakref.WeakKeyDictionary()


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
    with overriding.changed(callbacks, {"callbacks": [*first, *callbacks.callbacks, *last]}):
        yield


@contextlib.contextmanager
def stopping_together(model: Any, stopping: LocalDecisions) -> Iterator[None]:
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
            stopping.request_stop(value)
