"""Chooses every option that a message recommends, within `option_table.py`. No I/O or clocks.

A message names a `Problem` and the job's traits, and quotes the `Change` that `advise` returns.
Advice cannot run in a circle, because options are replaced in one direction only: from a cutoff,
`partial` or a list of shares to `elastic`, and from any of those to `worker_shares="auto"`. That
option keeps `LearnedCutoff()` beside it, unless the input needs `whole_batches`.
"""

import enum
from typing import NamedTuple

from tf_syncdist.option_table import Trait, Traits, conflicts


class Problem(enum.Enum):
    """What a job has observed."""

    SLOW_HOST = "a machine is always slow"
    RANDOM_DELAYS = "steps wait for delays, and no machine is always slow"
    LONG_EXAMPLES = "a cutoff drops long examples more often than others"
    HEAVY_INPUT = "all workers repeat the work of the input"
    SLOW_NETWORK = "communication dominates"
    COPIED_GRADIENTS = "the workers on a host sum their gradients through host memory"
    SKEWED_STATISTICS = "the workers' batch statistics differ systematically"


class Change(NamedTuple):
    """The options to add, and the options that they replace."""

    add: tuple[Trait, ...]
    remove: tuple[Trait, ...]

    def __str__(self) -> str:
        added, removed = (" and ".join(trait.value for trait in side) for side in self)
        return f"{added} instead of {removed}" if removed else added


class _Row(NamedTuple):
    """The sets of options that solve a problem, best first, and the options that may give way."""

    remedies: tuple[tuple[Trait, ...], ...]
    replaceable: tuple[Trait, ...] = ()


_DROPS_WORK = (Trait.CUTOFF, Trait.PARTIAL)
_REMEDIES = {
    # Never a cutoff, which would discard that machine's work in every step.
    Problem.SLOW_HOST: _Row(
        ((Trait.AUTO_SHARES,), (Trait.LISTED_SHARES,), (Trait.ELASTIC,)),
        replaceable=(*_DROPS_WORK, Trait.LISTED_SHARES),
    ),
    Problem.RANDOM_DELAYS: _Row(((Trait.AUTO_SHARES, Trait.CUTOFF_WITH_SHARES), (Trait.CUTOFF,))),
    Problem.LONG_EXAMPLES: _Row(
        ((Trait.AUTO_SHARES,), (Trait.PARTIAL,)), replaceable=(Trait.CUTOFF,)
    ),
    Problem.HEAVY_INPUT: _Row(((Trait.WHOLE_BATCHES,),), replaceable=(Trait.CUTOFF_WITH_SHARES,)),
    Problem.SLOW_NETWORK: _Row(((Trait.LOW_RANK,),)),
    Problem.COPIED_GRADIENTS: _Row(((Trait.SEVERAL_DEVICES,),)),
    Problem.SKEWED_STATISTICS: _Row(((Trait.SYNCHRONIZED_NORM,),)),
}
# An elastic job cannot divide its source, and must still handle slow and lost hosts afterwards.
_HEAVY_ELASTIC_INPUT = _Row(
    ((Trait.WHOLE_BATCHES, Trait.AUTO_SHARES),), replaceable=(Trait.ELASTIC, Trait.PIECES)
)


def advise(problem: Problem, job: Traits) -> Change | None:
    """Returns the best change that the job allows; `None` if there is none, or it is made already.

    A job that keeps its list of shares gets `None` too, although other numbers may help.
    """
    row = _REMEDIES[problem]
    if problem is Problem.HEAVY_INPUT and Trait.ELASTIC in job:
        row = _HEAVY_ELASTIC_INPUT
    for remedy in row.remedies:
        in_the_way = job & {trait for option in remedy for trait in conflicts(option)}
        if Trait.AUTO_SHARES in remedy and _has_cutoff_against_shares(job):
            in_the_way = in_the_way - {Trait.UNTIMED_CUTOFF} | {Trait.CUTOFF}
        if Trait.OTHER_STRATEGY not in job and in_the_way <= {*row.replaceable}:
            add = tuple(option for option in remedy if option not in job)
            remove = tuple(trait for trait in row.replaceable if trait in in_the_way)
            return Change(add, remove) if add else None
    return None


def _has_cutoff_against_shares(job: Traits) -> bool:
    return Trait.UNTIMED_CUTOFF in job or job >= {Trait.CUTOFF, Trait.WHOLE_BATCHES}
