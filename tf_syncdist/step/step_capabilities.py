"""Derives from the table of options what a training step may do, with a reason for each "no".

Code that depends on an option asks for the capability instead, and quotes the reason when it warns
or raises. docs/differences.md lists what each missing capability means for the user.
"""

import dataclasses

from tf_syncdist.option_table import Ability, Trait, Traits, limit


@dataclasses.dataclass(frozen=True)
class Capability:
    """Whether a step may do something. It is true unless there is a reason against it.

    Attributes:
        why_not: The reason, as a clause that can follow "because".
        remedy: The change of options that restores the capability, as a sentence without its
            final period.
    """

    why_not: str = ""
    remedy: str = ""

    def __bool__(self) -> bool:
        return not self.why_not

    def __str__(self) -> str:
        return f"{self.why_not}. {self.remedy}"


@dataclasses.dataclass(frozen=True)
class StepCapabilities:
    """What the training steps of one strategy may do.

    Attributes:
        shares_batch: Whether the replicas compute parts of one batch, for one common update.
        waits_for_all: Whether every round includes all workers.
        all_reduces_in_loss: Whether the forward pass may all-reduce values.
        weights_gradients: Whether a worker's gradients may have a weight of their own in a round.
        reduces_gradients_early: Whether gradients may be all-reduced before the optimizer's call.
        updates_at_once: Whether the weights are up to date when a step returns.
        must_defer: Whether the user requested deferred updates, even for small gradients.
        overlaps: Whether a step is rearranged so that gradients are ready early, at a small cost.
        gathers_for_metrics: Whether a metric may be given the global batch.
        keeps_rows: Whether a worker gets the same rows of every batch, as a stateful RNN requires.
        runs_eagerly: Whether `run_eagerly=True` executes the step without a graph.
        has_equal_parts: Whether the workers get equal parts of a batch, as a custom loop assumes.
        is_exact: Whether a step that is not proven exact computes the whole batch instead.
    """

    shares_batch: Capability
    waits_for_all: Capability
    all_reduces_in_loss: Capability
    weights_gradients: Capability
    reduces_gradients_early: Capability
    updates_at_once: Capability
    must_defer: bool
    overlaps: bool
    gathers_for_metrics: Capability
    keeps_rows: Capability
    runs_eagerly: Capability
    has_equal_parts: Capability
    is_exact: bool


def capabilities_of(job: Traits, overlaps: bool = False) -> StepCapabilities:
    """Returns what a step may do in a job, given the traits that are in effect."""

    def capability(subject: Trait | Ability) -> Capability:
        rule = limit(subject, job)
        return Capability(rule.why, rule.fix) if rule else Capability()

    # These options change the updates by design.
    drops_examples = Trait.PARTIAL in job or Trait.CUTOFF in job
    return StepCapabilities(
        shares_batch=capability(Ability.SHARE_BATCH),
        waits_for_all=capability(Ability.WAIT_FOR_ALL),
        all_reduces_in_loss=capability(Trait.NEEDS_ALL_WORKERS),
        weights_gradients=capability(Ability.WEIGHT_GRADIENTS),
        reduces_gradients_early=capability(Ability.REDUCE_EARLY),
        updates_at_once=capability(Ability.UPDATE_AT_ONCE),
        must_defer=Trait.PRIORITIES in job,
        overlaps=overlaps,
        gathers_for_metrics=capability(Ability.GATHER_FOR_METRICS),
        keeps_rows=capability(Trait.STATEFUL),
        runs_eagerly=capability(Ability.RUN_EAGERLY),
        has_equal_parts=capability(Trait.OWN_LOOP),
        is_exact=not (drops_examples or Trait.INEXACT in job),
    )
