"""Merges the metric states of the shards of one evaluation."""

from collections.abc import Sequence
from typing import Any

import keras

from tf_syncdist.worker.evaluation.metric_states import MetricStates
from tf_syncdist.worker.evaluation.shard_exchange import ShardResult
from tf_syncdist.worker.metrics.epoch_state import EpochState


class MetricShards:
    """The `ShardResults` of an evaluation. Creating it resets the model's metrics."""

    def __init__(self, model: keras.Model, states: MetricStates) -> None:
        self._model, self._states = model, states
        self.combinations = states.combinations
        model.reset_metrics()
        # The values of the metric variables at the start of the call, and of the current shard.
        self._initial = self._before = states.values()
        self._total = states.gained(self._initial)

    def end_shard(self) -> ShardResult:
        gained = self._states.gained(self._before)
        # From a reset state, a shard rounds in the same way on whichever worker computes it.
        self._model.reset_metrics()
        self._before = self._states.values()
        return gained

    def merge(self, shards: Sequence[ShardResult]) -> None:
        for shard in shards:
            self._total = self._states.merge(self._total, shard)

    def logs(self, epochs: EpochState) -> dict[str, Any]:
        """Makes the model's metrics return the merged results, and returns these."""
        epochs.hold(self._states.variables, self._states.final(self._total, self._initial))
        return self._model.get_metrics_result()
