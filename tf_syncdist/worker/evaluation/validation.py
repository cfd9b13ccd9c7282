"""Shards the validation batches of a `fit` among workers, and combines their metrics."""

import contextlib
import dataclasses
import time
import types
from collections.abc import Iterator, Sequence
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.data.order.input_order import InputOrder
from tf_syncdist.data.validation_input import ValidationInput
from tf_syncdist.hashing import stable_hash
from tf_syncdist.step.step_tracing import StepTracer
from tf_syncdist.tf_internals import epoch_iterators
from tf_syncdist.tf_internals import variables as vars_lib
from tf_syncdist.tf_internals.datasets.lifetime import LocalInput
from tf_syncdist.worker.evaluation.metric_shards import MetricShards
from tf_syncdist.worker.evaluation.metric_states import MetricStates, has_stock_metrics
from tf_syncdist.worker.evaluation.shard_exchange import SHARDS, ShardExchange
from tf_syncdist.worker.worker import Worker

# Where rounds do not wait for all workers, a slow worker's shard is awaited for as long as the
# first shard took, but at least this long.
_MIN_PATIENCE_SECONDS = 5.0
# The assumed length of validation data that does not state its own.
_USUAL_BATCHES = 20

_OTHER_INPUT = (
    "its examples differ between workers, its order differs between workers or between passes, or "
    "a callback or a layer has changed the weights of some workers. Different examples give "
    "different logs, so `EarlyStopping` may restore different weights on each worker. Split the "
    "data with the same seed on all workers. If it is shuffled, use "
    "`shuffle(..., reshuffle_each_iteration=False)`"
)


class Validation:
    """Evaluates a model on the validation data of one `fit`, together with the other workers.

    Workers take turns with whole batches, so each batch updates the metrics as in plain Keras. A
    worker reads only its own shard, and a lost or slow worker's in another pass over the data.

    Args:
        tracer: The tracer of the model's multi-worker strategy.
        worker: This worker.
        order: The order in which all workers read the data.

    Attributes:
        data: The validation data in batches, as Keras has distributed it.
        epoch: The number of epochs of this `fit` before the current one.
        has_batch_callbacks: Whether a callback of any worker handles single validation batches.
    """

    data: tf.data.Dataset
    _shards: MetricShards

    def __init__(self, tracer: StepTracer, worker: Worker, order: InputOrder) -> None:
        self._strategy, self._say_once = tracer.strategy, tracer.say
        self._worker = worker
        self.epoch = 0
        self.has_batch_callbacks = False
        self._why_not: str | None = None
        self._states = MetricStates(tracer)
        self._input = ValidationInput(order, worker.role.task_index, worker.role.num_workers)
        # How many batches there are, if that is known.
        self._count: int | None = None
        # The workers that have a shard of the current validation, and when it began.
        self._members: Sequence[int] = ()
        self._began_at = 0.0
        # The owners of consecutive batches, in a cycle.
        self._turns: Sequence[int] = ()
        self._validated_step = worker.epochs.last_step

    @contextlib.contextmanager
    def divided(self, model: keras.Model, data: Any) -> Iterator[None]:
        """Makes Keras' `evaluate` read only this worker's shard, if `data` can be sharded."""
        epochs = self._worker.epochs
        epochs.synchronize()
        # The workers that have contributed to the epoch's metrics are those that are on time.
        members = epochs.present if epochs.last_step > self._validated_step else ()
        self._validated_step = epochs.last_step
        if self._why_not is None:
            self._keep_whole(self._find_why_not(model, data))
        if not members or self._why_not:
            with self._reading_all(model):
                yield
            return
        self._shards, self._began_at = MetricShards(model, self._states), time.monotonic()
        self._count = epoch_iterators.validation_batches(model)
        seconds = [float(epochs.forward_seconds[member]) for member in members]
        turns = self._worker.turn_policy.turns(members, seconds, self._count or _USUAL_BATCHES)
        # A straggler that gets no batch is not awaited either.
        self._turns = turns if len(turns) == len(members) else turns[: self._count or None]
        self._members = sorted(set(self._turns))
        try:
            with self._reading(model, self._turns_of(self._worker.role.task_index)):
                yield
        finally:
            self._members = ()

    def results(self, model: keras.Model) -> dict[str, Any] | None:
        """Returns the metrics over all validation data; call it after this worker's shard.

        Returns `None` if the data was not sharded, so that the local metrics are already complete.
        """
        if not self._members:
            return None
        if not self._merge_shards(model):
            # Shards from different orders would skip some examples and repeat others.
            self._shards = MetricShards(model, self._states)
            self._compute(model, (True,))
            self._shards.merge([self._shards.end_shard()])
        return self._shards.logs(self._worker.epochs)

    def _merge_shards(self, model: keras.Model) -> bool:
        """Merges all shards; returns whether they stem from the same data and weights."""
        members, exchange = self._members, self._open_exchange()
        weights = [vars_lib.fingerprint(variable.value) for variable in model.trainable_variables]
        checksums = set()

        def checksum() -> int:
            return stable_hash([self._turns, weights, self._input.first_batch])

        def compute(member: int) -> None:
            self._compute(model, self._turns_of(member))
            checksums.add(checksum())

        own = checksum() if exchange.worker in members else None
        window = exchange.share(self._shards, own, _OTHER_INPUT, is_last=True)
        if window.checksum is None:
            return False
        window.complete(members, self._shards, compute)
        if checksums - {window.checksum}:
            self._keep_whole(_OTHER_INPUT)
            return False
        return True

    def _open_exchange(self) -> ShardExchange:
        session = self._worker.session
        patience = max(time.monotonic() - self._began_at, _MIN_PATIENCE_SECONDS)
        collective = dataclasses.replace(
            SHARDS.at(self._worker.controller.run, self._validated_step),
            name="validation results",
            among=self._members,
            patience_seconds=0.0 if session.config.waits_for_all else patience,
        )

        def explain(why: str) -> None:
            # Different data will differ again, while the next exchange may succeed.
            (self._keep_whole if why == _OTHER_INPUT else self._explain)(why)

        return ShardExchange(session, collective, explain)

    # Evaluating shards.

    def _keep_whole(self, why: str) -> None:
        """Disables sharded validation and logs the reason, unless `why` is empty."""
        self._why_not = why
        if why:
            self._explain(why)

    def _explain(self, why: str) -> None:
        self._say_once(f"each worker computes all of the validation data, because {why}")

    def _turns_of(self, worker: int) -> tuple[bool, ...]:
        return tuple(owner == worker for owner in self._turns)

    def _compute(self, model: keras.Model, turns: tuple[bool, ...]) -> None:
        """Evaluates the shard that takes these turns."""
        with self._reading(model, turns) as batches:
            batches.reset()
            with batches.catch_stop_iteration():
                for *_, iterator in batches:
                    model.test_function(iterator)

    def _reading(
        self, model: keras.Model, turns: tuple[bool, ...]
    ) -> contextlib.AbstractContextManager:
        """Makes Keras read the shard that takes these turns, which may be empty."""
        ordered = self._input.shard(self.data, self._count, turns, self.epoch)
        return epoch_iterators.validating(model, self._local(ordered))

    def _reading_all(self, model: keras.Model) -> contextlib.AbstractContextManager:
        """Lets Keras read all the data as usual, but in the common order."""
        ordered = self._input.whole(self.data, self.epoch)
        if ordered is self.data:
            return contextlib.nullcontext()
        return epoch_iterators.validating_with(model, self._local(ordered))

    def _local(self, dataset: tf.data.Dataset) -> LocalInput:
        return LocalInput(self._strategy.extended.read_alone(dataset))

    # Deciding whether the data can be sharded.

    def _find_why_not(self, model: keras.Model, data: Any) -> str:
        """Returns why validation cannot be sharded, or ""; also records the metrics' reductions."""
        if isinstance(data, types.GeneratorType):
            return "a generator can be read only once"
        if self.has_batch_callbacks:
            return "a callback has a method `on_test_batch_begin` or `on_test_batch_end`"
        why_not = self._states.inspect(model)
        if why_not or has_stock_metrics(model):
            return why_not
        spec = self._strategy.extended.read_alone(self.data).element_spec
        return self._states.inspect_step(model, spec)


def has_batch_hooks(callback: keras.callbacks.Callback, phase: str = "test") -> bool:
    """Returns whether a callback runs the program's code around a "test" or "predict" batch."""
    hooks = (getattr(callback, f"on_{phase}_batch_{edge}") for edge in ("begin", "end"))
    modules = (getattr(hook, "__module__", None) or "" for hook in hooks)
    return not all(module.startswith(("keras.", "tf_syncdist.")) for module in modules)
