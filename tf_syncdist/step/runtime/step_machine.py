"""The state machine of a worker's training step. It has no I/O, clock, lock or TensorFlow.

    IDLE --> PREPARING --> RUNNING --> ENDING --> IDLE, with the next number
                                         |
                                         +--> DEFERRED <--> APPLYING, as that step's `previous`

The diagram shows the usual path; docs/architecture.md has all transitions. `controller.py` passes
each event to `advance` with its lock held, and then executes the actions.
"""

import enum
from typing import Any, NamedTuple

from tf_syncdist.balancing.proportions import Shares
from tf_syncdist.propagation.slices import ExchangePlan
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime.hook_position import HookPosition
from tf_syncdist.step.runtime.interfaces import Batch, Carried, Snapshot, StepRecord


class Mode(enum.IntEnum):
    """What the graph executes in a step."""

    COMPUTE = 0
    REPLAY = 1  # Applies the round's sums without a forward and backward pass.
    SKIP = 2
    CONTINUE = 3  # Computes, and applies the previous step's deferred update on the way.


class Phase(enum.Enum):
    IDLE = enum.auto()  # Has the next step's number, and otherwise still describes the last step.
    PREPARING = enum.auto()  # The mode has not been chosen yet.
    RUNNING = enum.auto()  # Only the graph may write the variables.
    ENDING = enum.auto()  # The worker may have to restore a peer's state.
    DEFERRED = enum.auto()  # The step has ended, but is neither applied nor reported.
    APPLYING = enum.auto()  # A thread applies that update outside of the graph.


class Round(enum.Enum):
    """What a step finds when it begins."""

    OPEN = enum.auto()
    RESTING = enum.auto()  # It is open, but this slow learner omits a local step.
    ABSTAINING = enum.auto()  # It is open, but this worker lacks accumulated gradients.
    CLOSED = enum.auto()  # Its sums have arrived.
    GONE = enum.auto()  # It has closed, and the aggregator has discarded its sums.
    RESTORED = enum.auto()  # The state that this worker has restored contains it.
    PAST_END = enum.auto()  # The input or the job has ended before it.


class Deferred(NamedTuple):
    """The step has sent its last all-reduce, and leaves the update to the next step."""

    plan: ExchangePlan
    buffers: list[Any]  # They receive the sums.
    settings: list[Any]  # The step's learning rate and iteration number.
    applied: int = 0  # How many buckets had been applied when an earlier attempt proved incomplete.


class Sums(NamedTuple):
    """What has happened to a step's all-reduces so far."""

    all_reduces: int = 0
    slices: int = 0
    used_slices: int = 0  # Those that contain this worker's values.
    used_in_last: int = 0  # The same for the last result alone.
    is_lost: bool = False  # Whether a result was unavailable, so that the variables are wrong.
    is_late: bool = False
    is_nonfinite: bool = False
    is_withholding: bool = False  # Whether the worker sends empty contributions.
    has_withheld: bool = False
    deferred: Deferred | None = None
    survivors: frozenset[int] = frozenset()  # If the last result is incomplete, its contributors.
    is_too_large: bool = False  # Whether a contributor's part has not fitted into its memory.


class Attempt(NamedTuple):
    """The current execution of a step's graph; see `repeats.py` and `passes.py`. Also an event."""

    batch: Batch | None = None  # Set if the workers can divide the batch in another way.
    on_absence: pb.Absence = pb.SKIP
    shares: Shares = ()  # Those of the first attempt.
    snapshot: Snapshot | None = None
    first_all_reduce: int = 0
    is_repeat: bool = False  # Whether an earlier attempt has had an incomplete result.
    interrupted: Deferred | None = None  # That result's update, if it was deferred.
    has_usual_shares: bool = False  # Whether a part was too large, so that it needs all workers.
    is_earlier: bool = False  # Whether it computes an earlier batch of the same update.
    is_partial: bool = False  # Whether it computes only some of the worker's examples.
    continues: bool = False  # Whether the next `Begin` continues this attempt.
    has_ended: bool = False  # Whether only the all-reduce of its increments remains.
    survivors: frozenset[int] = frozenset()  # If they keep their gradients, the first attempt's.


class AwaitedState(NamedTuple):
    """A peer's state, from a position among the hooks that this worker has yet to reach."""

    values: list[Any]
    position: HookPosition
    script: Any
    totals: Any = None


class Lag(NamedTuple):
    """How this worker's training state differs from the job's. It outlasts single steps."""

    resume_at: int = 0  # The step before which the restored state was taken.
    lacks_state: bool = False  # Whether it must restore the job's state before it computes a step.
    is_overtaken: bool = False  # Whether the job has completed the `fit` before it could do that.
    awaited: AwaitedState | None = None  # It already contains the effects of the next hooks.
    lacks_script_state: bool = False  # Whether a restart has lost state of its callbacks.
    is_cut_short: bool = False  # Whether a step did nothing, because a peer's script had ended.


class Step(NamedTuple):
    number: int = 0
    phase: Phase = Phase.IDLE
    mode: Mode = Mode.COMPUTE
    site: StepRecord | None = None
    contributes: bool = False  # Whether it sends values; without examples, a replay sends zeros.
    share: float = 0.0  # The fraction of the batch that those values come from.
    is_layered: bool = True
    is_past_end: bool = False
    sums: Sums = Sums()
    previous: Step | None = None  # The step before, until its deferred update is applied.
    attempt: Attempt = Attempt()
    lag: Lag = Lag()

    @property
    def is_running(self) -> bool:
        return self.phase is Phase.RUNNING

    @property
    def computes(self) -> bool:
        return self.mode is Mode.COMPUTE or self.mode is Mode.CONTINUE

    @property
    def is_skipped(self) -> bool:
        """Whether a restored state, or the result of the `fit`, contains this step."""
        return self.number < self.lag.resume_at or self.lag.is_overtaken

    @property
    def is_ahead(self) -> bool:
        """Whether this worker's variables are not those of this step."""
        return self.is_skipped or self.lag.lacks_state or self.lag.awaited is not None

    @property
    def is_reliable(self) -> bool:
        """Whether other workers may copy what this worker's callbacks have assigned."""
        return not (self.is_ahead or self.lag.lacks_script_state)

    @property
    def has_not_updated(self) -> bool:
        """Whether the running graph has yet to receive its last result, and applies no other."""
        received = self.sums.all_reduces - self.attempt.first_all_reduce
        is_early = self.site is not None and received < len(self.site.exchanges)
        return is_early and self.is_running and self.previous is None

    @property
    def is_accumulating(self) -> bool:
        """Whether a finished step has left out the all-reduce of its accumulated gradients."""
        if self.site is None or not self.site.variables_to_undo.accumulations:
            return False
        received = self.sums.all_reduces - self.attempt.first_all_reduce - self.attempt.has_ended
        return received < len(self.site.exchanges)

    @property
    def carried_now(self) -> Carried | None:
        """The step's metrics, if its current all-reduce is the one that carries them."""
        carried, attempt = self.site and self.site.carried, self.attempt
        if not carried or attempt.is_earlier:
            return None
        current = None if attempt.has_ended else self.sums.all_reduces - attempt.first_all_reduce
        return carried if carried.all_reduce == current else None

    @property
    def has_incomplete_previous(self) -> bool:
        return self.previous is not None and bool(self.previous.sums.survivors)

    @property
    def only_collects(self) -> bool:
        """Whether a later pass sends this execution's values."""
        return self.attempt.is_partial and self.computes and self.contributes

    def defers(self, variable: int) -> bool:
        """Returns whether the previous step has yet to update a variable, given by its `id`."""
        site = self.previous and self.previous.site
        return bool(site and variable in site.deferral.variables)

    @property
    def is_in_last_sum(self) -> bool:
        return self.contributes and self.sums.used_in_last > 0

    @property
    def is_replayed(self) -> bool:
        return self.sums.all_reduces > 0 and not self.contributes

    @property
    def used_fraction(self) -> float:
        """The fraction of the slices received so far that contain this worker's values."""
        sums = self.sums
        if self.is_replayed or sums.has_withheld:
            return 0.0
        return sums.used_slices / sums.slices if sums.slices else float(not sums.is_late)


class Begin(NamedTuple):
    """The graph has started. After a failed attempt, it may be another trace of the same step."""

    site: StepRecord


class Checked(NamedTuple):
    """The driver has checked the round. It repeats that for as long as the step is `PREPARING`."""

    round: Round
    is_layered: bool = True
    is_empty: bool = False  # Whether the worker has no examples, and may contribute zeros.
    has_outputs: bool = True  # Whether the function has run before; a replay returns its outputs.
    can_replay: bool = True
    had_previous: bool = False  # Whether an update was still deferred when the check started.
    share: float = 0.0  # The worker's fraction of the batch.


class Received(NamedTuple):
    """The result of an all-reduce has arrived, or a part of the previous step's deferred one."""

    slices: tuple[int, int] | None  # The used and the total number; `None` if it is unavailable.
    is_deferred: bool = False


class Incomplete(NamedTuple):
    """The result that has just been received lacks a worker's share."""

    survivors: frozenset[int]
    is_too_large: bool = False
    applied: int | None = None  # If it is the previous step's, how many buckets have been applied.


class Finish(NamedTuple):
    is_stale: bool = False  # Whether the quorum has recomputed results that this worker applied.
    has_diverged: bool = False  # Whether the majority has applied other results.


class Jump(NamedTuple):
    """The worker continues at another step."""

    number: int
    forgets_last: bool = False


class Computed(NamedTuple):
    """A step in several passes has computed this fraction of the batch so far."""

    share: float


class Restored(NamedTuple):
    """The worker has received a peer's state, or has learned that the job has left the `fit`."""

    resume_at: int
    is_overtaken: bool = False


class Awaits(NamedTuple):
    """The worker must adopt a state at a later hook, or no longer has to."""

    state: AwaitedState | None


class FitChanged(NamedTuple):
    """An outermost `fit` begins, or the script returns to the `fit` whose lag this describes."""

    is_overtaken: bool = False
    awaited: AwaitedState | None = None


class ScriptChecked(NamedTuple):
    """It is known whether the callbacks may assign other values than the peers' callbacks do."""

    lacks_state: bool


class Signal(enum.Enum):
    """The events without data."""

    DISCARD = enum.auto()  # The graph has ended at an incomplete result, and will begin again.
    REWIND = enum.auto()  # The previous step becomes the current one, to repeat its batch.
    OMIT = enum.auto()  # With `partial=True`, no time is left for this microbatch.
    LATE = enum.auto()  # The round has closed before the worker could send its values.
    NONFINITE = enum.auto()  # Those values contain NaN or Inf.
    WITHHOLD = enum.auto()  # They have overflowed, and the other workers do not know that.
    COMPLETED = enum.auto()  # The step has ended normally.
    SKIPPED = enum.auto()  # It has ended, and is not reported: a restored state contains it.
    SETTLE = enum.auto()  # A thread needs the update now. A running step applies it instead.
    APPLIED = enum.auto()  # The graph or that thread has handled all sums of the deferred update.
    MISSED = enum.auto()  # The job has trained without this worker, which needs a peer's state.
    LEVEL = enum.auto()  # The peers wait at this step, and will broadcast all variables.
    CUT_SHORT = enum.auto()  # The job has ended before this step.
    ABORT = enum.auto()  # A `fit` has failed.
    RELEASE = enum.auto()  # A `fit` has ended, and its function must not keep the model alive.


_StepEvent = Begin | Checked | Received | Incomplete | Deferred | Computed | Finish | Jump
Event = _StepEvent | Attempt | Restored | Awaits | FitChanged | ScriptChecked | Signal


class Action(enum.Enum):
    SERVE_STATE = enum.auto()  # Send the training state to the peers that have requested it.
    START_TIMER = enum.auto()  # Start to measure the compute time for the cutoff policy.
    EXPLAIN = enum.auto()  # Log why the function is computed although its round has closed.
    SEND_LATE = enum.auto()
    CLEAR_ERROR = enum.auto()  # Forget the exception that has ended the graph.
    CATCH_UP = enum.auto()  # Restore the state of a peer that is ahead.
    RECOVER = enum.auto()  # Repeat that until the restored state contains this step.
    FOLLOW_MAJORITY = enum.auto()
    REPORT = enum.auto()  # Report the step as finished to the aggregators.
    REPORT_PREVIOUS = enum.auto()
    CHECK_READERS = enum.auto()  # Settle if the input ends, or a reader bypasses the hooks.
    SETTLE = enum.auto()  # Send `Signal.SETTLE`.
    APPLY = enum.auto()  # With the lock held, receive and apply the update, and send `APPLIED`.


Transition = tuple[Step, tuple[Action, ...]]


def advance(step: Step, event: Event) -> Transition:
    """Returns the step after an event, and the actions to execute in order.

    The graph sends its events in the order of the phases, so they need no check of the phase.
    `SETTLE` can arrive from any thread in any phase. An event that matches no case has no effect.
    """
    match event:
        case Begin():
            return _begin(step, event.site)
        case Checked():
            return _choose_mode(step, event)
        case Received() if not event.is_deferred:
            return _with_result(step, event.slices, step.sums.all_reduces + 1), ()
        case Received() if (previous := step.previous) is not None:
            previous = _with_result(previous, event.slices, previous.sums.all_reduces)
            return step._replace(previous=previous), ()
        case Incomplete():
            return _with_incomplete_result(step, event), ()
        case Deferred():
            if (earlier := step.attempt.interrupted) is not None:
                # A callback may have changed the learning rate since.
                event = event._replace(settings=earlier.settings, applied=earlier.applied)
            return _with_sums(step, all_reduces=step.sums.all_reduces + 1, deferred=event), ()
        case Attempt():
            return step._replace(attempt=event), ()
        case Signal.DISCARD:
            return _discard(step), (Action.CLEAR_ERROR,)
        case Signal.REWIND if (previous := step.previous) is not None:
            attempt = previous.attempt._replace(interrupted=previous.sums.deferred)
            return previous._replace(phase=Phase.IDLE, attempt=attempt, lag=step.lag), ()
        case Finish():
            return _finish(step, event)
        case Jump() if event.forgets_last:
            return step._replace(number=event.number, site=None, sums=Sums()), ()
        case Jump():
            return step._replace(number=event.number), ()
        case Signal.COMPLETED:
            return _complete(step)
        case Signal.SKIPPED:
            return _following(step), ()
        case Signal.OMIT:
            # The worker still contributes the gradients that it has accumulated.
            return step._replace(mode=Mode.REPLAY), ()
        case Signal.LATE if not step.sums.is_late:
            return _with_sums(step, is_late=True), (Action.SEND_LATE,)
        case Signal.NONFINITE:
            return _with_sums(step, is_nonfinite=True, is_withholding=True, has_withheld=True), ()
        case Signal.WITHHOLD if step.contributes:
            return _with_sums(step, is_withholding=True, has_withheld=True), ()
        case Signal.SETTLE if step.previous is not None and step.phase is not Phase.RUNNING:
            # The update itself reads variables, which sends this signal again.
            if step.previous.phase is Phase.DEFERRED and not step.has_incomplete_previous:
                applying = step.previous._replace(phase=Phase.APPLYING)
                return step._replace(previous=applying), (Action.APPLY,)
        case Signal.APPLIED if step.previous is not None:
            return _after_update(step, step.previous)
        case Computed():
            return step._replace(share=event.share), ()
        case Restored():
            lag = _lag_after(step, event)
            return step._replace(previous=None, lag=lag), ()
        case Signal.ABORT:
            return step._replace(phase=Phase.IDLE, previous=None, attempt=Attempt()), ()
        case Signal.RELEASE:
            return step._replace(site=None, attempt=Attempt()), ()
    return step._replace(lag=_lag_after(step, event)), ()


def _with_incomplete_result(step: Step, event: Incomplete) -> Step:
    cause = {"survivors": event.survivors, "is_too_large": event.is_too_large}
    if event.applied is None:
        return _with_sums(step, **cause)
    assert step.previous is not None and step.previous.sums.deferred is not None
    deferred = step.previous.sums.deferred._replace(applied=event.applied)
    previous = _with_sums(step.previous, deferred=deferred, **cause)
    return step._replace(previous=previous._replace(phase=Phase.DEFERRED))


def _discard(step: Step) -> Step:
    if step.has_incomplete_previous:
        # This step has sent nothing yet.
        return step._replace(phase=Phase.IDLE, attempt=Attempt(step.attempt.batch))
    is_usual = step.attempt.has_usual_shares or step.sums.is_too_large
    attempt = step.attempt._replace(is_repeat=True, continues=False, has_usual_shares=is_usual)
    return step._replace(phase=Phase.IDLE, attempt=attempt)


def _lag_after(step: Step, event: Event) -> Lag:
    lag = step.lag
    match event:
        case Restored(resume_at, is_overtaken):
            lag = lag._replace(resume_at=resume_at, awaited=None)
            return lag._replace(lacks_state=is_overtaken, is_overtaken=is_overtaken)
        case Awaits():
            return lag._replace(awaited=event.state)
        case FitChanged():
            return lag._replace(is_overtaken=event.is_overtaken, awaited=event.awaited)
        case ScriptChecked():
            return lag._replace(lacks_script_state=event.lacks_state)
        case Signal.MISSED:
            return lag._replace(lacks_state=True)
        case Signal.LEVEL:
            return lag._replace(lacks_state=False, resume_at=step.number)
        case Signal.CUT_SHORT:
            return lag._replace(is_cut_short=True)
    return lag


def _begin(step: Step, site: StepRecord) -> Transition:
    if step.attempt.continues:
        attempt = step.attempt._replace(continues=False)
        return step._replace(site=site, mode=Mode.COMPUTE, attempt=attempt), ()
    previous, count = step.previous, step.sums.all_reduces if step.attempt.is_repeat else 0
    attempt = step.attempt._replace(first_all_reduce=count, has_ended=False)
    begun = Step(step.number, Phase.PREPARING, site=site, previous=previous, lag=step.lag)
    begun = begun._replace(sums=Sums(count), attempt=attempt)
    if attempt.is_repeat:
        return begun, ()
    # A graph contains only the deferred update of its own function.
    if previous is not None and previous.site is not site:
        return begun, (Action.SERVE_STATE, Action.SETTLE)
    return begun, (Action.SERVE_STATE,)


def _choose_mode(step: Step, found: Checked) -> Transition:
    if found.round is Round.GONE:
        return step, (Action.CATCH_UP,)
    if found.had_previous and step.previous is None:
        # Another thread has settled meanwhile, and may have restored a peer's state.
        return step, ()
    contributes = False
    actions: tuple[Action, ...] = ()
    if found.round in (Round.PAST_END, Round.RESTORED):
        mode = Mode.SKIP
    elif found.round is Round.ABSTAINING:
        mode = Mode.REPLAY if found.has_outputs and found.can_replay else Mode.COMPUTE
        actions = (Action.SEND_LATE,)
    elif found.round is not Round.OPEN and found.has_outputs:
        mode = Mode.REPLAY
        if not found.can_replay:
            mode, actions = Mode.COMPUTE, (Action.EXPLAIN,)
    elif found.is_empty:
        mode, contributes = Mode.REPLAY, True
    else:
        mode, contributes, actions = Mode.COMPUTE, True, (Action.START_TIMER,)
    if step.previous is not None:
        # Only a step that computes a contribution applies the deferred update itself.
        if not (mode is Mode.COMPUTE and contributes):
            return step, (Action.SETTLE,)
        mode = Mode.CONTINUE
    return step._replace(
        phase=Phase.RUNNING,
        mode=mode,
        contributes=contributes,
        share=found.share if contributes else 0.0,
        is_layered=found.is_layered,
        is_past_end=found.round is Round.PAST_END,
    ), actions


def _with_sums(step: Step, **changes: Any) -> Step:
    return step._replace(sums=step.sums._replace(**changes))


def _with_result(step: Step, slices: tuple[int, int] | None, count: int) -> Step:
    sums, (used, total) = step.sums, slices or (0, 0)
    return _with_sums(
        step,
        all_reduces=count,
        slices=sums.slices + total,
        used_slices=sums.used_slices + used,
        used_in_last=used,
        is_lost=sums.is_lost or slices is None,
        # If an empty contribution was used, all workers have withheld, and the step continues.
        is_withholding=sums.is_withholding and not used,
    )


def _finish(step: Step, event: Finish) -> Transition:
    if step.only_collects:
        return step._replace(attempt=step.attempt._replace(continues=True)), ()
    if step.is_past_end or step.attempt.is_earlier:
        return step._replace(phase=Phase.IDLE), ()
    ending = step._replace(phase=Phase.ENDING)
    if step.sums.is_lost or event.is_stale:
        return ending, (Action.RECOVER,)
    return ending, (Action.FOLLOW_MAJORITY,) if event.has_diverged else ()


def _following(step: Step) -> Step:
    return step._replace(number=step.number + 1, phase=Phase.IDLE, attempt=Attempt())


def _complete(step: Step) -> Transition:
    if step.sums.deferred is None:
        return _following(step), (Action.REPORT,)
    deferred = step._replace(phase=Phase.DEFERRED, previous=None)
    following = _following(step)._replace(previous=deferred)
    if step.attempt.interrupted is not None:
        # The thread that has found the first attempt incomplete applies the update.
        return following, ()
    if step.is_layered:
        return following, (Action.CHECK_READERS,)
    return following, (Action.CHECK_READERS, Action.SETTLE)


def _after_update(step: Step, previous: Step) -> Transition:
    if not previous.sums.is_lost:
        # An idle step describes the last one, whose deferred all-reduce is complete only now.
        sums = previous.sums if step.phase is Phase.IDLE else step.sums
        return step._replace(sums=sums, previous=None), (Action.REPORT_PREVIOUS,)
    if previous.phase is Phase.APPLYING:
        # No graph is running, so the worker can restore a state at once. That sends `Restored`.
        return step._replace(previous=previous._replace(phase=Phase.DEFERRED)), (Action.CATCH_UP,)
    # The running step started from wrong weights, so it must send nothing. It recovers when it
    # finishes, because until then the graph writes the variables.
    return _with_sums(step, is_lost=True)._replace(contributes=False, previous=None), ()
