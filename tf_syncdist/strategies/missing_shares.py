"""Handles the examples of a lost worker, which no other worker takes unless the job is elastic."""

from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tf_syncdist.training.data.order.shuffles import SHUFFLES
from tf_syncdist.training.job.membership import say
from tf_syncdist.training.job.worker import Worker
from tf_syncdist.training.keras_hooks.keras_call import KerasCall
from tf_syncdist.training.tf_internals import epoch_iterators, variables
from tf_syncdist.training.tf_internals.datasets import nodes


class MissingShares:
    """Warns of the missing examples, and makes each epoch of a `fit` miss different ones.

    A shuffle does the latter by itself. Otherwise the workers' rows rotate from epoch to epoch.

    Args:
        worker: This worker.
        call: The `fit`.
        has_own_batches: Whether each worker reads other batches than the others.
        rotated: Returns the input for a rotation and a number of completed epochs.
    """

    def __init__(
        self,
        worker: Worker,
        call: KerasCall,
        has_own_batches: bool,
        rotated: Callable[[int, int], Any],
    ) -> None:
        self._worker, self._call, self._rotated = worker, call, rotated
        self._has_own_batches = has_own_batches
        self._absent: list[int] = []
        self._rotation = 0

    def end_epoch(self) -> None:
        worker, before = self._worker, self._absent
        count, present = worker.role.num_workers, worker.epochs.present
        self._absent = sorted({*range(count)} - {*present}) if present else []
        if not self._absent or self._absent == before or not worker.is_chief:
            return
        varies = self._is_shuffled or self._can_rotate
        say(
            f"{len(self._absent)} of {count} workers are missing (worker "
            f"{', '.join(map(str, self._absent))}), so each epoch leaves out "
            f"{100 * len(self._absent) / count:.0f} % of the examples until they return. "
            + (
                "Different examples are left out in each epoch. "
                if varies
                else "They may always be the same examples. "
            )
            + "With `elastic=True`, the remaining workers train on all examples"
        )

    def begin_epoch(self, epoch: int) -> None:
        rotates = self._absent and not self._is_shuffled and self._can_rotate
        rotation = epoch % self._worker.role.num_workers if rotates else 0
        if rotation != self._rotation:
            self._rotation = rotation
            dataset = self._rotated(rotation, epoch - self._call.first_epoch)
            epoch_iterators.replace_dataset(self._call.epoch_iterator, dataset)

    @property
    def _is_shuffled(self) -> bool:
        """Whether a worker gets other examples in each epoch anyway."""
        call = self._call
        if isinstance(call.data, tf.data.Dataset):
            return not self._has_own_batches and _reshuffles_examples(call.data)
        return call.examples is not None and call.arguments.get("shuffle", True) is True

    @property
    def _can_rotate(self) -> bool:
        """Whether workers can take a different part of each batch in every epoch."""
        call = self._call
        continues = call.arguments.get("steps_per_epoch") or call.epoch_iterator is None
        return not (continues or self._has_own_batches or variables.recurrent_states(call.model))


def _reshuffles_examples(dataset: tf.data.Dataset) -> bool:
    """Returns whether examples change their position within a batch between epochs.

    They do not if whole batches are shuffled, or if a cache freezes the shuffle.
    """
    if nodes.kind(dataset) in nodes.CACHES:
        return False
    if nodes.kind(dataset) in SHUFFLES and nodes.reshuffles(dataset):
        return not any("Batch" in nodes.kind(node) for node in nodes.walk(dataset))
    return any(map(_reshuffles_examples, nodes.inputs(dataset)))
