"""Saves and restores the values that differ between workers within an epoch.

These are random generators, metrics, accumulated gradients, the states of recurrent layers and the
statistics of layers such as batch normalization. A checkpoint holds each worker's own values, so a
job of the same size continues bit for bit. It also holds their combination, for other sizes.
"""

import dataclasses
from collections.abc import Mapping, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.checkpoints.checkpoint import Checkpoint
from tf_syncdist.checkpoints.checkpoint_team import CheckpointTeam
from tf_syncdist.step.runtime.interfaces import Parts, Total
from tf_syncdist.tf_internals import variable_adapter
from tf_syncdist.tf_internals.variables import assign, is_accumulator, is_random_state, read_copies
from tf_syncdist.transport.collectives.reductions import Combination
from tf_syncdist.worker.metrics import combining
from tf_syncdist.worker.worker import Worker

# A checkpoint holds the workers' own values up to this total size; else only their combination.
_MAX_LOCAL_BYTES = 16 * 2**20
# Begins the keys of the variables outside of the model.
_OUTSIDE = "outside "


@dataclasses.dataclass
class Snapshot:
    """The result of `WorkerState.collect`.

    Attributes:
        combined: By index, the variables whose value in one process is not the chief's.
        combined_outside: The same for the outside variables, by their keys.
        metrics: See `Checkpoint`.
        local: See `Checkpoint`.
        is_complete: Whether it has every worker's part of the accumulated gradients.
    """

    combined: dict[int, np.ndarray] = dataclasses.field(default_factory=dict)
    combined_outside: dict[str, np.ndarray] = dataclasses.field(default_factory=dict)
    metrics: dict[str, tuple[np.ndarray, bool]] = dataclasses.field(default_factory=dict)
    local: dict[int, dict[str, np.ndarray]] = dataclasses.field(default_factory=dict)
    is_complete: bool = True

    def add_combined(self, key: str, value: np.ndarray) -> None:
        if key.startswith(_OUTSIDE):
            self.combined_outside[key.removeprefix(_OUTSIDE)] = value
        else:
            self.combined[int(key.split()[1])] = value


class WorkerState:
    """One worker's variables, under keys that are the same in every start of a program.

    Args:
        worker: This worker.
        variables: The Keras variables of the model and its optimizers.
        metrics: The Keras variables of the metrics.
        recurrent_states: The states of stateful recurrent layers.
        outside: By key, the other variables that the model's code refers to.
        is_elastic: Whether all workers accumulate the same, already summed, gradients.
        gradient_scale: By which factor the replicas' accumulated gradients, added up, exceed those
            of one process.
    """

    def __init__(
        self,
        worker: Worker,
        variables: Sequence[Any],
        metrics: Sequence[Any],
        recurrent_states: Sequence[tf.Variable],
        outside: Mapping[str, tf.Variable],
        is_elastic: bool,
        gradient_scale: int,
    ) -> None:
        # The devices of a worker hold equal accumulators, so the first one stands for all of them.
        devices = max((len(variable_adapter.components(v.value)) for v in variables), default=1)
        self._gradient_scale = gradient_scale / devices
        self._worker = worker
        self._variables = {f"variable {i}": v.value for i, v in enumerate(variables)}
        self._metrics = {f"metric {i}": v.value for i, v in enumerate(metrics)}
        for key, variable in outside.items():
            kind = self._metrics if variable_adapter.is_sync_on_read(variable) else self._variables
            kind[_OUTSIDE + key] = variable
        self._recurrent = {f"recurrent {i}": v for i, v in enumerate(recurrent_states)}
        self._generators = {k: v for k, v in self._variables.items() if is_random_state(v)}
        self._accumulators = {
            key: v for key, v in self._variables.items() if is_accumulator(v) and not is_elastic
        }

    def collect(self, team: CheckpointTeam | None) -> Snapshot:
        """Gathers all workers' local state, such as metrics and RNG states, for a checkpoint.

        All workers must call this at the same step.
        """
        if team is None:
            return self._collect_alone()
        repeats = self._worker.controller.repeats
        while True:
            snapshot, holdings = self._collect_once(team)
            if (parts := repeats.check_parts(holdings)) is not Parts.RECOMPUTED:
                snapshot.is_complete = parts is Parts.COMPLETE
                return snapshot

    def _collect_once(self, team: CheckpointTeam) -> tuple[Snapshot, np.ndarray]:
        """Also returns the `holdings` of the workers that have contributed to all of it."""
        snapshot, epochs = Snapshot(), self._worker.epochs
        holdings = self._worker.controller.repeats.holdings()
        tracked = self._metrics | self._variables
        tracked = {key: v for key, v in tracked.items() if epochs.combines(v)}
        accumulated = _copies(self._accumulators)
        is_accumulating = np.array(float(any(map(np.any, accumulated.values()))))
        terms, weight = epochs.contributions(list(tracked.values()))
        is_accumulating, first_holdings, *totals = team.reduce(
            [(Combination.LARGEST, is_accumulating), (Combination.LARGEST, holdings), *terms],
            weight,
        )
        local = self._generators | self._recurrent
        for (key, variable), (combination, _), total in zip(
            tracked.items(), terms, totals, strict=True
        ):
            total = np.asarray(total, variable.dtype.as_numpy_dtype)
            if key in self._metrics:
                snapshot.metrics[key] = (total, combination is Combination.INCREASES)
            else:
                snapshot.add_combined(key, total)
            # A counter's own value is meaningless without the common value that it started from.
            if key in self._metrics or combination is not Combination.INCREASES:
                local[key] = variable
        own = _copies(local)
        if self._is_too_large(own):
            own = _copies(self._generators)
        snapshot.local = team.all_gather(own)
        if is_accumulating:
            self._collect_accumulated(team, accumulated, snapshot)
        # A metric that no step has updated since a restore holds the job's total on every worker.
        for key, value in _copies(self._metrics).items():
            total = self._metrics[key].total
            snapshot.metrics.setdefault(key, (value[0] if total is None else total.value, True))
        if first_holdings.any():
            # A worker may have been lost between these collectives.
            (holdings,) = team.reduce([(Combination.LARGEST, holdings)])
            first_holdings = np.array(first_holdings)
            first_holdings[1] *= holdings[1]
        return snapshot, first_holdings

    def _is_too_large(self, own: Mapping[str, np.ndarray]) -> bool:
        nbytes = sum(value.nbytes for value in own.values())
        return nbytes * self._worker.role.num_workers > _MAX_LOCAL_BYTES

    def _collect_alone(self) -> Snapshot:
        own = _copies(self._generators | self._recurrent | self._metrics)
        snapshot = Snapshot(local={0: own})
        for key, variable in self._accumulators.items() if self._gradient_scale != 1 else ():
            snapshot.add_combined(key, (variable.read_value() / self._gradient_scale).numpy())
        for key, variable in self._variables.items():
            if (total := getattr(variable, "total", None)) is not None:
                snapshot.add_combined(key, total.value)
        for key, variable in self._metrics.items():
            is_sum = combining.of_metric(variable, None) is not Combination.MEAN
            snapshot.metrics[key] = (variable.numpy(), is_sum)
        return snapshot

    def _collect_accumulated(
        self, team: CheckpointTeam, own: Mapping[str, np.ndarray], snapshot: Snapshot
    ) -> None:
        if self._is_too_large(own):
            # One variable at a time, because a reduction needs float64 copies.
            sums = {
                key: team.reduce([(Combination.SUM, value[0])])[0].astype(value.dtype)
                for key, value in own.items()
            }
        else:
            by_worker = team.all_gather(own)
            for worker, values in by_worker.items():
                snapshot.local.setdefault(worker, {}).update(values)
            sums = {key: np.sum([v[key][0] for v in by_worker.values()], axis=0) for key in own}
        for key, total in sums.items():
            snapshot.add_combined(key, np.asarray(total / self._gradient_scale, total.dtype))

    def restore(self, checkpoint: Checkpoint, is_within_epoch: bool) -> list[tf.Variable]:
        """Restores this worker's local state; the chief must already hold the model's variables.

        Returns:
            The variables that must not be overwritten by the chief's.
        """
        role = self._worker.role
        is_first = role.task_index == 0
        # Keras resets only the model's own metrics when an epoch begins.
        metrics = {
            k: v for k, v in self._metrics.items() if is_within_epoch or k.startswith(_OUTSIDE)
        }
        known = self._generators | self._accumulators | self._recurrent | metrics
        if is_within_epoch:
            known |= self._variables
        own = checkpoint.local.get(role.task_index, {})
        own = {key: value for key, value in own.items() if key in known}
        is_same_job = len(checkpoint.local) == checkpoint.num_workers == role.num_workers
        if not (is_same_job and all(_fits(known[key], value) for key, value in own.items())):
            own = {}
            for key, value in checkpoint.local.get(0, {}).items():
                if key in self._generators:
                    assign([known[key]], [value[0]])
            self._worker.seeds.fold()
        for variable in self._accumulators.values():
            # Unless workers get their own values back, the first one holds those of all.
            value = variable.read_value()
            assign([variable], [value * self._gradient_scale if is_first else tf.zeros_like(value)])
        _restore_totals(metrics, checkpoint, holds_sums=is_first)
        for key, values in own.items():
            for component, value in zip(
                variable_adapter.components(known[key]), values, strict=True
            ):
                component.assign(value)
        self._record_totals(metrics, checkpoint)
        self._worker.seeds.accept(known[key] for key in own)
        return [known[key] for key in own] if is_within_epoch else []

    def restore_epoch_totals(self, checkpoint: Checkpoint) -> None:
        """Gives the model's metrics the values of the whole job, for an epoch without steps."""
        own = {k: v for k, v in self._metrics.items() if not k.startswith(_OUTSIDE)}
        _restore_totals(own, checkpoint, holds_sums=True)
        self._record_totals(own, checkpoint)

    def _record_totals(self, metrics: Mapping[str, tf.Variable], checkpoint: Checkpoint) -> None:
        """The workers' own values need not add up to a total, and any of them may be lost."""
        for key, (total, is_sum) in checkpoint.metrics.items() if self._worker.has_rounds else ():
            variable = metrics.get(key)
            if variable is not None and variable.shape == np.shape(total):
                copies = read_copies(variable)
                own = np.sum(copies, axis=0) if is_sum else copies[0]
                variable.total = Total(np.asarray(total), np.asarray(own, np.asarray(total).dtype))


def _restore_totals(
    metrics: Mapping[str, tf.Variable], checkpoint: Checkpoint, holds_sums: bool
) -> None:
    """Restores metric variables from their job-wide values in a checkpoint.

    A sum goes to only one replica, and only if this worker `holds_sums`.
    """
    for key, (total, is_sum) in checkpoint.metrics.items():
        variable = metrics.get(key)
        if variable is None or variable.shape != np.shape(total):
            continue
        for number, component in enumerate(variable_adapter.components(variable)):
            is_holder = not is_sum or (holds_sums and number == 0)
            start = np.broadcast_to(getattr(variable, "start", 0), variable.shape)
            component.assign(np.asarray(total if is_holder else start, total.dtype))


def _copies(variables: Mapping[str, tf.Variable]) -> dict[str, np.ndarray]:
    """Returns the values of each variable on this worker's devices, stacked."""
    return {
        k: np.stack([c.numpy() for c in variable_adapter.components(v)])
        for k, v in variables.items()
    }


def _fits(variable: tf.Variable, copies: np.ndarray) -> bool:
    return copies.shape == (len(variable_adapter.components(variable)), *variable.shape)
