"""Evaluates a model in shards, and merges the states of its metrics."""

import itertools
import weakref
from collections.abc import Iterator
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.propagation.variable_names import unnumbered
from tf_syncdist.strategies.inference.divided_loop import DividedLoop
from tf_syncdist.tf_internals import layer_adapter, variable_adapter
from tf_syncdist.worker.evaluation.metric_shards import MetricShards
from tf_syncdist.worker.evaluation.metric_states import MetricStates

# By `test_function`, which `compile` replaces: the metrics, and why they cannot be merged, or "".
_analyses: weakref.WeakKeyDictionary[Any, tuple[MetricStates, str]] = weakref.WeakKeyDictionary()


class DividedEvaluation(DividedLoop):
    """One call of `strategy.evaluate`."""

    function_name = "test_function"

    _states: MetricStates
    _shards: MetricShards

    def run(self, arguments: dict[str, Any]) -> Any:
        def begin(logs: Any = None) -> None:
            self._replace(self._step, **{layer_adapter.METRICS_OR_LOGS: self._final_logs})

        last = keras.callbacks.LambdaCallback(on_test_begin=begin)
        callbacks = [*tf.nest.flatten(arguments["callbacks"] or []), last]
        with self._replacements:
            return self._model.evaluate(**arguments | {"callbacks": callbacks})

    def _step(self, iterator: Iterator) -> Any:
        batches = [next(iterator), *itertools.islice(iterator, self._model.steps_per_execution - 1)]
        # The progress bar must not show the metrics of a single shard.
        return {} if self._offer(batches) else self._function(iter(batches))

    def _final_logs(self, logs: Any) -> Any:
        self._end()
        if self._windows is None:
            return getattr(self._model, layer_adapter.METRICS_OR_LOGS)(logs)
        return self._shards.logs(self._hooks.worker.epochs)

    def _inspect(self, batches: list[Any]) -> tuple[str, Any]:
        if self._function not in _analyses:
            _analyses[self._function] = self._analyze(batches[0])
        self._states, why_not = _analyses[self._function]
        if why_not:
            return why_not, None
        return "", [(unnumbered(v.name), v.shape.as_list()) for v in self._states.variables]

    def _analyze(self, batch: Any) -> tuple[MetricStates, str]:
        model, states = self._model, MetricStates(self._hooks.tracer)
        # Some metrics create their variables only when the step is traced.
        why_not = states.inspect_step(model, batch)
        why_not = states.inspect(model) or why_not
        if not all(variable_adapter.is_sync_on_read(v.value) for v in model.metrics_variables):
            why_not = why_not or "a metric was created outside of `strategy.scope()`"
        if states.is_random:
            why_not = why_not or "the model draws random numbers during evaluation"
        return states, why_not

    def _begin_results(self) -> MetricShards:
        self._shards = MetricShards(self._model, self._states)
        return self._shards

    def _compute(self, batches: list[Any]) -> None:
        self._function(iter(batches))
