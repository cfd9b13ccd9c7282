"""Combines the logs of a training step that are not metrics across workers."""

import copy
from collections.abc import Mapping
from typing import Any

import tensorflow as tf

from tf_syncdist.step.runtime.controller import RunController
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.collectives.reductions import Combination
from tf_syncdist.transport.session.session import Session
from tf_syncdist.worker.metrics.epoch_state import EpochState

_LOGS = Collective("logs")
# The logs of an earlier step count only if no worker has computed the last one.
_STALE_WEIGHT = 1e-15


class StepLogs:
    """Combines the logs of the last step, at most once for each step."""

    def __init__(self, session: Session, controller: RunController, epochs: EpochState) -> None:
        self._session, self._controller, self._epochs = session, controller, epochs
        self._combined_at = 0

    def combined(self, logs: Mapping[str, Any]) -> dict[str, Any]:
        """Returns the logs of all workers. All must call it with the same keys.

        Floating-point scalars are averaged, weighted by each worker's number of examples. Other
        values, such as integers and arrays, are those of the lowest worker that has computed them.
        """
        self._epochs.synchronize()
        if not logs or self._combined_at == self._epochs.last_step:
            return dict(logs)
        self._combined_at = self._epochs.last_step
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


def _tensor(value: Any) -> tf.Tensor | None:
    try:
        return tf.convert_to_tensor(value)
    except TypeError, ValueError:
        return None
