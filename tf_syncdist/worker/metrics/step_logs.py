"""Gives the logs of a training step their values over all workers."""

import collections
import copy
import weakref
from collections.abc import Mapping
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.step.runtime.controller import RunController
from tf_syncdist.tf_internals import layer_adapter
from tf_syncdist.tf_internals.graph_analysis.log_formulas import flattened
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.collectives.reductions import Combination
from tf_syncdist.transport.session.session import Session
from tf_syncdist.worker.metrics import own_logs
from tf_syncdist.worker.metrics.epoch_state import EpochState
from tf_syncdist.worker.metrics.global_logs import GlobalLogs

_LOGS = Collective("logs")
# The logs of an earlier step count only if no worker has computed the last one.
_STALE_WEIGHT = 1e-15


class StepLogs:
    """Combines the logs of the last step, at most once for each step."""

    def __init__(self, session: Session, controller: RunController, epochs: EpochState) -> None:
        self._session, self._controller, self._epochs = session, controller, epochs
        self._combined_at = 0
        self._recent = collections.deque[weakref.ref[GlobalLogs]]()

    def of_last_round(self, model: keras.Model, logs: Any) -> Any:
        """Returns the last step's logs for the global batch, if its round carries the metrics."""
        controller, after = self._controller, self._controller.all_reduces.increments.latest
        if after is None or after.step + 1 != controller.run or not isinstance(logs, dict):
            return logs
        own = dict(flattened(logs))

        def compute(keys: list[str]) -> dict[str, Any]:
            with tf.init_scope():
                if after.values is None:
                    controller.deferred.await_increments(after.step)
                found = {key: own[key] for key in keys}
                # A worker that has missed the round gets no values, and restores a peer's state.
                if after.values is not None:
                    ids = map(id, after.carried.variables)
                    with self._epochs.reading(dict(zip(ids, after.values, strict=True))):
                        found |= own_logs.of_metrics(model, keys) | after.logs
                return getattr(layer_adapter.PYTHON_UTILS, layer_adapter.LOGS_TO_PYTHON)(found)

        # Keras still holds the previous step's logs.
        self.complete_kept(but_last=1)
        found = GlobalLogs(sorted(own), compute)
        self._recent.append(weakref.ref(found))
        return found

    def complete_kept(self, but_last: int = 0) -> None:
        """Computes the logs that a callback has kept, while the model still has those metrics."""
        while len(self._recent) > but_last:
            if (logs := self._recent.popleft()()) is not None:
                logs.complete()

    def combined(self, logs: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the logs of all workers. All must call it with the same keys.

        Floating-point scalars are averaged, weighted by each worker's number of examples. Other
        values, such as integers and arrays, are those of the lowest worker that has computed them.
        """
        self._epochs.synchronize()
        if not logs or self._combined_at == self._epochs.last_step:
            return dict(logs)
        self._combined_at, after = (
            self._epochs.last_step,
            self._controller.all_reduces.increments.latest,
        )
        has_round = after is not None and after.step + 1 == self._controller.run
        known = after.logs if after is not None and has_round else self._epochs.logs
        logs = {key: known.get(key, value) for key, value in logs.items()}
        tensors = {key: t for key in sorted(logs) if (t := _tensor(logs[key])) is not None}
        means = {
            k: float(t) for k, t in tensors.items() if not t.shape.rank and t.dtype.is_floating
        }
        others = {key: tensor.numpy() for key, tensor in tensors.items() if key not in means}
        averages, copies = self._session.collectives.reduce(
            _LOGS.at(self._controller.run, self._combined_at),
            [(Combination.MEAN, [*means.values()]), (Combination.ONE, others)],
            self._controller.step.share or _STALE_WEIGHT * self._epochs.weight,
            layout=[*means, "", *others],
        ).values
        return {**logs, **dict(zip(means, averages.tolist(), strict=True)), **copy.deepcopy(copies)}

    def forget_steps(self) -> None:
        """Excludes the steps of a failed `fit`; call it after `EpochState.forget_steps`."""
        self._combined_at = self._epochs.last_step
        self._recent.clear()


def _tensor(value: Any) -> tf.Tensor | None:
    try:
        return tf.convert_to_tensor(value)
    except TypeError, ValueError:
        return None
