"""Redirects the batches of Keras' own `evaluate` or `predict` loop to `Windows`."""

import abc
import contextlib
from collections.abc import Callable
from typing import Any

import keras

from tf_syncdist.propagation.slices import layout_of
from tf_syncdist.training.inference import encoding
from tf_syncdist.training.inference.window_exchange import WindowExchange
from tf_syncdist.training.inference.windows import ShardResults, Windows
from tf_syncdist.training.keras_hooks.fit_hooks import FitHooks
from tf_syncdist.training.tf_internals import adapter


class DividedLoop(ShardResults):
    """One divided call. Keras still checks the arguments, reads the input and runs the callbacks.

    Attributes:
        function_name: The attribute of the model that Keras calls for each execution.
    """

    function_name: str

    def __init__(self, hooks: FitHooks, model: keras.Model, exchange: WindowExchange) -> None:
        self._hooks, self._model, self._exchange = hooks, model, exchange
        self._replacements = contextlib.ExitStack()
        self._function: Any = None
        # Stays `None` if the call is not divided.
        self._windows: Windows | None = None

    @abc.abstractmethod
    def run(self, arguments: dict[str, Any]) -> Any:
        """Runs Keras' `evaluate` or `predict` with sharded batches, and returns its result."""

    @abc.abstractmethod
    def _inspect(self, batches: list[Any]) -> tuple[str, Any]:
        """Returns why the inference step cannot be sharded, or "", and describes its outputs."""

    def _replace(self, function: Callable, **others: Callable) -> None:
        """Temporarily sets the model's step function to `function`, and attributes to `others`.

        Closing `_replacements` restores them.
        """
        self._function = getattr(self._model, self.function_name)
        attributes = {self.function_name: function, **others}
        self._replacements.enter_context(adapter.changed(self._model, attributes))

    def _offer(self, batches: list[Any]) -> bool:
        """Hands Keras' next batches to sharded inference; returns `False` if it is not in use."""
        # A trace caches its loss analysis with the model's own function.
        with adapter.changed(self._model, {self.function_name: self._function}):
            if self._windows is None and self._exchange.is_open:
                self._begin(batches)
            if self._windows is not None:
                self._windows.add(batches)
                return True
        self._replacements.close()
        return False

    def _begin(self, batches: list[Any]) -> None:
        """Starts sharded inference if the step allows it and all workers have the same model.

        The models are compared this late because callbacks may have swapped their weights.
        """
        why_not, results = self._inspect(batches)
        if why_not:
            self._exchange.withdraw(why_not)
            return
        model = encoding.model_checksum(self._model, self.function_name == "test_function")
        self._exchange.exchange(layout_of([self.function_name, results, model]))
        if self._exchange.is_open:
            self._windows = Windows(self._exchange, self)

    def _end(self) -> None:
        """Restores the patched model attributes, and exchanges the last batches' results."""
        self._replacements.close()
        if self._windows is not None:
            self._windows.end_window(is_last=True)
