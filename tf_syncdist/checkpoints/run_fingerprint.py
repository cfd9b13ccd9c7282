"""Compares the inputs of a `fit` call with those that a checkpoint has recorded. No I/O.

`checkpoints/fingerprints/` computes the hashes. Each key is a phrase that a message can show.
"""

from collections.abc import Mapping, Sequence
from typing import NamedTuple

from tf_syncdist.checkpoints.experiment import Experiment, changed_entries
from tf_syncdist.checkpoints.run_id import RunId
from tf_syncdist.hashing import stable_hash

RULES = 4
"""The version of the hashing rules. `fingerprints/older_rules.py` has the earlier ones."""

COMMAND_LINE = "the command-line arguments"
DATA = "the training data"
VALIDATION_DATA = "the validation data"
EPOCHS = "the argument `epochs`"
INITIAL_WEIGHTS = "the initial weights"
SEED_OF = "the seed of"
DATASET_SEED = f"{SEED_OF} dataset"
EARLIER_CALL = "an earlier `fit` call"

# Initializers may round differently on another machine. Relative to a variable's norm.
_WEIGHT_TOLERANCE = 1e-4


class RunFingerprint(NamedTuple):
    """Everything known that determines the result of a `fit` call.

    Attributes:
        sources: The script, its arguments and the project's modules. Only the entries that both
            runs have are compared, because a script may import a module late.
        inputs: The data, the model, the callbacks, the seed, and the other arguments of `fit`.
        values: The variables that the script's functions read. Only the entries that both runs have
            are compared, because those that training changes are left out.
        weights: The sum and the norm of each initial weight.
        weight_seeds: The seeds behind those weights. Unless it is equal, they differ by chance.
        loaded: The indices of the weights that do not stem from those seeds, as pretrained ones.
        earlier_calls: The `token` of each call that the script has completed before.
        follows_result: Whether one of those calls has kept its result.
        follows_training: Whether this process has trained before, which need not be reproducible.
        is_in_loop: Whether the script makes this call in a loop, as for folds or trials.
        unchecked: What affects this call in particular, but could not be hashed.
        rules: The version of the hashing rules. It is 0 if nothing is known.
        run: The run and its start.
        data_outline: A hash of the training input that tells folds and trials apart, but survives
            moved files, other rounding and Keras' shuffling of a directory; 0 if it is unknown.
        locations: The keys of `values` that hold paths, dates or IDs rather than hyperparameters.
        experiment: What determines the steps; `None` if it is unknown.
    """

    sources: Mapping[str, int]
    inputs: Mapping[str, int]
    values: Mapping[str, int]
    weights: Sequence[Sequence[float]] = ()
    weight_seeds: int = 0
    loaded: Sequence[int] = ()
    earlier_calls: Sequence[int] = ()
    follows_result: bool = False
    follows_training: bool = False
    is_in_loop: bool = False
    unchecked: Sequence[str] = ()
    rules: int = 1
    run: RunId = RunId()
    data_outline: int = 0
    locations: Sequence[str] = ()
    experiment: Experiment | None = None

    @classmethod
    def parse(cls, stored: Sequence) -> RunFingerprint:
        found = cls(*stored)
        experiment = found.experiment and Experiment.parse(found.experiment)
        return found._replace(run=RunId(*found.run), experiment=experiment)

    @property
    def is_known(self) -> bool:
        return self.rules > 0

    @property
    def token(self) -> int:
        """Stands for this call in the fingerprints of later calls."""
        # A seed that Keras has drawn is recorded only by chance.
        values = sorted(
            item for item in self.values.items() if not item[0].startswith(DATASET_SEED)
        )
        return stable_hash([sorted(self.inputs.items()), values])

    def changed_sources(self, stored: RunFingerprint) -> list[str]:
        return changed_entries(stored.sources, self.sources)

    def changed_inputs(self, stored: RunFingerprint) -> list[str]:
        names = {**self.inputs, **stored.inputs}
        changed = [name for name in names if self.inputs.get(name) != stored.inputs.get(name)]
        return changed + changed_entries(stored.values, self.values)

    def conflicts(self, stored: RunFingerprint) -> list[str]:
        """Returns the differences that make this call another experiment than the stored one."""
        if not stored.is_known:
            return []
        is_edited = bool(self.changed_sources(stored))
        own, theirs = self.experiment, stored.experiment
        # An unchanged script may load the file that it has saved before the interruption.
        found = self.changed_start(stored) if is_edited else []
        if own is not None and theirs is not None:
            return found + own.conflicts(
                theirs, is_edited, self.data_outline == stored.data_outline
            )
        harmless = {EPOCHS, *self.locations}
        if own is not None and own.is_random and not is_edited:
            harmless.update(own.data)
        return found + [name for name in self.changed_inputs(stored) if name not in harmless]

    def changed_start(self, stored: RunFingerprint) -> list[str]:
        """Returns the differences in what has happened before the call."""
        # A resumed script may skip finished calls, so it can have made fewer.
        if not set(self.earlier_calls) <= set(stored.earlier_calls):
            return [EARLIER_CALL]
        # The model's settings show whether it has other variables, or is only built later.
        if self.follows_training or len(self.weights) != len(stored.weights):
            return []
        is_seeded = self.weight_seeds == stored.weight_seeds
        compared = range(len(self.weights)) if is_seeded else {*self.loaded, *stored.loaded}
        differs = any(_differ(self.weights[index], stored.weights[index]) for index in compared)
        return [INITIAL_WEIGHTS] if differs else []


UNKNOWN_FINGERPRINT = RunFingerprint({}, {}, {}, rules=0)


def _differ(first: Sequence[float], second: Sequence[float]) -> bool:
    tolerance = _WEIGHT_TOLERANCE * max(first[1], second[1])
    return any(abs(one - other) > tolerance for one, other in zip(first, second, strict=True))
