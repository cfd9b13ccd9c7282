"""Decides whether a `fit` call continues the experiment that a backup belongs to. No I/O.

An `Experiment` leaves out what cannot change the steps, such as the number of epochs, the metrics,
and callbacks that only report or stop. Each key is a phrase that a message can show.
"""

import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from tf_syncdist.hashing import stable_hash

LAYERS = "the layers"
OPTIMIZER = "the optimizer"
LEARNING_RATE = "the learning rate"
RANDOM_SEED = "the random seed"
DATA = "the training data"
VALIDATION_DATA = "the validation data"

# Learning rates are float32.
_RATE_TOLERANCE = 1e-5


class Examples(NamedTuple):
    """The examples or file names of an input, if they are in memory; see `ExampleSketch`."""

    total: int = 0
    sum: int = 0
    sequence: int = 0
    smallest: Sequence[int] = ()
    positions: Sequence[int] = ()

    def differ_from(self, other: Examples) -> bool:
        """Returns whether both sets are known and unequal."""
        is_known = bool(self.total and other.total)
        return is_known and (self.total, self.sum) != (other.total, other.sum)

    def overlaps(self, other: Examples) -> bool:
        return not set(self.smallest).isdisjoint(other.smallest)

    def extends(self, other: Examples) -> bool:
        if not 0 < other.total < self.total:
            return False
        return {one for one in other.smallest if one <= self.smallest[-1]} <= {*self.smallest}

    def keeps_positions(self, other: Examples) -> bool:
        """Returns whether the examples that both have are known to be at the same positions."""
        own, theirs = ({*zip(one.smallest, one.positions, strict=False)} for one in (self, other))
        shared = {*self.smallest} & {*other.smallest}
        return bool(shared) and shared == {example for example, _ in own & theirs}


class Data(NamedTuple):
    """The training input or the validation input.

    Attributes:
        examples: A summary of its examples.
        hashes: The input, and the values other than numbers that its code reads.
        moved: The same hashes, with the sizes of local files in place of their folders.
        outline: A hash that survives other rounding of the examples; 0 if it is unknown.
        split: A hash of what selects a part of the examples by position; 0 if all are used.
        order: A hash of what orders the examples, other than the state in a checkpoint.
        is_per_worker: Whether each worker has other examples.
        arrays: The keys of `hashes` that stand for arrays or lists which Python code reads.
    """

    examples: Examples = Examples()
    hashes: Mapping[str, int] = {}
    moved: Mapping[str, int] = {}
    outline: int = 0
    split: int = 0
    order: int = 0
    is_per_worker: bool = False
    arrays: Sequence[str] = ()

    def changes(self, stored: Data, name: str) -> list[str]:
        """Returns all that differs, apart from the folder of the files."""
        found = changed_entries(stored.hashes, self.hashes)
        found = [key for key in found if self.moved.get(key, 0) != stored.moved.get(key)]
        return found or [name] * self.examples.differ_from(stored.examples)

    def can_follow(self, stored: Data, has_other_replicas: bool) -> bool:
        """Returns whether an unchanged command may continue with this input, although it differs.

        No example may have been removed, or have moved between training and validation.
        """
        own, theirs = self.examples, stored.examples
        if has_other_replicas and self.is_per_worker:
            return True
        if self.split != stored.split and stored.hashes:
            return False
        if own.extends(theirs):
            return not self.split or own.keeps_positions(theirs)
        if own.differ_from(theirs):
            # Another machine may round every example differently.
            return not own.overlaps(theirs) and self.outline == stored.outline != 0
        if own.sequence != theirs.sequence:
            return not self.split and own.total == theirs.total
        # The pipeline may hold a batch size or a shard that follows the number of replicas, but
        # the arrays of a `PyDataset` or a generator are its examples.
        return has_other_replicas and set(self.arrays).isdisjoint(self.changes(stored, DATA))


class Experiment(NamedTuple):
    """The hashes of what determines the steps.

    Attributes:
        model: The layers, the loss and the vocabularies.
        tuning: The optimizer, the callbacks that change training, and the numbers that code reads.
        batching: The batch size, and the other numbers that shape the input.
        seeds: The seeds that the script has set. It may draw them, so only an edit compares them.
        data: The inputs.
        replicas: The number of replicas; 0 if it is unknown.
        rates: The learning rates before the first step.
    """

    model: Mapping[str, int] = {}
    tuning: Mapping[str, int] = {}
    batching: Mapping[str, int] = {}
    seeds: Mapping[str, int] = {}
    data: Mapping[str, Data] = {}
    replicas: int = 0
    rates: Sequence[float] = ()

    @classmethod
    def parse(cls, stored: Sequence) -> Experiment:
        found = cls(*stored)
        data = {name: Data(Examples(*one[0]), *one[1:]) for name, one in found.data.items()}
        return found._replace(data=data)

    @property
    def digest(self) -> int:
        parts = [self.model, self.tuning, self.batching, *(d.hashes for d in self.data.values())]
        return stable_hash(sorted(part.items()) for part in parts)

    def changes(self, stored: Experiment) -> list[str]:
        """Returns all that differs, which after an edit makes this another experiment."""
        found = self.changed_settings(stored) + self._changed_batching(stored)
        for name, own, theirs in self._inputs(stored):
            found += own.changes(theirs, name)
        return found + changed_entries(stored.seeds, self.seeds)

    def changed_settings(self, stored: Experiment) -> list[str]:
        return changed_entries({**stored.model, **stored.tuning}, {**self.model, **self.tuning})

    def conflicts_without_edit(self, stored: Experiment, is_in_loop: bool) -> list[str]:
        """Returns the differences that an unchanged command cannot explain.

        A script often derives its settings from the number of replicas or of examples. In a loop,
        other settings may instead belong to another trial.
        """
        found, has_other_replicas = [], self.has_other_replicas(stored)
        is_resized = has_other_replicas
        for name, own, theirs in self._inputs(stored):
            is_resized |= own.examples.extends(theirs.examples)
            if not own.can_follow(theirs, has_other_replicas):
                found += own.changes(theirs, name)
        if not is_resized:
            return self.changed_settings(stored) + found + self._changed_batching(stored)
        if not is_in_loop:
            return changed_entries(stored.model, self.model) + found
        explained = [LEARNING_RATE] if self._has_proportional_rates(stored) else []
        return [name for name in self.changed_settings(stored) if name not in explained] + found

    def has_other_replicas(self, stored: Experiment) -> bool:
        return stored.replicas not in (0, self.replicas)

    def has_other_examples(self, stored: Experiment) -> bool:
        """Returns whether an input differs in a way that may be another split of the data."""
        return any(
            own.changes(theirs, name)
            and not own.can_follow(theirs, self.has_other_replicas(stored))
            and (own.split or not own.examples.total or own.examples != theirs.examples)
            for name, own, theirs in self._inputs(stored)
        )

    def has_other_order(self, stored: Experiment) -> bool:
        """Returns whether a position in the stored training input would skip other examples."""
        own, theirs = self.data[DATA], stored.data.get(DATA, Data())
        is_known = theirs.order and not (own.is_per_worker and self.has_other_replicas(stored))
        is_comparable = is_known and not own.examples.differ_from(theirs.examples)
        return bool(is_comparable) and own.order != theirs.order

    def rate_factors(self, stored: Experiment) -> list[float]:
        """Returns how the script has scaled each learning rate for another number of replicas."""
        if not self.has_other_replicas(stored) or len(self.rates) != len(stored.rates):
            return []
        pairs = zip(self.rates, stored.rates, strict=True)
        return [own / theirs if theirs else 1.0 for own, theirs in pairs]

    def _has_proportional_rates(self, stored: Experiment) -> bool:
        factors = self.rate_factors(stored)
        return bool(factors) and all(
            math.isclose(factor, self.replicas / stored.replicas, rel_tol=_RATE_TOLERANCE)
            for factor in factors
        )

    def _changed_batching(self, stored: Experiment) -> list[str]:
        return changed_entries(stored.batching, self.batching)

    def _inputs(self, stored: Experiment) -> list[tuple[str, Data, Data]]:
        return [(k, own, stored.data[k]) for k, own in self.data.items() if k in stored.data]


def changed_entries(stored: Mapping[str, int], own: Mapping[str, int]) -> list[str]:
    """Compares only the entries that both runs have."""
    return [name for name, value in own.items() if stored.get(name, value) != value]
