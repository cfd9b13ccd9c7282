"""Divides the validation of a fit: each worker computes some batches, and all get whole metrics."""

import contextlib
import functools
import re
import types
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.errors import WaitTimeoutError
from tf_syncdist.propagation.slices import layout_of
from tf_syncdist.training.data import sharding
from tf_syncdist.training.data.batches.assignment import Assignment
from tf_syncdist.training.data.batches.elements import python_int
from tf_syncdist.training.data.batches.fingerprints import Sampler, describe
from tf_syncdist.training.data.division import divider
from tf_syncdist.training.data.division.rules import Rules
from tf_syncdist.training.data.division.streams import RandomStreams
from tf_syncdist.training.data.order.input_order import InputOrder
from tf_syncdist.training.data.order.ordered_pipeline import OrderedPipeline
from tf_syncdist.training.metrics import combining, own_logs
from tf_syncdist.training.metrics.combining import Combination
from tf_syncdist.training.metrics.epoch_exchange import EpochExchange
from tf_syncdist.training.step.step_tracing import StepTracer
from tf_syncdist.training.tf_internals import adapter, epoch_iterators, subgraphs, update_rules
from tf_syncdist.training.tf_internals import variables as vars_lib
from tf_syncdist.training.tf_internals.datasets.lifetime import LocalInput

# States that parts of the data can be put together from, whatever their order.
_TOGETHER: dict[Combination, Callable] = {
    Combination.SUM: np.add,
    Combination.LARGEST: np.maximum,
    Combination.SMALLEST: np.minimum,
}


class Validation:
    """Evaluates a model on the validation data of one fit, together with the other workers.

    Whole batches are dealt out, so each adds to the metrics what it does in plain Keras. Where the
    part of a lost or slow worker is missing, everybody computes it, so nobody waits a second time.

    Args:
        tracer: That of the model's strategy, which takes part in a job.
        epochs: Exchanges what the parts come to.
        order: The order in which all workers read the data.

    Attributes:
        data: The validation data in batches, as Keras has distributed it.
        epoch: How many epochs of this fit came before the current one.
    """

    data: tf.data.Dataset

    def __init__(self, tracer: StepTracer, epochs: EpochExchange, order: InputOrder) -> None:
        self._strategy, self._registry, self._say_once = (
            tracer.strategy,
            tracer.registry,
            tracer.say,
        )
        self._epochs = epochs
        self._order = order
        self.epoch = 0
        self._why_not: str | None = None
        # Variables of metrics, and how the parts' ones are put together if they are no sums.
        self._variables: list[tf.Variable] = []
        self._combinations: dict[int, Combination] = {}
        # By how many parts there are: one of them.
        self._parts: dict[tuple[int, int | None], Any] = {}
        # A fingerprint of the batch with which all data begins.
        self._first_batch = 0
        # How many batches there are, if that is known.
        self._count: int | None = None
        # The workers that have a part each, this one's part if it has any, and metrics before it.
        self._members: Sequence[int] = ()
        self._computed: set[int] = set()
        self._before: list[np.ndarray] = []

    @contextlib.contextmanager
    def divided(self, model: keras.Model, data: Any, callbacks: Any) -> Iterator[None]:
        """Lets Keras' `evaluate` read this worker's part only, if `data` can be divided."""
        members = self._epochs.share_out()
        if self._why_not is None:
            self._keep_whole(self._find_why_not(model, data))
        if not members or self._why_not:
            with self._reading_all(model):
                yield
            return
        for callback in filter(_has_batch_hooks, getattr(callbacks, "callbacks", ())):
            self._say_once(
                f"the callback {type(callback).__name__} is called only for this worker's part of "
                "the validation batches, so batch numbers, batch logs and `stop_evaluating` refer "
                "to that part. To see all batches, call `evaluate` in `on_epoch_end`"
            )
        worker = self._strategy.worker_index
        self._computed = {i for i, member in enumerate(members) if member == worker}
        model.reset_metrics()
        self._before = self._values()
        self._members, self._count = members, epoch_iterators.validation_batches(model)
        try:
            with self._reading(model, len(members), *self._computed or (None,)):
                yield
        finally:
            self._members = ()

    def results(self, model: keras.Model) -> dict[str, Any] | None:
        """Returns the metrics of all data, once this worker's part is done.

        `None` says that this worker has computed all of it.
        """
        if not self._members:
            return None
        every = set(range(len(self._members)))
        combinations = [self._combinations.get(id(v), Combination.SUM) for v in self._variables]
        # All of them need to have the same weights, and to think of the same parts.
        known = layout_of(self._members)
        known += sum(vars_lib.fingerprint(v.value) for v in model.trainable_variables)
        mine = self._fingerprint(known) if self._computed else None
        said: list[combining.Said] = [
            (Combination.LARGEST, np.array(-np.inf if mine is None else mine)),
            (Combination.SMALLEST, np.array(np.inf if mine is None else mine)),
            *zip(combinations, self._gained(combinations), strict=True),
        ]
        try:
            (last, least, *total), came = self._epochs.combine_parts(said, mine is not None)
        except WaitTimeoutError:
            # A part may take longer than a step may.
            last, least, total, came = np.array(-np.inf), np.array(np.inf), [], ()
        there = {i for i, member in enumerate(self._members) if member in came}
        if self._computed <= there:
            model.reset_metrics()
        missing = every - there - self._computed
        # Who is given another order would leave out some examples, and take others twice. And a
        # callback may have given one worker other weights for a while.
        is_common = last == least and mine in (None, last)
        if is_common and missing:
            self._compute(model, len(every), missing)
            is_common = self._fingerprint(known) == last
        if not is_common:
            model.reset_metrics()
            total = self._gained(combinations)
            self._compute(model, 1, [0])
            if there:
                self._keep_whole(
                    "its order differs between workers, or each time it is read, or a callback has "
                    "changed the weights of some workers. If it is shuffled, use "
                    "`shuffle(..., reshuffle_each_iteration=False)`"
                )
        found = [
            _TOGETHER[combination](one, other)
            for combination, one, other in zip(
                combinations, total, self._gained(combinations), strict=True
            )
        ]
        for i, combination in enumerate(combinations):
            if combination is Combination.SUM:
                found[i] = found[i] + self._before[i]
        self._epochs.hold(self._variables, found)
        return model.get_metrics_result()

    # How.

    def _keep_whole(self, why: str) -> None:
        """Lets each worker compute everything from now on, if there is a reason."""
        self._why_not = why
        if why:
            self._say_once(f"each worker computes all of the validation data, because {why}")

    def _values(self) -> list[np.ndarray]:
        return [
            combining.over_replicas(
                self._combinations.get(id(v), Combination.SUM),
                [c.numpy() for c in adapter.components(v)],
            )
            for v in self._variables
        ]

    def _gained(self, combinations: Sequence[Combination]) -> list[np.ndarray]:
        """Returns what this worker's metrics have come to since `evaluate` began."""
        return [
            value - before if combination is Combination.SUM else value
            for combination, value, before in zip(
                combinations, self._values(), self._before, strict=True
            )
        ]

    def _compute(self, model: keras.Model, count: int, parts: Iterable[int]) -> None:
        """Computes some of so many parts, as `evaluate` does."""
        for part in parts:
            with self._reading(model, count, part) as batches:
                batches.reset()
                with batches.catch_stop_iteration():
                    for *_, iterator in batches:
                        model.test_function(iterator)

    @functools.cached_property
    def _ordered(self) -> tuple[tf.data.Dataset, OrderedPipeline]:
        """The batches that a validation reads, and what puts them into the common order."""
        is_all = self._count in (None, int(self.data.cardinality()))
        data = sharding.in_order(self.data if is_all else self.data.take(self._count))
        return data, OrderedPipeline(self._order, data)

    def _reading(
        self, model: keras.Model, count: int, part: int | None
    ) -> contextlib.AbstractContextManager:
        """Lets Keras read one of so many parts, or nothing."""
        data, pipeline = self._ordered
        if (count, part) not in self._parts:
            found = data.take(0)
            if part is not None:
                # With seeded random numbers, validation must see the values of one process.
                defers_python = self._order.may_divide_python
                rules = Rules(data, pipeline.randomness, defers_python, defers_seeded=False)
                assignment = Assignment(1, part, count)
                request = divider.DivisionRequest(
                    assignment, RandomStreams(part), probe=self._probe
                )
                found = divider.divide(rules, request).dataset.prefetch(1)
            self._parts[count, part] = found
        ordered = pipeline.for_pass(self._parts[count, part], self.epoch)
        return epoch_iterators.validating(model, self._local(ordered))

    def _reading_all(self, model: keras.Model) -> contextlib.AbstractContextManager:
        """Lets Keras read all the data as usual, but in the common order."""
        ordered = OrderedPipeline(self._order, self.data).for_pass(self.data, self.epoch)
        if ordered is self.data:
            return contextlib.nullcontext()
        return epoch_iterators.validating_with(model, self._local(ordered))

    def _local(self, dataset: tf.data.Dataset) -> LocalInput:
        return LocalInput(self._strategy.extended.read_alone(dataset))

    def _probe(self, number: tf.Tensor, raw: Sampler, prepared: Sampler | None = None) -> tf.Tensor:
        """Emits the fingerprinting of the first batch."""
        sampler = prepared or raw
        return tf.cond(number == 0, lambda: python_int(self._see, *sampler()), lambda: number)

    def _see(self, *tensors: np.ndarray) -> np.int64:
        self._first_batch = sum(describe(t).hash for t in tensors)
        return np.int64(0)

    def _fingerprint(self, known: int) -> float:
        # So many bits are exact in what travels.
        return float((known + self._first_batch) % 2**53)

    # Whether it can be divided.

    def _find_why_not(self, model: keras.Model, data: Any) -> str:
        """Says why the data is not divided, or nothing; finds out how metrics are put together."""
        if isinstance(data, types.GeneratorType):
            return "a generator can be read only once"
        if any(getattr(layer, "stateful", False) for layer in adapter.all_layers(model)):
            return "recurrent layers with `stateful=True` go on from one batch to the next"
        metrics = [*own_logs.each_metric(model.metrics)]
        self._variables = [
            v.value for m in metrics for v in m.variables if adapter.is_sync_on_read(v.value)
        ]
        for metric in metrics:
            if not (metric.variables or own_logs.is_of_keras(metric)):
                return f"the metric {metric.name!r} keeps its state outside of Keras' variables"
        has_own_step = any(
            getattr(type(model), name) is not getattr(keras.Model, name) or name in vars(model)
            for name in ("test_step", "compute_metrics")
        )
        if not has_own_step and all(map(own_logs.is_of_keras, metrics)):
            return ""  # Their states are sums.
        return self._try_step(model)

    def _try_step(self, model: keras.Model) -> str:
        """Traces a test step, to see what it does besides adding to metrics."""
        if model.run_eagerly:
            return "with run_eagerly=True nothing tells how its own metrics or `test_step` work"
        # What is found out about the step's losses is kept with this function.
        model.make_test_function()
        step = tf.function(
            lambda batch: self._strategy.run(model.test_step, args=(batch,)), autograph=False
        )
        spec = self._strategy.extended.read_alone(self.data).element_spec
        try:
            traced = step.get_concrete_function(spec)
        except Exception as e:  # noqa: BLE001 - whatever the user's own code objects to
            return f"`test_step` cannot be traced by itself ({e})"
        logs, known = traced.structured_outputs, model.get_metrics_result()
        if not isinstance(logs, dict) or {*logs} != {*known}:
            return "`test_step` does not return exactly the model's metrics"
        if _calls_python_outside_layers(traced.graph, model):
            return "a metric or `test_step` calls Python, where it may keep state"
        registry, used = self._registry, traced.graph.variables
        metrics = {id(v) for v in used if adapter.is_sync_on_read(v)}
        rules = update_rules.find(traced, used, metrics)
        for variable in registry.containers(used):
            rule = rules.get(id(adapter.components(variable)[0]))
            if rule is None or vars_lib.is_random_state(variable):
                continue
            combination = combining.of_parts(variable, rule)
            if not adapter.is_sync_on_read(variable) or combination not in _TOGETHER:
                name = variable.name.split(":")[0]
                return f"the state {name!r} is neither a sum, nor the largest or smallest value"
            self._combinations[id(variable)] = combination
            combining.prepare_metric(variable, rule)
        return ""


def _has_batch_hooks(callback: keras.callbacks.Callback) -> bool:
    """Returns whether a callback runs the program's code before or after a validation batch."""
    hooks = (callback.on_test_batch_begin, callback.on_test_batch_end)
    modules = (getattr(hook, "__module__", None) or "" for hook in hooks)
    return not all(module.startswith(("keras.", "tf_syncdist.")) for module in modules)


def _calls_python_outside_layers(graph: tf.Graph, model: keras.Model) -> bool:
    """Returns whether a step calls the program's Python code, other than in a layer or a loss."""
    # The name of an operation contains those of the layers that have created it.
    scopes = {_unnumbered(layer.name) for layer in adapter.all_layers(model)} | {"compile_loss"}
    for op in subgraphs.operations_in(graph):
        if op.type in subgraphs.PYTHON_CALLS and scopes.isdisjoint(_scopes_of(op)):
            module = getattr(subgraphs.python_function(op), "__module__", None) or ""
            if not module.startswith("tf_syncdist."):
                return True
    return False


def _scopes_of(operation: tf.Operation) -> list[str]:
    return [_unnumbered(scope) for scope in operation.name.split("/")[:-1]]


def _unnumbered(name: str) -> str:
    return re.sub(r"(_\d+)+$", "", name)
