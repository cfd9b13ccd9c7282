"""Redirects the batches of Keras' own `evaluate` or `predict` loop to `Windows`."""

import abc
import contextlib
from collections.abc import Callable
from typing import Any

import keras

from tf_syncdist.hashing import stable_hash
from tf_syncdist.keras_hooks.fit_hooks import FitHooks
from tf_syncdist.strategies.inference import checksums
from tf_syncdist.strategies.inference.windows import Windows
from tf_syncdist.tf_internals import overriding
from tf_syncdist.worker.evaluation.shard_exchange import ShardExchange, ShardResults

_OTHER_MODEL = (
    "the workers' models differ in their weights, layers, losses or metrics. Build the same model "
    "on every worker; after a custom training loop, call `strategy.synchronize()`"
)


class DividedLoop(abc.ABC):
    """One divided call. Keras still checks the arguments, reads the input and runs the callbacks.

    Attributes:
        function_name: The attribute of the model that Keras calls for each execution.
    """

    function_name: str

    def __init__(self, hooks: FitHooks, model: keras.Model, exchange: ShardExchange) -> None:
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

    @abc.abstractmethod
    def _compute(self, batches: list[Any]) -> None:
        """Runs the model on `batches`, and adds the results to the current shard."""

    @abc.abstractmethod
    def _begin_results(self) -> ShardResults:
        """Returns the accumulator for the shards, once the call is known to be divided."""

    def _replace(self, function: Callable, **others: Callable) -> None:
        """Temporarily sets the model's step function to `function`, and attributes to `others`.

        Closing `_replacements` restores them.
        """
        self._function = getattr(self._model, self.function_name)
        attributes = {self.function_name: function, **others}
        self._replacements.enter_context(overriding.changed(self._model, attributes))

    def _offer(self, batches: list[Any]) -> bool:
        """Hands Keras' next batches to sharded inference; returns `False` if it is not in use."""
        # A trace caches its loss analysis with the model's own function.
        with overriding.changed(self._model, {self.function_name: self._function}):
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
        model = checksums.model_checksum(self._model, self.function_name == "test_function")
        worker = self._hooks.worker
        self._exchange.batch_seconds = worker.controller.measurements.speed.forward_seconds
        self._exchange.compare(stable_hash([self.function_name, results, model]), _OTHER_MODEL)
        if self._exchange.is_open:
            self._windows = Windows(
                self._exchange, self._compute, self._begin_results(), worker.turn_policy
            )

    def _end(self) -> None:
        """Restores the patched model attributes, and exchanges the last batches' results."""
        self._replacements.close()
        if self._windows is not None:
            self._windows.end_window(is_last=True)
