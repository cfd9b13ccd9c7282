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
    Jump,
    Kept,
    Lag,
    Mode,
    Phase,
    Received,
    Restored,
    Retryable,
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
KEPT = Attempt(is_retryable=True, kept=([1],))
FAILED = KEPT._replace(has_failed=True, to_repeat=([1],))

DEFERRED = Step(4, Phase.DEFERRED, site=SITE, contributes=True, sums=SENT)
APPLYING = DEFERRED._replace(phase=Phase.APPLYING)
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
    "another attempt": (
        RUNNING._replace(mode=Mode.CONTINUE, attempt=FAILED),
        Begin(OTHER_SITE),
        {"site": OTHER_SITE, "mode": Mode.COMPUTE, "attempt": FAILED._replace(has_failed=False)},
        [],
    ),
    "attempts begin": (IDLE, Retryable(True), {"attempt": Attempt(True)}, []),
    "a result is kept": (RUNNING, Kept([1]), {"attempt": Attempt(kept=([1],))}, []),
    "a failure after kept results": (
        RUNNING._replace(sums=Sums(1), attempt=KEPT),
        Signal.FAILED,
        {"attempt": FAILED},
        [],
    ),
    "a failure after the gradients' result": (
        RUNNING._replace(sums=Sums(2), attempt=KEPT),
        Signal.FAILED,
        {},
        [],
    ),
    "a failure in a deferred update": (RUNNING._replace(previous=DEFERRED), Signal.FAILED, {}, []),
    "a failure in a replay": (RUNNING._replace(mode=Mode.REPLAY), Signal.FAILED, {}, []),
    "a kept result is reused": (
        RUNNING._replace(attempt=KEPT._replace(to_repeat=([1],))),
        Signal.REPEATED,
        {"attempt": KEPT},
        [],
    ),
    "a new step keeps only the lag": (
        IDLE._replace(attempt=KEPT, lag=Lag(9)),
        Begin(SITE),
        {"phase": Phase.PREPARING, "attempt": Attempt(True)},
        [Action.SERVE_STATE],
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
        RUNNING._replace(previous=DEFERRED, attempt=FAILED),
        Signal.ABORT,
        {"phase": Phase.IDLE, "previous": None, "attempt": Attempt(True)},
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
