"""The transitions of a worker's step, as in the table in docs/architecture.md."""

import types

import pytest

from tf_syncdist.step.runtime.step_machine import (
    Action,
    Attempt,
    Awaits,
    Begin,
    Checked,
    Computed,
    Deferred,
    Finish,
    FitChanged,
    Incomplete,
    Jump,
    Lag,
    Mode,
    Phase,
    Received,
    Restored,
    Round,
    ScriptChecked,
    Signal,
    Step,
    Sums,
    advance,
)

SITE = types.SimpleNamespace(deferral=types.SimpleNamespace(variables={7}))
OTHER_SITE = object()
UPDATE = Deferred(plan=None, buffers=[], settings=[])
SENT = Sums(all_reduces=1, deferred=UPDATE)
LOST = SENT._replace(is_lost=True)
WITHHOLDING = Sums(is_withholding=True, has_withheld=True)
SURVIVORS = frozenset({0, 2})
ATTEMPT = Attempt("batch", shares=(2, 1, 1))
REPEAT = ATTEMPT._replace(is_repeat=True)
PASS = ATTEMPT._replace(is_partial=True)

DEFERRED = Step(4, Phase.DEFERRED, site=SITE, contributes=True, sums=SENT)
APPLYING = DEFERRED._replace(phase=Phase.APPLYING)
INTERRUPTED = UPDATE._replace(applied=1, settings=["rate"])
INCOMPLETE = DEFERRED._replace(sums=Sums(1, deferred=INTERRUPTED, survivors=SURVIVORS))
IDLE = Step(5, site=SITE)
PREPARING = Step(5, Phase.PREPARING, site=SITE)
RUNNING = Step(5, Phase.RUNNING, site=SITE, contributes=True)
ENDING = RUNNING._replace(phase=Phase.ENDING)


@pytest.mark.parametrize(
    ("event", "mode", "contributes", "actions"),
    [
        (Checked(Round.OPEN), Mode.COMPUTE, True, (Action.START_TIMER,)),
        (Checked(Round.OPEN, can_replay=False), Mode.COMPUTE, True, (Action.START_TIMER,)),
        (Checked(Round.OPEN, is_layered=False), Mode.COMPUTE, True, (Action.START_TIMER,)),
        (Checked(Round.OPEN, is_empty=True), Mode.REPLAY, True, ()),
        (Checked(Round.RESTING), Mode.REPLAY, False, ()),
        (Checked(Round.ABSTAINING), Mode.REPLAY, False, (Action.SEND_LATE,)),
        (Checked(Round.CLOSED), Mode.REPLAY, False, ()),
        (Checked(Round.CLOSED, is_empty=True), Mode.REPLAY, False, ()),
        (Checked(Round.CLOSED, can_replay=False), Mode.COMPUTE, False, (Action.EXPLAIN,)),
        (Checked(Round.CLOSED, has_outputs=False), Mode.COMPUTE, True, (Action.START_TIMER,)),
        (Checked(Round.CLOSED, has_outputs=False, is_empty=True), Mode.REPLAY, True, ()),
        (Checked(Round.RESTORED), Mode.SKIP, False, ()),
        (Checked(Round.PAST_END, has_outputs=False), Mode.SKIP, False, ()),
    ],
)
def test_the_round_decides_the_mode(event, mode, contributes, actions):
    expected = RUNNING._replace(
        mode=mode,
        contributes=contributes,
        is_layered=event.is_layered,
        is_past_end=event.round is Round.PAST_END,
    )
    assert advance(PREPARING, event) == (expected, actions)

    waiting = PREPARING._replace(previous=DEFERRED)
    if Action.START_TIMER in actions:
        continued = expected._replace(mode=Mode.CONTINUE, previous=DEFERRED)
        assert advance(waiting, event) == (continued, actions)
    else:
        assert advance(waiting, event) == (waiting, (Action.SETTLE,))


def test_a_deferred_step_keeps_its_share_and_counts_as_the_last_sum():
    step = PREPARING
    for event in (Checked(Round.OPEN, share=0.25), UPDATE, Finish(), Signal.COMPLETED):
        step, _ = advance(step, event)
    following, _ = advance(step, Begin(SITE))
    following, _ = advance(following, Checked(Round.OPEN, share=0.5))
    assert (following.previous.share, following.share) == (0.25, 0.5)
    for event in (Signal.SETTLE, Received((1, 1), is_deferred=True), Signal.APPLIED):
        step, _ = advance(step, event)
    assert step.is_in_last_sum


# The step, the event, the fields that change, and the actions.
TRANSITIONS = {
    "a step forgets the last one's sums": (
        IDLE._replace(sums=LOST, contributes=True),
        Begin(SITE),
        {"phase": Phase.PREPARING, "sums": Sums(), "contributes": False},
        [Action.SERVE_STATE],
    ),
    "the same function keeps the update": (
        IDLE._replace(previous=DEFERRED),
        Begin(SITE),
        {"phase": Phase.PREPARING},
        [Action.SERVE_STATE],
    ),
    "another function settles": (
        IDLE._replace(previous=DEFERRED),
        Begin(OTHER_SITE),
        {"phase": Phase.PREPARING, "site": OTHER_SITE},
        [Action.SERVE_STATE, Action.SETTLE],
    ),
    "the sums are gone": (PREPARING, Checked(Round.GONE), {}, [Action.CATCH_UP]),
    "settled during the check": (PREPARING, Checked(Round.CLOSED, had_previous=True), {}, []),
    "fit gives the batch": (IDLE, ATTEMPT, {"attempt": ATTEMPT}, []),
    "an incomplete result": (
        RUNNING,
        Incomplete(SURVIVORS),
        {"sums": Sums(survivors=SURVIVORS)},
        [],
    ),
    "its attempt is discarded": (
        RUNNING._replace(attempt=ATTEMPT),
        Signal.DISCARD,
        {"phase": Phase.IDLE, "attempt": REPEAT},
        [Action.CLEAR_ERROR],
    ),
    "a repetition uses the next all-reduces": (
        IDLE._replace(attempt=REPEAT, sums=Sums(2, survivors=SURVIVORS)),
        Begin(SITE),
        {"phase": Phase.PREPARING, "sums": Sums(2), "attempt": REPEAT._replace(first_all_reduce=2)},
        [],
    ),
    "an incomplete deferred result": (
        RUNNING._replace(previous=DEFERRED._replace(sums=Sums(1, deferred=INTERRUPTED))),
        Incomplete(SURVIVORS, applied=1),
        {"previous": INCOMPLETE},
        [],
    ),
    "nobody applies it": (IDLE._replace(previous=INCOMPLETE), Signal.SETTLE, {}, []),
    "the step after it starts anew": (
        RUNNING._replace(previous=INCOMPLETE, attempt=ATTEMPT),
        Signal.DISCARD,
        {"phase": Phase.IDLE, "attempt": Attempt("batch")},
        [Action.CLEAR_ERROR],
    ),
    "its step becomes the current one": (
        IDLE._replace(previous=INCOMPLETE),
        Signal.REWIND,
        INCOMPLETE._replace(phase=Phase.IDLE, attempt=Attempt(interrupted=INTERRUPTED))._asdict(),
        [],
    ),
    "its repetition keeps the learning rate and the applied buckets": (
        RUNNING._replace(attempt=Attempt(interrupted=INTERRUPTED)),
        UPDATE,
        {"sums": Sums(1, deferred=INTERRUPTED)},
        [],
    ),
    "an earlier batch of the update keeps the number": (
        RUNNING._replace(attempt=REPEAT._replace(is_earlier=True)),
        Finish(),
        {"phase": Phase.IDLE},
        [],
    ),
    "a pass ends": (
        RUNNING._replace(attempt=PASS),
        Finish(),
        {"attempt": PASS._replace(continues=True)},
        [],
    ),
    "the next pass": (
        RUNNING._replace(mode=Mode.CONTINUE, attempt=PASS._replace(continues=True)),
        Begin(OTHER_SITE),
        {"site": OTHER_SITE, "mode": Mode.COMPUTE, "attempt": PASS},
        [],
    ),
    "an elastic share": (RUNNING, Computed(0.25), {"share": 0.25}, []),
    "an omitted microbatch": (RUNNING, Signal.OMIT, {"mode": Mode.REPLAY}, []),
    "late": (RUNNING, Signal.LATE, {"sums": Sums(is_late=True)}, [Action.SEND_LATE]),
    "late again": (RUNNING._replace(sums=Sums(is_late=True)), Signal.LATE, {}, []),
    "NaN": (RUNNING, Signal.NONFINITE, {"sums": WITHHOLDING._replace(is_nonfinite=True)}, []),
    "overflow": (RUNNING, Signal.WITHHOLD, {"sums": WITHHOLDING}, []),
    "overflow in a replay": (RUNNING._replace(contributes=False), Signal.WITHHOLD, {}, []),
    "a result": (RUNNING, Received((2, 3)), {"sums": Sums(1, 3, 2, used_in_last=2)}, []),
    "a result of the others": (
        RUNNING._replace(sums=WITHHOLDING),
        Received((0, 3)),
        {"sums": WITHHOLDING._replace(all_reduces=1, slices=3)},
        [],
    ),
    "all have withheld": (
        RUNNING._replace(sums=WITHHOLDING),
        Received((3, 3)),
        {"sums": Sums(1, 3, 3, used_in_last=3, has_withheld=True)},
        [],
    ),
    "no result": (RUNNING, Received(None), {"sums": Sums(1, is_lost=True)}, []),
    "a lost step stays lost": (
        RUNNING._replace(sums=Sums(1, is_lost=True)),
        Received((0, 1)),
        {"sums": Sums(2, 1, is_lost=True)},
        [],
    ),
    "no result for the previous step": (
        RUNNING._replace(previous=DEFERRED),
        Received(None, is_deferred=True),
        {"previous": DEFERRED._replace(sums=LOST)},
        [],
    ),
    "deferring": (RUNNING, UPDATE, {"sums": SENT}, []),
    "finishing": (RUNNING, Finish(), {"phase": Phase.ENDING}, []),
    "finishing past the end": (
        RUNNING._replace(is_past_end=True),
        Finish(is_stale=True),
        {"phase": Phase.IDLE},
        [],
    ),
    "lost": (RUNNING._replace(sums=LOST), Finish(), {"phase": Phase.ENDING}, [Action.RECOVER]),
    "stale": (RUNNING, Finish(True, True), {"phase": Phase.ENDING}, [Action.RECOVER]),
    "diverged": (RUNNING, Finish(False, True), {"phase": Phase.ENDING}, [Action.FOLLOW_MAJORITY]),
    "completed": (ENDING, Signal.COMPLETED, {"phase": Phase.IDLE, "number": 6}, [Action.REPORT]),
    "a skipped step defers nothing": (
        ENDING._replace(sums=SENT),
        Signal.SKIPPED,
        {"phase": Phase.IDLE, "number": 6},
        [],
    ),
    "a deferred update is the previous step": (
        DEFERRED._replace(phase=Phase.ENDING),
        Signal.COMPLETED,
        {"phase": Phase.IDLE, "number": 5, "previous": DEFERRED},
        [Action.CHECK_READERS],
    ),
    "large buckets settle at once": (
        DEFERRED._replace(phase=Phase.ENDING, is_layered=False),
        Signal.COMPLETED,
        {"phase": Phase.IDLE, "number": 5, "previous": DEFERRED._replace(is_layered=False)},
        [Action.CHECK_READERS, Action.SETTLE],
    ),
    "nothing to settle": (IDLE, Signal.SETTLE, {}, []),
    "settling between steps": (
        IDLE._replace(previous=DEFERRED),
        Signal.SETTLE,
        {"previous": APPLYING},
        [Action.APPLY],
    ),
    "settling before the graph starts": (
        PREPARING._replace(previous=DEFERRED),
        Signal.SETTLE,
        {"previous": APPLYING},
        [Action.APPLY],
    ),
    "settling in a step": (RUNNING._replace(previous=DEFERRED), Signal.SETTLE, {}, []),
    "settling in the update": (IDLE._replace(previous=APPLYING), Signal.SETTLE, {}, []),
    "applied by the graph": (
        RUNNING._replace(previous=DEFERRED),
        Signal.APPLIED,
        {"previous": None},
        [Action.REPORT_PREVIOUS],
    ),
    "applied by a reader": (
        IDLE._replace(previous=APPLYING),
        Signal.APPLIED,
        {"previous": None, "sums": SENT},
        [Action.REPORT_PREVIOUS],
    ),
    "lost in the graph": (
        RUNNING._replace(previous=DEFERRED._replace(sums=LOST)),
        Signal.APPLIED,
        {"previous": None, "contributes": False, "sums": Sums(is_lost=True)},
        [],
    ),
    "lost by a reader": (
        IDLE._replace(previous=APPLYING._replace(sums=LOST)),
        Signal.APPLIED,
        {"previous": DEFERRED._replace(sums=LOST)},
        [Action.CATCH_UP],
    ),
    "missed": (IDLE, Signal.MISSED, {"lag": Lag(lacks_state=True)}, []),
    "restored": (
        PREPARING._replace(previous=DEFERRED, lag=Lag(lacks_state=True, awaited="state")),
        Restored(9),
        {"previous": None, "lag": Lag(9)},
        [],
    ),
    "overtaken": (PREPARING, Restored(9, is_overtaken=True), {"lag": Lag(9, True, True)}, []),
    "the next fit": (
        IDLE._replace(lag=Lag(9, True, True)),
        FitChanged(),
        {"lag": Lag(9, True)},
        [],
    ),
    "level": (IDLE._replace(lag=Lag(9, True)), Signal.LEVEL, {"lag": Lag(5)}, []),
    "a state of a later hook": (IDLE, Awaits("state"), {"lag": Lag(awaited="state")}, []),
    "lost callbacks": (IDLE, ScriptChecked(True), {"lag": Lag(lacks_script_state=True)}, []),
    "the job is over": (PREPARING, Signal.CUT_SHORT, {"lag": Lag(is_cut_short=True)}, []),
    "aborted": (
        RUNNING._replace(previous=DEFERRED, attempt=REPEAT),
        Signal.ABORT,
        {"phase": Phase.IDLE, "previous": None, "attempt": Attempt()},
        [],
    ),
    "joining": (IDLE._replace(sums=LOST), Jump(9), {"number": 9}, []),
    "abandoning": (
        IDLE._replace(sums=LOST),
        Jump(9, forgets_last=True),
        {"number": 9, "site": None, "sums": Sums()},
        [],
    ),
    "the end of a fit": (IDLE, Signal.RELEASE, {"site": None}, []),
}


@pytest.mark.parametrize("name", TRANSITIONS)
def test_transition(name):
    step, event, changes, actions = TRANSITIONS[name]
    assert advance(step, event) == (step._replace(**changes), tuple(actions))


def test_only_the_variables_of_the_previous_step_are_deferred():
    waiting = IDLE._replace(previous=DEFERRED)
    assert (waiting.defers(7), waiting.defers(8), IDLE.defers(7)) == (True, False, False)


@pytest.mark.parametrize(
    ("lag", "is_skipped", "is_ahead", "is_reliable"),
    [
        (Lag(resume_at=5), False, False, True),
        (Lag(resume_at=6), True, True, False),
        (Lag(is_overtaken=True), True, True, False),
        (Lag(lacks_state=True), False, True, False),
        (Lag(awaited="state"), False, True, False),
        (Lag(lacks_script_state=True), False, False, False),
    ],
)
def test_the_lag_says_whose_state_counts(lag, is_skipped, is_ahead, is_reliable):
    step = IDLE._replace(lag=lag)
    assert (step.is_skipped, step.is_ahead, step.is_reliable) == (is_skipped, is_ahead, is_reliable)
