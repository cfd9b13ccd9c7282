"""Makes all workers start a `fit` with the lowest worker's settings, and with equal weights."""

import dataclasses
from collections.abc import Sequence
from typing import Any

from tf_syncdist.errors import ModelMismatchError
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.collectives.reductions import Combination, Term
from tf_syncdist.worker.worker import Worker

_START = Collective("start of fit", pb.WAIT_FOR_CUTOFF_AND_WORKER_0)
_MISMATCH = dataclasses.replace(_START, name="mismatched setting")
_DIVERGENCE = dataclasses.replace(_START, name="divergence before fit")
_WEIGHTS = dataclasses.replace(_START, name="loaded weights")


def agree(worker: Worker, terms: Sequence[Term], difference: str) -> list[Any]:
    """Compares the workers' settings and weights, and returns the results of `terms`.

    Args:
        worker: This worker, in a synchronous job of several workers.
        terms: Further values to reduce.
        difference: Describes a setting in which this worker differs from worker 0, or is empty.

    Raises:
        ModelMismatchError: On all workers, if any worker has a `difference`.
    """
    controller, collectives = worker.controller, worker.session.collectives
    # Weights that worker 0 has loaded since the last step apply to all workers.
    controller.state.freeze(False)
    place, weights = (controller.run, worker.fit), worker.epochs.fingerprints()
    reduced = collectives.reduce(
        _START.at(*place),
        [(Combination.LARGEST, bool(difference)), *terms, *weights.terms],
        weight=float(not controller.step.is_ahead),
    )
    has_mismatch, *results, _, _ = reduced.values
    if has_mismatch:
        first_difference = collectives.broadcast(_MISMATCH.at(*place), difference or None)
        # Other data explains a different `steps_per_epoch` better than the setting does.
        if (error := worker.session.input_reports.take_error()) and not error.refused:
            raise ModelMismatchError(error.text)
        raise _mismatch_error(difference or first_difference or "a worker with other settings")
    if controller.run:
        source, diverged = weights.compare_with_majority(_START.at(*place), reduced)
        _broadcast_weights(worker, diverged, source)
    return results


def _broadcast_weights(worker: Worker, diverged: list[str], source: int) -> None:
    """Sends the source's variables to all workers, if those of any worker have diverged.

    A regular state transfer would make that worker miss the first step and its examples.
    """
    controller, state = worker.controller, worker.common_state
    collectives, place = worker.session.collectives, (controller.run, worker.fit)
    terms = [(Combination.LARGEST, bool(diverged))]
    (has_any_diverged,) = collectives.reduce(_DIVERGENCE.at(*place), terms).values
    values = None
    if has_any_diverged:
        own = state.read_by_key() if worker.role.task_index == source else None
        values = collectives.broadcast(_WEIGHTS.at(*place), own)
    if not diverged:
        return
    controller.state.warn_of_divergence(source, diverged)
    if values is None:
        # This worker was too late to report it, so it restores the state in its first step.
        controller.state.mark_missing()
    else:
        state.assign_by_key(values)


def _mismatch_error(difference: str) -> ModelMismatchError:
    return ModelMismatchError(
        f"All workers must use the same model and training settings. Received: {difference}. "
        "Compare the script, its flags and its data on all machines. If the script chooses "
        "settings at random, as a hyperparameter search does, use the same seed on every worker. "
        "Call `adapt` with the same data in the same order on every worker."
    )
