"""Predicts in shards, and puts the predictions back into the order of the input."""

import weakref
from collections.abc import Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.cluster import limits
from tf_syncdist.keras_hooks import keras_call
from tf_syncdist.keras_hooks.fit_hooks import FitHooks
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.strategies.inference.divided_loop import DividedLoop
from tf_syncdist.tf_internals import input_adapter
from tf_syncdist.tf_internals.graph_analysis import graph_effects
from tf_syncdist.worker.evaluation import metric_states
from tf_syncdist.worker.evaluation.shard_exchange import ShardExchange, ShardResults

# Free memory is checked whenever the need for it has grown by this much.
_CHECK_BYTES = 32 * 2**20
# How many copies of a window's predictions exist while workers exchange them.
_COPIES_IN_EXCHANGE = 3

# For each trace of a `predict_function`: why it cannot be divided, or "".
_analyses: weakref.WeakKeyDictionary[Any, str] = weakref.WeakKeyDictionary()


class DividedPrediction(DividedLoop):
    """One call of `strategy.predict`."""

    function_name = "predict_function"
    combinations = ()

    def __init__(self, hooks: FitHooks, model: keras.Model, exchange: ShardExchange) -> None:
        super().__init__(hooks, model, exchange)
        self._structure: Any = None
        # For each output of the model, its batches from the completed windows.
        self._outputs: list[list[np.ndarray]] = []
        self._shard: list[np.ndarray] = []
        self._merged_bytes = self._shard_bytes = self._checked_bytes = 0
        # The number of batches of an array input, until the first one has been computed.
        self._expected_batches = 0

    def run(self, arguments: dict[str, Any]) -> Any:
        call = KerasCall("predict", self._model, arguments)
        self._expected_batches = min(call.batches, arguments["steps"] or call.batches)
        if self._can_slice(call) and self._predict_slices(call):
            return self._predictions()
        callbacks = [
            keras.callbacks.LambdaCallback(on_predict_end=lambda logs=None: self._end()),
            *tf.nest.flatten(arguments["callbacks"] or []),
            keras.callbacks.LambdaCallback(
                on_predict_begin=lambda logs=None: self._replace(self._step)
            ),
        ]
        with self._replacements:
            local = self._model.predict(**arguments | {"callbacks": callbacks})
        return local if self._windows is None else self._predictions()

    def _step(self, batches: list[Any]) -> Any:
        # Keras concatenates these empty tensors, and `run` discards the result.
        return tf.zeros([0]) if self._offer(batches) else self._function(batches)

    def _can_slice(self, call: KerasCall) -> bool:
        """Returns whether `predict` can slice NumPy input directly, bypassing Keras' loop."""
        arrays = tf.nest.flatten(call.data)
        return (
            call.batches > 0
            and all(type(a) is np.ndarray and a.dtype.kind in "biuf" for a in arrays)
            and not any(call.arguments[name] for name in ("verbose", "steps", "callbacks"))
            and self._model.steps_per_execution == 1
            and len(self._model.distribute_strategy.extended.worker_devices) == 1
        )

    def _predict_slices(self, call: KerasCall) -> bool:
        """Runs sharded `predict` on NumPy slices, without tf.data; `False` if it cannot shard.

        Keras would trace a new pipeline and copy all arrays in each call, on every worker.
        """
        arrays = input_adapter.ArrayDataAdapter(call.data, batch_size=call.batch_size)
        with keras_call.in_progress(call), self._hooks.around(call):
            self._model.make_predict_function()
            self._function = self._model.predict_function
            for batch in arrays.get_numpy_iterator():
                if not self._offer([keras.tree.lists_to_tuples(batch)]):
                    return False
            self._end()
        return True

    def _inspect(self, batches: list[Any]) -> tuple[str, Any]:
        traced = self._function.get_concrete_function(_as_tensors(batches))
        if traced not in _analyses:
            _analyses[traced] = _why_not_divided(self._model, traced)
        self._structure = traced.structured_outputs
        self._outputs = [[] for _ in tf.nest.flatten(self._structure)]
        return _analyses[traced], len(self._outputs)

    def _begin_results(self) -> ShardResults:
        return self

    def _compute(self, batches: list[Any]) -> None:
        outputs = tf.nest.flatten(self._function(_as_tensors(batches)))
        arrays = [np.asarray(output.numpy(), output.dtype.as_numpy_dtype) for output in outputs]
        self._shard += arrays
        size = sum(array.nbytes for array in arrays)
        self._shard_bytes += size
        # Batches of arrays have one shape, so a call that cannot succeed fails at its start.
        expected, self._expected_batches = self._expected_batches // len(batches) * size, 0
        if expected > _CHECK_BYTES:
            _check_memory(2 * expected)
        # The final concatenation copies all predictions once.
        window = self._shard_bytes * len(self._exchange.members)
        needed = self._merged_bytes + _COPIES_IN_EXCHANGE * window
        if needed > self._checked_bytes + _CHECK_BYTES:
            self._checked_bytes = needed
            _check_memory(needed)

    def end_shard(self) -> list[np.ndarray]:
        shard, self._shard = self._shard, []
        self._shard_bytes = self._checked_bytes = 0
        return shard

    def merge(self, shards: Sequence[list[np.ndarray]]) -> None:
        assert self._windows is not None
        remaining = [iter(shard) for shard in shards]
        for owner in self._windows.owners:
            for output in self._outputs:
                output.append(next(remaining[owner]))
        self._merged_bytes += sum(array.nbytes for shard in shards for array in shard)

    def _predictions(self) -> Any:
        # This object is in a reference cycle, so it would keep the batches alive for a while.
        outputs, self._outputs = self._outputs, []
        return tf.nest.pack_sequence_as(self._structure, [*map(_concatenate, outputs)])


def _as_tensors(batches: list[Any]) -> list[Any]:
    return tf.nest.map_structure(
        lambda leaf: tf.convert_to_tensor(leaf) if isinstance(leaf, np.ndarray) else leaf, batches
    )


def _why_not_divided(model: keras.Model, traced: Any) -> str:
    """Returns why one worker must execute a traced `predict_function` for all batches, or ""."""
    if metric_states.draws_random_numbers(traced.graph):
        return "the model draws random numbers during prediction"
    if any(graph_effects.count_writes(traced).values()):
        return "the model writes variables during prediction"
    if metric_states.calls_python_outside_layers(traced.graph, model):
        return "`predict_step` calls Python, where it may keep state"
    outputs = tf.nest.flatten(traced.structured_outputs)
    if not all(isinstance(output, tf.Tensor | tf.TensorSpec) for output in outputs):
        return "an output of the model is not a dense tensor"
    return ""


def _check_memory(needed: int) -> None:
    available = limits.available_bytes()
    if available is not None and needed > available:
        raise MemoryError(
            "The predictions do not fit into this worker's memory: collecting them needs at least "
            f"{needed >> 20:,} MiB more, and {available >> 20:,} MiB are available. Every worker "
            "receives all predictions. Call `strategy.predict` on one part of the data at a time, "
            "and save or reduce each result."
        )


def _concatenate(batches: list[np.ndarray]) -> Any:
    """Joins the batches of one output as Keras does: ragged, if their other dimensions differ."""
    if not batches[0].ndim:
        return np.stack(batches) if len(batches) > 1 else batches[0][()]
    shapes = np.array([batch.shape[1:] for batch in batches])
    varying = np.flatnonzero((shapes != shapes[0]).any(axis=0))
    if not varying.size:
        return np.concatenate(batches)
    rows = [row for batch in batches for row in batch]
    return tf.ragged.constant(rows, ragged_rank=int(varying[-1]) + 1)
