"""Compares the inputs of a `fit` call with those that a checkpoint has recorded. No I/O.

`checkpoints/fingerprints/` computes the hashes. Each key is a phrase that a message can show.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from tf_syncdist.checkpoints.experiment import Experiment, changed_entries
from tf_syncdist.checkpoints.run_id import RunId

RULES = 5
"""The version of the hashing rules. `migration.py` keeps the earlier hashes that still compare."""

COMMAND_LINE = "the command-line arguments"
INITIAL_WEIGHTS = "the initial weights"
EARLIER_CALL = "an earlier `fit` call"

# Initializers may round differently on another machine. Relative to a variable's norm.
_WEIGHT_TOLERANCE = 1e-4


class RunFingerprint(NamedTuple):
    """What a checkpoint records of the script and of the `fit` call that wrote it.

    Attributes:
        rules: The version of the hashing rules. It is 0 if nothing is known.
        sources: The script, its arguments and the project's modules. Only the entries that both
            runs have are compared, because a script may import a module late.
        experiment: What determines the steps.
        token: Stands for this call in the fingerprints of later calls.
        weights: The sum and the norm of each initial weight.
        weight_seeds: The seeds behind those weights. Unless it is equal, they differ by chance.
        loaded: The indices of the weights that do not stem from those seeds, as pretrained ones.
        earlier_calls: The `token` of each call that the script has completed before.
        follows_result: Whether one of those calls has kept its result.
        follows_training: Whether this process has trained before, which need not be reproducible.
        is_in_loop: Whether the script makes this call in a loop, as for folds or trials.
        unchecked: What affects this call in particular, but could not be hashed.
        run: The run and its start.
        job_seeds: See `CommonSeed.history`; empty if they are unknown.
        generators: A hash of the states of the global random generators; 0 if they are unknown.
    """

    rules: int = 0
    sources: Mapping[str, int] = {}
    experiment: Experiment = Experiment()
    token: int = 0
    weights: Sequence[Sequence[float]] = ()
    weight_seeds: int = 0
    loaded: Sequence[int] = ()
    earlier_calls: Sequence[int] = ()
    follows_result: bool = False
    follows_training: bool = False
    is_in_loop: bool = False
    unchecked: Sequence[str] = ()
    run: RunId = RunId()
    job_seeds: Sequence[int] = ()
    generators: int = 0

    @classmethod
    def parse(cls, stored: Sequence) -> RunFingerprint:
        found = cls(*stored)
        return found._replace(run=RunId(*found.run), experiment=Experiment.parse(found.experiment))

    @property
    def is_known(self) -> bool:
        return self.rules > 0

    @property
    def is_complete(self) -> bool:
        """Whether its `experiment` shows what an edit has changed."""
        return self.rules == RULES

    def changed_sources(self, stored: RunFingerprint) -> list[str]:
        return changed_entries(stored.sources, self.sources)

    def has_other_job_seeds(self, stored: RunFingerprint) -> bool:
        return [*stored.job_seeds] != [*self.job_seeds[: len(stored.job_seeds)]]

    def changes(self, stored: RunFingerprint) -> list[str]:
        """Returns the differences that can affect the steps."""
        return self.experiment.changes(stored.experiment) + self._changed_start(stored)

    def conflicts(self, stored: RunFingerprint, is_edited: bool) -> list[str]:
        """Returns the differences that make this call another experiment than the stored one."""
        if is_edited:
            unknown = [] if stored.is_complete else self.changed_sources(stored)
            return self.changes(stored) or unknown
        found = self.experiment.conflicts_without_edit(stored.experiment, self.is_in_loop)
        # The initial weights may differ, because the script may load a file that it has saved.
        # But if an earlier call has a new result, this backup would undo that.
        is_stale = self.follows_result and EARLIER_CALL in self._changed_start(stored)
        return found + [EARLIER_CALL] * is_stale

    def _changed_start(self, stored: RunFingerprint) -> list[str]:
        """Returns the differences in what has happened before the call."""
        # A resumed script may skip finished calls, so it can have made fewer.
        if stored.is_known and not set(self.earlier_calls) <= set(stored.earlier_calls):
            return [EARLIER_CALL]
        # The model's settings show whether it has other variables, or is only built later.
        if self.follows_training or len(self.weights) != len(stored.weights):
            return []
        is_seeded = self.weight_seeds == stored.weight_seeds
        compared = range(len(self.weights)) if is_seeded else {*self.loaded, *stored.loaded}
        differs = any(_differ(self.weights[index], stored.weights[index]) for index in compared)
        return [INITIAL_WEIGHTS] if differs else []


def _differ(first: Sequence[float], second: Sequence[float]) -> bool:
    tolerance = _WEIGHT_TOLERANCE * max(first[1], second[1])
    return any(abs(one - other) > tolerance for one, other in zip(first, second, strict=True))
