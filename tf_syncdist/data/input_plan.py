"""Decides how a worker reads one training input. It does not import TensorFlow.

`plan_input` takes every decision that follows from the arguments of `fit`, the strategy's options
and the dataset's length. `training_input.py` builds the pipeline from the plan, and `iterators.py`
reads it. Which `map`s can move behind the slicing is a property of the graph; see `division/`.
"""

import dataclasses
import enum
from collections.abc import Callable
from typing import NamedTuple

from tf_syncdist.data import input_warnings
from tf_syncdist.data.epoch_batches import EpochBatches
from tf_syncdist.data.sources.batch_turns import Turns

# The value of `tf.data.UNKNOWN_CARDINALITY`. An infinite dataset has -1.
UNKNOWN_LENGTH = -2


@dataclasses.dataclass(frozen=True)
class FitInput:
    """How `fit` reads its training input.

    Attributes:
        array_batches: The number of batches in an epoch, if the input is arrays.
        python_batches: The number of batches, if the input is a `PyDataset` of known length.
        creates_own_batches: Whether this worker creates only its part of a Python input.
        turns: That part, if the input has numbered batches.
        is_python: Whether the input is neither arrays nor a tf.data pipeline.
        is_generator: Whether the input is a Python generator or an endless `PyDataset`.
        steps_per_epoch: The argument of `fit`.
        steps_per_execution: The argument of `compile`.
        is_legacy: Whether the model belongs to legacy Keras.
        has_replica_batches: Whether a dataset function has batched the input for single replicas.
        is_real: Returns whether the batch with a number is the job's, and not a placeholder.
        py_batches: Creates the batches, if the input is a `PyDataset` of known length.
    """

    array_batches: int | None = None
    python_batches: int | None = None
    creates_own_batches: bool = False
    turns: Turns | None = None
    is_python: bool = False
    is_generator: bool = False
    steps_per_epoch: int | None = None
    steps_per_execution: int = 1
    is_legacy: bool = False
    has_replica_batches: bool = False
    is_real: Callable[[int], bool] = lambda number: True
    py_batches: EpochBatches | None = None

    @property
    def reads_single_steps(self) -> bool:
        return not self.is_legacy and self.steps_per_execution == 1

    def spare_iterators(self, batches: int) -> int:
        """Returns how many iterators Keras creates in each pass without reading them."""
        return int(not (self.is_legacy or batches == UNKNOWN_LENGTH or self.steps_per_epoch))


@dataclasses.dataclass
class InputStart:
    """Where a worker starts to read.

    Keras creates its iterator before callbacks choose the first epoch. So `epochs` and `steps` may
    be set until that epoch begins.

    Attributes:
        epochs: How many epochs were complete when this worker joined or resumed.
        steps: How many steps of the next epoch a checkpoint contains.
        is_resumed: Whether the job has started from a checkpoint.
        is_late: Whether this worker joins a job that is already training.
        is_recovery: Whether the worker starts after a fault. Otherwise a healthy job divides its
            input again, which must keep the order however long that takes.
    """

    epochs: int = 0
    steps: int = 0
    is_resumed: bool = False
    is_late: bool = False
    is_recovery: bool = True


@dataclasses.dataclass(frozen=True)
class DatasetFacts:
    """What the plan needs to know about the script's dataset.

    Attributes:
        length: Its cardinality.
        is_per_worker: Whether its auto-shard policy gives each worker other data.
        is_unsharded: Whether that policy is `OFF`.
        is_cut: Whether the strategy divides it at its source.
    """

    length: int
    is_per_worker: bool = False
    is_unsharded: bool = False
    is_cut: bool = False


@dataclasses.dataclass(frozen=True)
class ReplicaLayout:
    """How `SyncReplicasStrategy` spreads a global batch over workers and devices.

    Attributes:
        pieces: Into how many pieces a global batch is sliced.
        devices: This worker's devices.
        has_gpus: Whether they are GPUs.
        is_elastic: Whether the assignment of pieces to workers is recomputed in each step.
        whole_batches: Whether inputs are divided at their source where that is possible.
        waits_for_all: Whether no round drops a late worker, so that all read the same batches.
        changes_shares: Whether the sizes of the workers' parts follow their speeds.
        repeats_rounds: Whether the other workers compute the part of an absent one.
    """

    pieces: int
    devices: tuple[str, ...]
    has_gpus: bool = False
    is_elastic: bool = False
    whole_batches: bool = False
    waits_for_all: bool = True
    changes_shares: bool = False
    repeats_rounds: bool = False


class Division(enum.Enum):
    """How a worker gets its examples."""

    SLICE = "a slice of each global batch"
    SCHEDULED_SLICE = "a slice of each global batch, whose size may change at any step"
    LOOP_SLICE = "a slice of each global batch, which is empty if there are too few examples"
    OWN_BATCHES = "whole batches, each split over consecutive steps"
    OWN_SOURCE = "the batches of its part of the source, each split over consecutive steps"
    IN_STEP = "each global batch, which the step slices"
    PREPARED_IN_STEP = "each global batch, of which the step prepares its slices if possible"


class ReplayedInput(enum.Enum):
    """What happens to the batch of a step that the worker replays."""

    READ = "read and discarded"
    SKIPPED = "skipped without preprocessing if possible"
    KEPT = "kept for a later step"


@dataclasses.dataclass(frozen=True)
class Reading:
    """How a `WorkerDataset` is iterated.

    Attributes:
        steps_per_iteration: If set, the dataset has no end, and each iteration continues the
            previous one for this many steps. Otherwise, each iteration is a new pass.
        counts_steps: Whether such an iteration must end by itself, because its reader cannot count.
        is_for_fit: Whether only `fit` reads it, and one step at a time.
        steps_per_execution: How many such steps Keras takes in one call.
        parts: The number of batches in a step, which are combined into per-replica values.
        part_size: Their size, if one element of the dataset holds all of them, stacked.
        batches_per_epoch: The number of steps that Keras announces, if it differs from the length
            of the script's dataset. It may be `UNKNOWN_LENGTH`.
        batches_per_step: The number of the script's batches in one step of all workers.
        prefetch_devices: The devices to which batches are copied before they are needed.
        why_not_prefetched: Why a worker with GPUs has no such devices in `fit`.
    """

    steps_per_iteration: int | None = None
    counts_steps: bool = True
    is_for_fit: bool = False
    steps_per_execution: int = 1
    parts: int = 1
    part_size: int | None = None
    batches_per_epoch: int | None = None
    batches_per_step: int = 1
    prefetch_devices: tuple[str, ...] = ()
    why_not_prefetched: str = ""


@dataclasses.dataclass(frozen=True)
class InputPlan:
    """All decisions about one input of `SyncReplicasStrategy`.

    Attributes:
        batches: The number of global batches in a pass; negative if it is endless or unknown.
        division: How this worker gets its examples.
        has_own_batches: Whether workers read different batches, and so may run out at any step.
        with_shares: Whether each element says what fraction of the global batch it holds.
        replayed: What happens to the batches of replayed steps.
        reading: How the result is iterated.
        warning: Says how the epochs differ from those of one process, or is empty.
        agrees_on_sizes: Whether workers exchange the sizes of their pieces; see `step_sizes.py`.
        is_open_ended: Whether that exchange, and not a number of steps, ends each epoch.
        loses_skipped_draws: Whether a late worker would start the next pass without the random
            numbers of the batches that it has skipped in this one.
        selects_rows: Whether each step may have other shares; see `step_rows.py`.
    """

    batches: int
    division: Division
    has_own_batches: bool
    with_shares: bool
    replayed: ReplayedInput
    reading: Reading
    warning: str
    agrees_on_sizes: bool = False
    is_open_ended: bool = False
    loses_skipped_draws: bool = False
    selects_rows: bool = False

    @property
    def agrees_on_end(self) -> bool:
        """Whether the workers need the aggregator to choose the step at which a pass ends."""
        return self.batches == UNKNOWN_LENGTH and not self.agrees_on_sizes

    @property
    def repeats(self) -> bool:
        """Whether one iterator serves all epochs."""
        return self.reading.steps_per_iteration is not None

    def __str__(self) -> str:
        length = {UNKNOWN_LENGTH: "unknown", -1: "endless"}.get(self.batches, self.batches)
        return (
            f"this worker takes {self.division.value}; batches per pass: {length}; one iterator "
            f"for {'all epochs' if self.repeats else 'each pass'}; the batch of a replayed step is "
            f"{self.replayed.value}; prefetched to {len(self.reading.prefetch_devices)} GPU(s)"
        )


def plan_input(data: DatasetFacts, fit: FitInput | None, layout: ReplicaLayout) -> InputPlan:
    """Returns the plan for a dataset. `fit` is `None` in a custom loop."""
    division = _division(data, fit, layout)
    has_own_batches = data.is_per_worker or division is Division.OWN_SOURCE
    length = UNKNOWN_LENGTH if _ends_with_longest(data, fit, division) else data.length
    if fit is None:
        return InputPlan(
            length,
            division,
            has_own_batches,
            with_shares=division is Division.LOOP_SLICE,
            replayed=ReplayedInput.READ,
            reading=Reading(),
            warning="",
        )
    known = fit.turns.total if fit.turns else fit.array_batches
    batches = length if known is None else known
    # A generator has one pass, and a `PyDataset` makes up for skipped batches after the epoch.
    keeps_draws = has_own_batches or fit.is_generator or fit.python_batches is not None
    plan = InputPlan(
        batches,
        division,
        has_own_batches,
        with_shares=not fit.is_legacy,
        replayed=_replayed(fit, layout, batches),
        reading=_reading(fit, layout, batches, has_own_batches),
        warning=_warning(data, fit, layout, batches),
        loses_skipped_draws=batches == UNKNOWN_LENGTH and not keeps_draws,
    )
    has_own_end = division is Division.OWN_BATCHES and batches == UNKNOWN_LENGTH
    if has_own_end:
        reading = dataclasses.replace(plan.reading, batches_per_epoch=UNKNOWN_LENGTH)
        plan = dataclasses.replace(plan, reading=reading)
    if (division is Division.OWN_SOURCE or has_own_end) and can_agree_on_sizes(fit, layout):
        return _with_agreed_sizes(plan, fit, layout)
    can_repeat = layout.repeats_rounds and division is Division.SLICE and not fit.is_legacy
    if can_repeat or division is Division.SCHEDULED_SLICE:
        # Python selects the rows of each step, also within one execution.
        reading = dataclasses.replace(
            plan.reading, is_for_fit=True, steps_per_execution=fit.steps_per_execution
        )
        return dataclasses.replace(plan, reading=reading, selects_rows=True)
    return plan


def _ends_with_longest(data: DatasetFacts, fit: FitInput | None, division: Division) -> bool:
    """Returns whether a pass lasts until the longest of the workers' own datasets has ended."""
    if division is not Division.OWN_BATCHES or data.length < 0:
        return False
    if fit is None or fit.has_replica_batches:
        return True
    # Otherwise Keras relies on the dataset's length, so a worker repeats its shard.
    return not (fit.steps_per_epoch or fit.is_legacy)


def can_agree_on_sizes(fit: FitInput | None, layout: ReplicaLayout) -> bool:
    """Returns whether the strategy hands each batch to its step, and may wait for all workers."""
    return fit is not None and not fit.is_legacy and layout.waits_for_all


def _with_agreed_sizes(plan: InputPlan, fit: FitInput, layout: ReplicaLayout) -> InputPlan:
    # With `steps_per_epoch`, Keras relies on the dataset's length, so a worker repeats its part.
    is_open_ended = not (fit.steps_per_epoch or fit.turns)
    reading = dataclasses.replace(
        plan.reading,
        steps_per_iteration=None if is_open_ended else plan.reading.steps_per_iteration,
        counts_steps=False,
        is_for_fit=True,
        prefetch_devices=layout.devices if layout.has_gpus else (),
        why_not_prefetched="",
    )
    return dataclasses.replace(
        plan,
        replayed=ReplayedInput.SKIPPED,
        reading=reading,
        agrees_on_sizes=True,
        is_open_ended=is_open_ended,
    )


def _division(data: DatasetFacts, fit: FitInput | None, layout: ReplicaLayout) -> Division:
    if data.is_cut or (fit is not None and fit.creates_own_batches):
        return Division.OWN_SOURCE
    if layout.is_elastic:
        has_pipeline = fit is not None and not fit.is_legacy and fit.array_batches is None
        can_defer = has_pipeline and not data.is_per_worker
        return Division.PREPARED_IN_STEP if can_defer else Division.IN_STEP
    if data.is_per_worker:
        return Division.OWN_BATCHES
    if fit is None:
        return Division.LOOP_SLICE
    return Division.SCHEDULED_SLICE if layout.changes_shares else Division.SLICE


def _replayed(fit: FitInput, layout: ReplicaLayout, batches: int) -> ReplayedInput:
    if not layout.waits_for_all:
        return ReplayedInput.KEPT
    # Skipping by number requires that each step consumes exactly one batch.
    if fit.reads_single_steps and batches != UNKNOWN_LENGTH:
        return ReplayedInput.SKIPPED
    return ReplayedInput.READ


def _reading(fit: FitInput, layout: ReplicaLayout, batches: int, has_own_batches: bool) -> Reading:
    # One iterator serves all epochs where a worker's position does not match the epoch's end. With
    # a seed, a new iterator over arrays would also repeat the previous order.
    needs_one_iterator = (
        fit.array_batches is not None or has_own_batches or not layout.waits_for_all
    )
    repeats = needs_one_iterator and batches >= 0 and not fit.creates_own_batches
    why_not_prefetched = _why_not_prefetched(fit, layout, batches) if layout.has_gpus else ""
    prefetches = layout.has_gpus and not why_not_prefetched
    return Reading(
        steps_per_iteration=batches if repeats else None,
        # Keras counts the steps of an epoch itself, but not those within one execution.
        counts_steps=fit.steps_per_execution > 1,
        is_for_fit=fit.reads_single_steps,
        batches_per_epoch=batches if fit.turns else None,
        prefetch_devices=layout.devices if prefetches else (),
        why_not_prefetched=why_not_prefetched,
    )


def _why_not_prefetched(fit: FitInput, layout: ReplicaLayout, batches: int) -> str:
    # A batch cannot be copied ahead if the progress of the other workers decides about it.
    if not layout.waits_for_all:
        return "with backup workers or a cutoff, a worker's next batch depends on the others"
    if layout.is_elastic:
        return "with `elastic=True`, a worker's next pieces depend on the others"
    if batches == UNKNOWN_LENGTH:
        return "the length of the input is unknown"
    if not fit.reads_single_steps:
        return "legacy Keras or `steps_per_execution` reads the batches within a graph"
    return ""


def _warning(data: DatasetFacts, fit: FitInput, layout: ReplicaLayout, batches: int) -> str:
    """Returns a warning if the epochs of legacy Keras cannot follow the workers' own datasets."""
    if fit.steps_per_epoch or batches < 0 or layout.is_elastic:
        return ""
    if data.is_unsharded:
        return input_warnings.partial_epochs(layout.pieces) if layout.pieces > 1 else ""
    return input_warnings.UNEVEN_SHARDS if data.is_per_worker else ""


def position_after(epochs: int, fit: FitInput | None, batches: int) -> tuple[int, int]:
    """Returns the input position after `epochs`: whole passes, and batches of the next pass."""
    if fit is None:
        return epochs, 0
    length = batches if fit.python_batches is None else fit.python_batches
    # Keras never ends an epoch within an execution.
    steps, at_once = fit.steps_per_epoch, fit.steps_per_execution
    steps = steps and -(-steps // at_once) * at_once
    if not steps:
        return epochs, 0
    # An epoch ends early if the pass ends.
    passes, epochs = divmod(epochs, -(-length // steps)) if length > 0 else (0, epochs)
    return passes, epochs * steps


class ChangeLimit(NamedTuple):
    """What keeps the shares from changing at one point. By default, nothing does.

    Attributes:
        why: The reason, as a clause that can follow "because".
        follows_members: Whether they can change all the same if a worker has left or returned.
        is_permanent: Whether they cannot change even at the end of the current pass.
        mixes_pass: Whether a change may repeat or leave out examples of the current pass.
    """

    why: str = ""
    follows_members: bool = True
    is_permanent: bool = False
    mixes_pass: bool = False
