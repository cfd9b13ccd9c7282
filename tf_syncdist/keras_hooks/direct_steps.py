"""Calls the traced training step directly while consecutive batches have the same shapes.

For every call, `tf.function` derives the type of the batch, looks up the matching trace and binds
the arguments. That is a large part of the step of a small model, and more workers do not shorten
it. The batches of one iterator share their structure and dtypes, so equal shapes always select the
same trace.
"""

import contextlib
import dataclasses
import functools
import itertools
import weakref
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.data.batches.rows import Part
from tf_syncdist.data.iterators import FitIterator
from tf_syncdist.keras_hooks import keras_call
from tf_syncdist.keras_hooks.fit_hooks import TRACE_VALUES, FitHooks
from tf_syncdist.keras_hooks.trace_values import TraceValues
from tf_syncdist.loss_weighting import planning
from tf_syncdist.step.trace_keys import GeneralTrace, TraceKeys, dimensions_of
from tf_syncdist.tf_internals import graph_adapter, layer_adapter, overriding, variable_adapter
from tf_syncdist.tf_internals.known_code import stock_steps

# TensorFlow warns if many of the last ten calls that it has seen were traced. So it must see this
# many calls after each trace, or a program that compiles several models would get a false warning.
_CALLS_AFTER_TRACE = 10
# A static batch size shortens a step by 2 to 3 %, and a trace takes about as long as 50 steps.
_STEPS_WORTH_A_TRACE = 2000


@dataclasses.dataclass
class _Streak:
    """Consecutive batches with the same shapes, and the direct call for them once it is known."""

    shapes: list | None
    is_resolved: bool = False
    call: Callable[[list], Any] | None = None


def make_train_function(
    hooks: FitHooks, original: Callable, model: keras.Model, /, *args: Any, **kwargs: Any
) -> Any:
    """Patches `Model.make_train_function` so that steps bypass `tf.function` dispatch overhead.

    It wraps each new function that Keras creates.
    """
    previous = model.train_function
    result = original(model, *args, **kwargs)
    if model.train_function is not previous:
        step = layer_adapter.step_function_of(model.train_function)
        values = None
        if step is not None:
            is_static = functools.partial(planning.needs_static_size, model)
            read_settings = functools.partial(stock_steps.settings_of, model)
            keys = TraceKeys(is_static, read_settings) if hooks.keys_traces else None
            values = TraceValues(hooks.worker, model) if hooks.keys_traces else None
            model.train_function = _with_direct_calls(
                hooks, model.train_function, step, keys, values, int(model.steps_per_execution)
            )
        elif model.run_eagerly:
            steps = int(model.steps_per_execution)
            model.train_function = functools.partial(_eagerly, hooks, model.train_function, steps)
        if hooks.worker.has_rounds and hooks.tracer.all_reduces_gradients:
            model.train_function = _with_global_logs(hooks, model, model.train_function)
        if values is not None:
            vars(model.train_function)[TRACE_VALUES] = values
    return result


def _with_global_logs(hooks: FitHooks, model: keras.Model, train_function: Callable) -> Callable:
    repeats = hooks.worker.controller.repeats
    update = repeats.new_update()

    @graph_adapter.own_code
    def train(iterator: Any) -> Any:
        call = keras_call.current()
        if call is None or call.model is not model:
            return train_function(iterator)
        repeats.update = update
        logs = train_function(iterator)
        return hooks.logs_in_fit(model, logs, call.combines_logs) if call.method == "fit" else logs

    return train


def _take_steps(hooks: FitHooks, step: Callable, iterator: FitIterator, count: int) -> Any:
    logs = hooks.take_step(step, next(iterator))
    for batch in itertools.islice(iterator, count - 1):
        logs = hooks.take_step(step, batch)
    return logs


def _eagerly(hooks: FitHooks, train_function: Callable, count: int, iterator: Any) -> Any:
    if not isinstance(iterator, FitIterator):
        return train_function(iterator)
    return _take_steps(hooks, lambda batch: train_function(iter([batch])), iterator, count)


def _choose_first_trace(hooks: FitHooks, step: Any, keys: TraceKeys, first: Any) -> None:
    """Traces `step` for all sizes, and lets a long `fit` trace it for its usual size too."""
    _trace_for_all_sizes(hooks, step, keys, first)
    call = keras_call.current()
    if call is None or call.total_steps <= _STEPS_WORTH_A_TRACE:
        return
    # XLA compiles for each size anyway, and with a cutoff, the size may change in every step.
    has_steady_parts = hooks.worker.has_rounds and hooks.worker.session.config.repeats_rounds
    if has_steady_parts and not call.model.jit_compile:
        keys.specialize(first)


def _trace_for_all_sizes(hooks: FitHooks, step: Any, keys: TraceKeys, first: Any) -> None:
    """Traces `step` with an unknown batch size, and uses that for all batches if it is exact."""
    is_global = hooks.is_elastic or hooks.tracer.replicas_in_update == 1
    is_single_part = isinstance(first, Part) and isinstance(first.share, tf.Tensor)
    is_worth_trying = keys.has_only_stock_code or (hooks.changes_shares and is_single_part)
    if not (_is_dense(first) and (is_global or is_single_part) and is_worth_trying):
        return
    attempt = GeneralTrace(first.batch if isinstance(first, Part) else first)
    # A step that needs a static size can raise anything. The static trace reports other errors.
    with contextlib.suppress(Exception), overriding.changed(hooks, {"general_trace": attempt}):
        step.get_concrete_function(keys.general_spec(first))
        keys.record_general_trace()


def _trace_as_in_a_loop(step: Any, keys: TraceKeys, first: Any) -> None:
    """With `steps_per_execution`, one process never sees the size of a batch that may be short."""
    keys.hide_sizes()
    if _is_dense(first):
        # The step's first call reports the same error, with its usual context.
        with contextlib.suppress(Exception):
            step.get_concrete_function(keys.general_spec(first))


def _is_dense(element: Any) -> bool:
    return _shapes_of(tf.nest.flatten(variable_adapter.select_replica(0, element))) is not None


def _with_direct_calls(
    hooks: FitHooks,
    train_function: Callable,
    step: Any,
    keys: TraceKeys | None,
    values: TraceValues | None,
    steps_per_execution: int,
) -> Callable:
    """Wraps `train_function` to call the graph of `step` directly while batch shapes repeat.

    Keras' `train_function` reads a batch and passes it to the function `step`. With `keys`, each
    batch gets the key that selects the same trace on all workers.
    """
    streaks: weakref.WeakKeyDictionary[FitIterator, _Streak] = weakref.WeakKeyDictionary()
    calls_since_trace = 0

    def with_key(batch: Any) -> Any:
        return keys.for_element(batch) if keys else batch

    def with_trace(keyed: Any) -> Any:
        if keys and (spec := keys.spec_of_second_trace(keyed)):
            step.get_concrete_function(spec)
        return keyed

    def call_through_keras(batch: Any, iterator: FitIterator) -> Any:
        nonlocal calls_since_trace
        traces = step.experimental_get_tracing_count()
        context = values and values.for_training(*dimensions_of(batch))
        # The step must run outside of that context, because it may restore a peer's values.
        with context or contextlib.nullcontext():
            if keys and keys.first_size is None and not traces:
                trace_ahead(keys, batch, iterator)
            keyed = with_trace(with_key(batch))
            if context:
                step.get_concrete_function(keyed)
        logs = train_function(iter([keyed]))
        was_traced = step.experimental_get_tracing_count() != traces
        calls_since_trace = 0 if was_traced else calls_since_trace + 1
        return logs

    @graph_adapter.own_code
    def train(iterator: Any) -> Any:
        if tf.config.functions_run_eagerly():
            return _eagerly(hooks, train_function, steps_per_execution, iterator)
        if not isinstance(iterator, FitIterator):
            call = keras_call.current()
            is_divided = call and call.method == "train_on_batch" and not hooks.is_elastic
            if keys and call and is_divided and call.global_batch_size:
                size = call.global_batch_size
                iterator = (with_trace(keys.for_batch(batch, size)) for batch in iterator)
            return train_function(iterator)
        take_step = functools.partial(train_on, iterator=iterator)
        return _take_steps(hooks, take_step, iterator, steps_per_execution)

    def trace_ahead(keys: TraceKeys, first: Any, iterator: FitIterator) -> None:
        if steps_per_execution > 1 and not iterator.has_static_size:
            _trace_as_in_a_loop(step, keys, first)
        elif hooks.changes_shares:
            _trace_for_all_sizes(hooks, step, keys, first)
        elif not iterator.has_static_size:
            _choose_first_trace(hooks, step, keys, first)
        if hooks.worker.has_rounds:
            compilations = hooks.worker.controller.measurements.compilations
            compilations.record_generality(keys.has_general_trace)

    def train_on(batch: Any, iterator: FitIterator) -> Any:
        leaves = tf.nest.flatten(batch)
        shapes = _shapes_of(leaves)
        streak = streaks.get(iterator)
        if streak is None or shapes is None or shapes != streak.shapes:
            streak = streaks[iterator] = _Streak(shapes)
        elif not streak.is_resolved and calls_since_trace >= _CALLS_AFTER_TRACE:
            streak.call = graph_adapter.direct_call(step, with_key(batch), leaves)
            streak.is_resolved = True
        try:
            if streak.call is None:
                return call_through_keras(batch, iterator)
            return streak.call(leaves)
        except Exception:
            if call := keras_call.current():
                call.record_failure(batch)
            raise

    return train


def _shapes_of(leaves: list) -> list | None:
    """Returns the shapes of a batch's tensors, or `None` unless all of them are dense."""
    tensors = [leaf for leaf in leaves if leaf is not None]
    if not all(isinstance(tensor, tf.Tensor) for tensor in tensors):
        return None
    return [tensor.shape.as_list() for tensor in tensors]
