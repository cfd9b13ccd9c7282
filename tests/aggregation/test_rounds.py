"""The rounds of a job: when slices close, who is in them, and what workers may not say."""

import pytest

from tf_syncdist.aggregation.rounds.round_events import (
    Outcome,
    Receipt,
    RoundError,
    SliceSpec,
    Verdict,
)
from tf_syncdist.aggregation.rounds.rounds import Rounds
from tf_syncdist.control.quorum import Quorum
from tf_syncdist.cutoff import BackupWorkers

from .contributing import SPEC, TWO, send


def backup(num_workers: int = 3, b: int = 1, **history: int) -> Rounds:
    """Rounds with backup workers."""
    return Rounds(num_workers, BackupWorkers(b), **history)


def do_run(rounds: Rounds, run: int, workers: list[int], spec: SliceSpec = SPEC) -> None:
    """Takes workers that are enough to close it through a run of one slice."""
    for worker in workers:
        send(rounds, worker, run, spec=spec)
    for worker in workers:
        rounds.finish(worker, run, 1, Outcome.CONTRIBUTED)


def outcomes(rounds: Rounds, worker: int) -> tuple[int, int, int, int]:
    """Returns how often a worker contributed, was late, replayed, and was partly used."""
    counts = rounds.counts[worker]
    in_time, late = counts.outcomes[Outcome.CONTRIBUTED], counts.outcomes[Outcome.LATE]
    return in_time, late, counts.replayed, counts.partly_used


def test_duplicates_are_not_added_before_or_after_the_slice_closed() -> None:
    rounds = backup()
    assert send(rounds, 0).verdict is Verdict.ADD
    assert send(rounds, 0) == Receipt(Verdict.DUPLICATE)
    assert send(rounds, 1).closed
    assert send(rounds, 0).verdict is Verdict.DUPLICATE
    assert [send(rounds, 2).verdict for _ in range(2)] == [Verdict.LATE] * 2


def test_missed_rounds_count_as_replayed_and_need_not_know_the_number_of_exchanges() -> None:
    rounds = backup()
    do_run(rounds, 0, [0, 1])
    rounds.finish(2, 0, 17, Outcome.MISSED)
    assert outcomes(rounds, 2) == (0, 0, 1, 0) and rounds.counts[2].outcomes[Outcome.MISSED] == 1


@pytest.mark.parametrize("run", [0, 2, 2**63])
def test_only_the_run_that_a_worker_is_in_can_be_talked_about(run: int) -> None:
    rounds = backup()
    do_run(rounds, 0, [0, 1])
    match = f"worker 0 to .* step 1, .*Received: step={run}"
    with pytest.raises(RoundError, match=match):
        send(rounds, 0, run)
    with pytest.raises(RoundError, match=match):
        rounds.late(0, run, 0.0)
    with pytest.raises(RoundError, match=match):
        rounds.finish(0, run, 1, Outcome.CONTRIBUTED)
    assert rounds.position(0) == 1 and rounds.runs_over == 1


@pytest.mark.parametrize(
    "wrong, named",
    [
        (TWO._replace(dtype="int32"), "10 x int32"),
        (TWO._replace(elements=11), "11 x float32"),
        (TWO._replace(layout=8), "layout 0000000000000008"),
        (TWO._replace(num_slices=3), "3 slice"),
    ],
)
def test_workers_must_agree_on_a_slice(wrong: SliceSpec, named: str) -> None:
    rounds = backup()
    send(rounds, 0, spec=TWO)
    with pytest.raises(RoundError, match="worker 1") as error:
        send(rounds, 1, spec=wrong)
    assert named in str(error.value) and "10 x float32 in 2 slice" in str(error.value)
    # Nothing was taken, and the worker may not slip in by another slice either.
    assert send(rounds, 2, spec=TWO).closed[0].contributors == (0, 2)
    if wrong.layout != TWO.layout or wrong.num_slices != TWO.num_slices:
        with pytest.raises(RoundError):
            send(rounds, 1, index=1, spec=wrong)


@pytest.mark.parametrize("index, num_slices", [(1, 1), (2, 2), (-1, 2), (0, 0)])
def test_a_slice_beyond_the_number_of_slices_is_refused(index: int, num_slices: int) -> None:
    with pytest.raises(RoundError, match=f"slice={index} .*from worker 0"):
        send(backup(), 0, index=index, spec=SPEC._replace(num_slices=num_slices))


@pytest.mark.parametrize("worker", [3, -1, 1])
def test_unknown_and_departed_workers_are_refused(worker: int) -> None:
    rounds = backup()
    rounds.roster.leave(1)
    for act in (
        lambda: send(rounds, worker),
        lambda: rounds.late(worker, 0, 0.0),
        lambda: rounds.finish(worker, 0, 1, Outcome.CONTRIBUTED),
    ):
        with pytest.raises(RoundError, match=rf"\[0, 2\].*worker={worker}"):
            act()


def test_a_run_with_open_or_unseen_slices_cannot_be_finished() -> None:
    rounds = backup()
    send(rounds, 0, index=0, spec=TWO)
    with pytest.raises(RoundError, match="0 of 2 are closed"):
        rounds.finish(0, 0, 1, Outcome.CONTRIBUTED)
    send(rounds, 1, index=0, spec=TWO)
    with pytest.raises(RoundError, match="1 of 2 are closed"):
        rounds.finish(0, 0, 1, Outcome.CONTRIBUTED)
    assert rounds.runs_over == rounds.position(0) == 0


def test_all_workers_must_have_the_same_number_of_exchanges() -> None:
    rounds = backup()
    for exchange in range(2):
        for worker in range(2):
            send(rounds, worker, 0, exchange)
    with pytest.raises(RoundError, match="2 or more all-reduce.*Received: all_reduces=1"):
        rounds.finish(0, 0, 1, Outcome.CONTRIBUTED)
    rounds.finish(0, 0, 2, Outcome.CONTRIBUTED)
    for exchanges in (1, 3):
        with pytest.raises(RoundError, match=f"2 all-reduce.*Received: all_reduces={exchanges}"):
            rounds.finish(1, 0, exchanges, Outcome.CONTRIBUTED)
    with pytest.raises(RoundError, match="2 all-reduce.*Received: all_reduce=2"):
        send(rounds, 2, 0, 2)


def test_a_slice_that_an_over_run_did_not_have_is_refused() -> None:
    """A shard that had no slice of an exchange must not open one after the run is over."""
    rounds = backup()
    rounds.finish(0, 0, 1, Outcome.CONTRIBUTED)
    try:
        receipt = send(rounds, 1)
    except RoundError:
        return
    assert receipt.verdict is not Verdict.ADD


def test_a_run_without_exchange_is_no_round_and_is_over_with_the_next_that_has_one() -> None:
    rounds = backup()
    assert rounds.finish(0, 0, 0, Outcome.CONTRIBUTED).over == ()
    with pytest.raises(RoundError, match="0 all-reduce"):
        rounds.finish(1, 0, 1, Outcome.CONTRIBUTED)
    with pytest.raises(RoundError, match="0 all-reduce"):
        send(rounds, 1)
    for worker in (1, 2):
        assert rounds.finish(worker, 0, 0, Outcome.CONTRIBUTED).over == ()
    for worker in (1, 2):
        send(rounds, worker, run=1)
    assert rounds.finish(1, 1, 1, Outcome.CONTRIBUTED).over == ((0, 0), (1, 1))
    assert rounds.finish(2, 1, 1, Outcome.CONTRIBUTED).over == ()
    assert (rounds.runs_over, rounds.rounds) == (2, 1)
    assert [outcomes(rounds, w) for w in range(3)] == [(0,) * 4, (1, 0, 0, 0), (1, 0, 0, 0)]


@pytest.mark.parametrize("waits_for_state", [False, True])
def test_half_of_the_workers_are_not_far_ahead_of_all_others(waits_for_state: bool) -> None:
    """They could be cut off, and the others could go on elsewhere."""
    rounds = Rounds(4, BackupWorkers(2), quorum=Quorum(4))
    for worker in range(4):
        rounds.roster.connect(worker)
    do_run(rounds, 0, [2, 3])
    send(rounds, 2, 1)
    assert not send(rounds, 3, 1).closed
    if waits_for_state:
        rounds.roster.suspend(0)
        assert rounds.tick(0.0)
    else:
        assert rounds.hear(0, 0, 0.0)
