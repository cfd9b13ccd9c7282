"""The table of the options that conflict or limit each other, and why. No I/O or TensorFlow.

The constructors' refusals, the capabilities of a step, the advice and the `switched off:` line all
read it, and a test checks the table in docs/options.md against it. Each rule is one row.
"""

import enum
import functools
from collections.abc import Collection, Iterable, Mapping
from typing import NamedTuple


class Trait(enum.Enum):
    """A property of a job that limits its options. The value is how a message names it.

    Workers send the names to the aggregator, so renaming a member changes the protocol.
    """

    AUTO_SHARES = '`worker_shares="auto"`'
    LISTED_SHARES = "a list of `worker_shares`"
    CUTOFF = "`backup_workers` or `cutoff`"
    UNTIMED_CUTOFF = "`backup_workers` or a `cutoff` without a learned time limit"
    CUTOFF_WITH_SHARES = "`cutoff=LearnedCutoff()`"  # With automatic shares, in place of CUTOFF.
    BACKUP_WORKERS = "more workers than a batch has pieces"
    PARTIAL = "`partial=True`"
    ELASTIC = "`elastic=True`"
    PIECES = "`pieces`"
    WHOLE_BATCHES = "`whole_batches=True`"
    SYNCHRONIZED_NORM = "`synchronize_batch_norm=True`"
    LOW_RANK = '`compression="low_rank"`'
    PRIORITIES = "`propagation`"
    DETERMINISTIC = "`deterministic=True`"
    NONFINITE = "`nonfinite`"
    INEXACT = "`exact=False`"

    # The cluster.
    SEVERAL_DEVICES = "several devices per worker"
    SEVERAL_AGGREGATORS = "several `ps` tasks"
    NEW_WORKERS = "workers outside the cluster spec"
    DEFAULT_DEFERRAL = "deferred updates, as the default on several hosts"

    # The script and its model.
    OWN_LOOP = "a custom loop, legacy Keras or a dataset that the script has distributed"
    OWN_DATA = "input that differs between workers"
    SINGLE_BATCHES = "`train_on_batch`"
    STATEFUL = "`stateful=True`"
    FLOAT8 = "float8 layers"
    NEEDS_ALL_WORKERS = "a loss or layer that needs the values of all workers"
    OTHER_STRATEGY = "a strategy other than `SyncReplicasStrategy`"


Traits = frozenset[Trait]


class Ability(enum.Enum):
    """What a step does unless a trait prevents it; see `StepCapabilities` and `SwitchedOff`."""

    SHARE_BATCH = enum.auto()
    WAIT_FOR_ALL = enum.auto()
    WEIGHT_GRADIENTS = enum.auto()
    REDUCE_EARLY = enum.auto()
    UPDATE_AT_ONCE = enum.auto()
    GATHER_FOR_METRICS = enum.auto()
    RUN_EAGERLY = enum.auto()
    OVERLAP = enum.auto()


class Effect(enum.Enum):
    """What happens to a subject in a job that also has the trait of a row."""

    REFUSED = "the constructor raises, also in a single process"
    REFUSED_IN_EFFECT = "the same, unless a single process ignores one of the two"
    UNSUPPORTED = "the job starts, but ignores the subject, or warns or raises when it is used"
    LIMITED = "the subject works only in part, which does not affect the advice"
    NOT_ADVISED = "no message recommends the subject"


class Rule(NamedTuple):
    """An effect, its reason as a clause that can follow "because", and a sentence with the fix."""

    effect: Effect
    why: str
    fix: str = "Remove one of the two arguments"


_refused = functools.partial(Rule, Effect.REFUSED)
_refused_in_effect = functools.partial(Rule, Effect.REFUSED_IN_EFFECT)
_unsupported = functools.partial(Rule, Effect.UNSUPPORTED)
_limited = functools.partial(Rule, Effect.LIMITED)
_not_advised = functools.partial(Rule, Effect.NOT_ADVISED)

_SKIPS = "workers skip different microbatches"
_REASSIGNS = "the assignment of batch pieces to workers changes between steps"
_CANNOT_WAIT = "a step cannot wait for the other workers"
_ENDS_EARLY = "a step ends before the other workers' values have arrived"
_OWN_SIZES = "the script decides how many examples a worker gets"
_NO_CUTOFF = "Use backup_workers=0 without `cutoff`"
_ONE_DEVICE = "Start one worker per device, or remove the argument"
_BFLOAT16 = 'Remove one of the two arguments, or use compression="bfloat16"'

_WITH_CUTOFF = _unsupported(f"with backup workers or a cutoff, {_CANNOT_WAIT}", _NO_CUTOFF)
_WITH_PARTIAL = _unsupported(f"with `partial=True`, {_SKIPS}", "Remove `partial`")
_WITH_ELASTIC = _unsupported(f"with elastic=True, {_REASSIGNS}", "Remove `elastic=True`")
_WITH_SHARES = _unsupported(
    "`worker_shares` gives the workers unequal parts of each batch", "Remove `worker_shares`"
)
_WITH_LEARNERS = _unsupported(
    "each learner (local replica) takes its own optimizer steps", "Use SyncReplicasStrategy"
)

# For each subject, the traits that affect it. Where several rows apply, a message quotes the first.
TABLE: Mapping[Trait | Ability, Mapping[Trait, Rule]] = {
    Trait.AUTO_SHARES: {
        Trait.ELASTIC: _refused(_REASSIGNS),
        Trait.UNTIMED_CUTOFF: _refused(
            "it would drop the slow worker that the shares are meant to keep",
            "Use `cutoff=LearnedCutoff()` with its default `min_gain`",
        ),
        Trait.PARTIAL: _refused(_SKIPS),
        Trait.DETERMINISTIC: _refused(
            "the shares affect the rounding", "Pass the list that such a job logs instead"
        ),
        Trait.LISTED_SHARES: _refused("an argument has only one value"),
        Trait.PIECES: _not_advised("only an elastic job has pieces"),
        Trait.NEW_WORKERS: _not_advised("only an elastic job admits new workers"),
        Trait.OWN_DATA: _not_advised(_OWN_SIZES),
        Trait.SINGLE_BATCHES: _not_advised("only `fit` changes the shares"),
    },
    Trait.CUTOFF_WITH_SHARES: {
        Trait.WHOLE_BATCHES: _refused(
            "no other worker could compute the batches of a late one",
            "Remove `whole_batches`, or remove `cutoff` if training would then wait for input",
        ),
    },
    Trait.LISTED_SHARES: {
        Trait.ELASTIC: _refused(_REASSIGNS),
        Trait.CUTOFF: _refused(_CANNOT_WAIT),
        Trait.PARTIAL: _refused(_SKIPS),
        Trait.PIECES: _not_advised("only an elastic job has pieces"),
        Trait.NEW_WORKERS: _not_advised("only an elastic job admits new workers"),
        Trait.OWN_DATA: _not_advised(_OWN_SIZES),
    },
    Trait.PARTIAL: {
        Trait.CUTOFF: _refused("every worker contributes to every step"),
        Trait.PRIORITIES: _refused("accumulated gradients all become available at once"),
        Trait.SEVERAL_DEVICES: _refused(_SKIPS, _ONE_DEVICE),
        Trait.FLOAT8: _not_advised(_SKIPS),
    },
    Trait.ELASTIC: {
        Trait.CUTOFF: _refused(
            "an update needs every piece, so the pieces of late workers would be recomputed",
            "Remove one of the two arguments; in an elastic job, slow workers get fewer pieces",
        ),
        Trait.DETERMINISTIC: _refused(_REASSIGNS),
        Trait.PARTIAL: _refused("an update needs every piece of the batch"),
        Trait.NONFINITE: _refused("an update needs every piece of the batch"),
        Trait.PRIORITIES: _refused("the gradients of a worker's pieces are sent all at once"),
        Trait.SEVERAL_AGGREGATORS: _refused(
            "they could start with different sets of workers", "Use at most one `ps` task"
        ),
        Trait.SEVERAL_DEVICES: _refused_in_effect(_REASSIGNS, _ONE_DEVICE),
        Trait.OWN_DATA: _not_advised("every worker must be able to read every piece"),
        Trait.FLOAT8: _not_advised("an elastic step can only sum over its pieces"),
    },
    Trait.CUTOFF: {
        Trait.WHOLE_BATCHES: _not_advised("every worker would read all record files again"),
        Trait.OWN_DATA: _not_advised("no other worker would get the examples of a late one"),
        Trait.STATEFUL: _not_advised("no other worker would get the examples of a late one"),
    },
    Trait.LOW_RANK: {
        Trait.ELASTIC: _refused(_REASSIGNS, _BFLOAT16),
        Trait.PARTIAL: _refused(_SKIPS, _BFLOAT16),
        Trait.PRIORITIES: _refused(_ENDS_EARLY, _BFLOAT16),
    },
    Trait.DETERMINISTIC: {
        Trait.CUTOFF: _refused_in_effect("timing would decide which gradients are dropped"),
        Trait.PARTIAL: _limited(
            "with `partial=True` timing decides which microbatches a slow worker skips",
            "Remove `partial` for reproducible results",
        ),
    },
    Trait.SYNCHRONIZED_NORM: {
        Trait.CUTOFF: _refused_in_effect(_CANNOT_WAIT),
        Trait.PARTIAL: _refused(_SKIPS),
    },
    Trait.WHOLE_BATCHES: {
        Trait.ELASTIC: _unsupported("`whole_batches=True` has no effect with `elastic=True`"),
        Trait.CUTOFF: _limited("with a cutoff, no worker gets files of its own"),
        Trait.OWN_DATA: _not_advised("the script has already divided the input"),
    },
    Trait.OWN_LOOP: {Trait.AUTO_SHARES: _WITH_SHARES, Trait.LISTED_SHARES: _WITH_SHARES},
    Trait.NEEDS_ALL_WORKERS: {Trait.CUTOFF: _WITH_CUTOFF, Trait.PARTIAL: _WITH_PARTIAL},
    Trait.STATEFUL: {
        Trait.ELASTIC: _WITH_ELASTIC,
        Trait.BACKUP_WORKERS: _unsupported(f"with backup workers, {_REASSIGNS}", _NO_CUTOFF),
        Trait.WHOLE_BATCHES: _unsupported(
            "`whole_batches` splits each worker's batches over consecutive updates",
            "Remove `whole_batches`",
        ),
        Trait.AUTO_SHARES: _WITH_SHARES,
        Trait.LISTED_SHARES: _WITH_SHARES,
    },
    Ability.SHARE_BATCH: {Trait.OTHER_STRATEGY: _WITH_LEARNERS},
    Ability.WAIT_FOR_ALL: {Trait.CUTOFF: _WITH_CUTOFF},
    Ability.WEIGHT_GRADIENTS: {
        Trait.OTHER_STRATEGY: _WITH_LEARNERS,
        Trait.ELASTIC: _WITH_ELASTIC,
        Trait.PARTIAL: _WITH_PARTIAL,
    },
    Ability.REDUCE_EARLY: {Trait.PARTIAL: _WITH_PARTIAL},
    Ability.UPDATE_AT_ONCE: {
        Trait.PRIORITIES: _unsupported(
            f"with `propagation`, {_ENDS_EARLY}", "Remove `propagation`"
        ),
        Trait.DEFAULT_DEFERRAL: _unsupported(
            "on several hosts, a step may end before the other workers' values have arrived",
            "Pass `propagation=FifoPropagation()`",
        ),
    },
    Ability.GATHER_FOR_METRICS: {
        Trait.ELASTIC: _WITH_ELASTIC,
        Trait.CUTOFF: _WITH_CUTOFF,
        Trait.PARTIAL: _WITH_PARTIAL,
    },
    Ability.RUN_EAGERLY: {
        Trait.ELASTIC: _unsupported(
            "an elastic job splits the graph of a step into stages", "Remove `elastic=True`"
        ),
    },
    Ability.OVERLAP: {
        Trait.PARTIAL: _limited("`partial=True` accumulates all gradients before it sends any"),
        Trait.ELASTIC: _limited(
            "`elastic=True` sums the gradients of a worker's pieces before it sends any"
        ),
        Trait.LOW_RANK: _limited(
            "low-rank compression factorizes all gradients before it sends any"
        ),
        Trait.NONFINITE: _limited("`nonfinite` checks all gradients before it sends any"),
    },
}


def check(received: Mapping[Trait, str], are_in_effect: bool = True) -> None:
    """Raises a `ValueError` if the table refuses a pair of a job's traits.

    Args:
        received: Each trait, with the argument that causes it as "name=value".
        are_in_effect: False for options as they were given, of which one process may ignore some.
    """
    refusals = (Effect.REFUSED, Effect.REFUSED_IN_EFFECT) if are_in_effect else (Effect.REFUSED,)
    for subject in received:
        for other, rule in TABLE.get(subject, {}).items():
            if other in received and rule.effect in refusals:
                name = subject.value[0].upper() + subject.value[1:]
                raise ValueError(
                    f"{name} cannot be combined with {other.value}, because {rule.why}. "
                    f"Received: {received[subject]}, {received[other]}. {rule.fix}."
                )


def limit(subject: Trait | Ability, job: Collection[Trait]) -> Rule | None:
    """Returns the first rule by which a running job lacks all or a part of the subject."""
    for other, rule in TABLE[subject].items():
        if other in job and rule.effect in (Effect.UNSUPPORTED, Effect.LIMITED):
            return rule
    return None


def conflicts(option: Trait) -> Traits:
    """Returns the traits with which no message may recommend an option."""
    found = set()
    for subject, rules in TABLE.items():
        for other, rule in rules.items():
            if subject is option and rule.effect is not Effect.LIMITED:
                found.add(other)
            is_mutual = rule.effect not in (Effect.LIMITED, Effect.NOT_ADVISED)
            if other is option and is_mutual and isinstance(subject, Trait):
                found.add(subject)
    return frozenset(found)


def present(traits: Mapping[Trait, object]) -> Traits:
    """Returns the traits whose values are true."""
    return frozenset(trait for trait, value in traits.items() if value)


def traits_named(names: Iterable[str]) -> Traits:
    """Returns the traits that a handshake names. It ignores unknown names."""
    return frozenset(Trait[name] for name in names if name in Trait.__members__)
