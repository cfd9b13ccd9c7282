"""Lets a training callback call `predict_function` or `test_function` itself.

`predict` and `evaluate` apply a deferred update when they begin, so the graphs that they trace do
not, and no variable notices the use of a cached trace. If the callback causes the first trace, the
strategy must not take it for a step of the `fit` that is in progress.
"""

import contextlib
from collections.abc import Callable
from typing import Any

import keras

from tf_syncdist.step.step_tracing import StepTracer
from tf_syncdist.tf_internals import graph_adapter


class AfterUpdate:
    """A function of Keras that sees the last update. It has the attributes of that function.

    Args:
        function: The function.
        model: Its model.
        tracer: The strategy's tracer.
        as_inference: Returns a context in which the strategy traces no training step.
    """

    def __init__(
        self,
        function: Any,
        model: keras.Model,
        tracer: StepTracer,
        as_inference: Callable[[], contextlib.AbstractContextManager],
    ) -> None:
        self.__wrapped__, self._model, self._tracer = function, model, tracer
        self._as_inference = as_inference

    @property
    def _may_have_pending_update(self) -> bool:
        return not (self._tracer.capabilities.updates_at_once or self._tracer.stays_local())

    def __getattr__(self, name: str) -> Any:
        if name.startswith("_") and name not in ("__name__", "__qualname__"):
            raise AttributeError(name)
        return getattr(self.__wrapped__, name)

    @graph_adapter.own_code
    def __call__(self, *args: Any, **kwargs: Any) -> Any:
        if self._may_have_pending_update:
            for variable in self._model.variables:
                self._tracer.apply_deferred_update(variable.value)
        with self._as_inference():
            return self.__wrapped__(*args, **kwargs)

    def get_concrete_function(self, *args: Any, **kwargs: Any) -> Any:
        if self._may_have_pending_update and self._tracer.controller is not None:
            for variable in self._model.variables:
                self._tracer.forbid_deferral(variable.value, "a concrete function of the model")
        with self._as_inference():
            return self.__wrapped__.get_concrete_function(*args, **kwargs)
