"""Decides whether a `fit` call continues the experiment of an unfinished training. No I/O.

A `RunFingerprint` covers all that a result depends on. An `Experiment` leaves out what cannot
change the steps, such as the number of epochs, the metrics, and callbacks that only report.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

LAYERS = "the layers"
OPTIMIZER = "the optimizer"
LEARNING_RATE = "the learning rate"
RANDOM_SEED = "the random seed"


class Examples(NamedTuple):
    """The training examples or file names that are in memory; see `ExampleSketch`."""

    total: int = 0
    sum: int = 0
    sequence: int = 0
    smallest: Sequence[int] = ()

    def overlaps(self, other: Examples) -> bool:
        return not set(self.smallest).isdisjoint(other.smallest)

    def reorders_or_extends(self, other: Examples) -> bool:
        if self.total <= other.total:
            return self.sum == other.sum and self.sequence != other.sequence
        return {one for one in other.smallest if one <= self.smallest[-1]} <= {*self.smallest}


class Experiment(NamedTuple):
    """The hashes of what determines the steps, by the phrase that messages use.

    Attributes:
        settings: The model, the loss, the optimizer, the seed, and callbacks that change training.
        batching: The batch size, and other settings that may follow from the number of replicas.
        data: The inputs, and the values that the script derives from them.
        replicas: The number of replicas.
        examples: A summary of the training data.
        pipeline: The transformations of a tf.data input.
        folders: The paths in the input.
        is_random: Whether an unchanged script has other data in each start.
    """

    settings: Mapping[str, int]
    batching: Mapping[str, int]
    data: Mapping[str, int]
    replicas: int = 1
    examples: Examples = Examples()
    pipeline: int = 0
    folders: int = 0
    is_random: bool = False

    @classmethod
    def parse(cls, stored: Sequence) -> Experiment:
        found = cls(*stored)
        return found._replace(examples=Examples(*found.examples))

    def changes(self, stored: Experiment) -> list[str]:
        """Returns all that differs."""
        own, theirs = ({**one.settings, **one.batching, **one.data} for one in (self, stored))
        return changed_entries(theirs, own)

    def conflicts(self, stored: Experiment, is_edited: bool, has_same_outline: bool) -> list[str]:
        """Returns the differences that make this another experiment.

        Args:
            stored: The experiment of the checkpoint.
            is_edited: Whether the script, its modules or its arguments have changed.
            has_same_outline: See `RunFingerprint.data_outline`.
        """
        found = changed_entries(stored.settings, self.settings)
        if self.replicas != stored.replicas and not is_edited:
            # A script often derives its batch size or its shard from that number.
            return found
        is_explained = self._explains_other_data(stored, is_edited, has_same_outline)
        if not (is_explained and self.examples.total != stored.examples.total):
            found += changed_entries(stored.batching, self.batching)
        return found if is_explained else found + changed_entries(stored.data, self.data)

    def _explains_other_data(
        self, stored: Experiment, is_edited: bool, has_same_outline: bool
    ) -> bool:
        own, theirs = self.examples, stored.examples
        if is_edited:
            # Only another random split of the same examples can be told from the edit's effect.
            is_alike = (self.pipeline, own.total) == (stored.pipeline, theirs.total)
            return self.is_random and is_alike and own.overlaps(theirs)
        if self.is_random:
            return True
        if own.overlaps(theirs) and own != theirs:
            return own.reorders_or_extends(theirs)
        # Another machine may round the examples differently, or have the files in another folder.
        has_moved = self.folders != stored.folders
        return has_same_outline and (has_moved or own != theirs)


def changed_entries(stored: Mapping[str, int], own: Mapping[str, int]) -> list[str]:
    """Compares only the entries that both runs have."""
    return [name for name, value in own.items() if stored.get(name, value) != value]
