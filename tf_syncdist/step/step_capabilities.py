"""Derives from a strategy's options what a training step may do, with a reason for each "no".

Code that depends on an option asks for the capability instead, and quotes the reason when it warns
or raises. docs/differences.md lists what each missing capability means for the user.
"""

import dataclasses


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
class StepOptions:
    """The options of a strategy that limit its steps.

    Attributes:
        has_cutoff: Whether a round may close without some workers' gradients.
        has_backup_workers: Whether the job has more workers than a batch has pieces.
        partial: Whether a slow worker may skip microbatches.
        elastic: Whether the pieces of a batch are assigned to workers in each step.
        prioritized: Whether an update is applied at the start of the next step (P3).
        whole_batches: Whether each worker slices batches of its own.
        has_learners: Whether the strategy averages models instead of gradients.
        has_shares: Whether workers may get unequal parts of a batch.
        defers_by_default: Like `prioritized`, but chosen by the strategy, so it forbids nothing.
        overlaps: Whether gradients cross a network, and are sent as soon as they are computed.
    """

    has_cutoff: bool = False
    has_backup_workers: bool = False
    partial: bool = False
    elastic: bool = False
    prioritized: bool = False
    whole_batches: bool = False
    has_learners: bool = False
    has_shares: bool = False
    defers_by_default: bool = False
    overlaps: bool = False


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
        uses_several_devices: Whether a worker may divide its examples among several devices.
        keeps_compression_error: Whether a worker may send a part of its gradient in two dependent
            all-reduces, and keep the rest for later updates.
        allows_shares: Whether `worker_shares` can determine each worker's part of a batch.
        has_equal_parts: Whether those parts are equal, as code that divides by their number needs.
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
    uses_several_devices: Capability
    keeps_compression_error: Capability
    allows_shares: Capability
    has_equal_parts: Capability


_CUTOFF = Capability(
    "with backup workers or a cutoff, a step cannot wait for the other workers",
    "Use backup_workers=0 without `cutoff`",
)
_BACKUP_WORKERS = Capability(
    "with backup workers, the assignment of batch pieces to workers changes between steps",
    _CUTOFF.remedy,
)
_PARTIAL = Capability(
    "with `partial=True`, workers skip different microbatches", "Remove `partial`"
)
_ELASTIC = Capability(
    "with elastic=True, the assignment of batch pieces to workers changes between steps",
    "Remove `elastic=True`",
)
_ELASTIC_GRAPH = Capability(
    "an elastic job splits the graph of a step into stages", "Remove `elastic=True`"
)
_PRIORITIZED = Capability(
    "with `propagation`, a step ends before the other workers' values have arrived",
    "Remove `propagation`",
)
_DEFERS = Capability(
    "on several hosts, a step may end before the other workers' values have arrived",
    "Pass `propagation=FifoPropagation()`",
)
_WHOLE_BATCHES = Capability(
    "`whole_batches` splits each worker's batches over consecutive updates",
    "Remove `whole_batches`",
)
_SHARES = Capability(
    "`worker_shares` gives the workers unequal parts of each batch", "Remove `worker_shares`"
)
_LEARNERS = Capability(
    "each learner (local replica) takes its own optimizer steps", "Use SyncReplicasStrategy"
)


def capabilities_of(options: StepOptions) -> StepCapabilities:
    """Returns what a step may do under a strategy's options."""
    cutoff = (options.has_cutoff, _CUTOFF)
    partial = (options.partial, _PARTIAL)
    elastic = (options.elastic, _ELASTIC)
    prioritized = (options.prioritized, _PRIORITIZED)
    whole_batches = (options.whole_batches, _WHOLE_BATCHES)
    shares = (options.has_shares, _SHARES)
    return StepCapabilities(
        shares_batch=_unless((options.has_learners, _LEARNERS)),
        waits_for_all=_unless(cutoff),
        all_reduces_in_loss=_unless(cutoff, partial),
        weights_gradients=_unless((options.has_learners, _LEARNERS), elastic, partial),
        reduces_gradients_early=_unless(partial),
        updates_at_once=_unless(prioritized, (options.defers_by_default, _DEFERS)),
        must_defer=options.prioritized,
        overlaps=options.overlaps,
        gathers_for_metrics=_unless(elastic, cutoff, partial),
        keeps_rows=_unless(
            elastic,
            (options.has_backup_workers, _BACKUP_WORKERS),
            whole_batches,
            shares,
        ),
        runs_eagerly=_unless((options.elastic, _ELASTIC_GRAPH)),
        uses_several_devices=_unless(elastic, partial),
        keeps_compression_error=_unless(elastic, partial, prioritized),
        allows_shares=_unless(elastic, cutoff, partial),
        has_equal_parts=_unless(shares),
    )


def _unless(*limits: tuple[bool, Capability]) -> Capability:
    """Returns the first limit that applies; without one, the capability is granted."""
    return next((limit for applies, limit in limits if applies), Capability())
