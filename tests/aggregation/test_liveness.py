"""Lives of workers, silence and detection."""

from typing import NamedTuple

import grpc
import pytest

from tf_syncdist.aggregation.attendance import AWAY_SECONDS, Attendance
from tf_syncdist.aggregation.coordination.shares import Shares
from tf_syncdist.aggregation.rounds.rounds import Rounds
from tf_syncdist.aggregation.workers.outbox import Refused
from tf_syncdist.cutoff import FullSync
from tf_syncdist.proto import tf_syncdist_pb2 as pb

from .contributing import shard_with


class Changes(NamedTuple):
    """Who has fallen silent, is heard of again, and has been away for too long."""

    silent: tuple[int, ...]
    heard: tuple[int, ...]
    given_up: tuple[int, ...]


NOTHING = Changes((), (), ())


class Members(Attendance):
    """Three workers of which all or some have come at time 0, by a clock that is set by hand."""

    def __init__(self, detection_seconds: float = 3.0, count: int = 3) -> None:
        self.now = 0.0
        self.rounds = Rounds(3, FullSync())
        shard = shard_with(self.rounds)
        shard.clock, shard.hello.detection_seconds = lambda: self.now, detection_seconds
        super().__init__(shard, Shares(shard))
        self.roster = self.rounds.roster
        for worker in range(count):
            assert not self.come(worker, 100 + worker)

    def come(self, worker: int, incarnation: int) -> bool:
        """Lets a process come; returns whether it was there before."""
        address = f"host:{worker}"
        hello = pb.Hello(worker=worker, incarnation=incarnation, address=address)
        self.check(hello)
        return self.admit(hello)

    def look(self, now: float, rounds: int = 0) -> Changes:
        """Returns what has changed by a time at which so many rounds are over."""
        self.now, self.rounds.rounds = now, rounds
        before = self.roster.here
        given_up = self.tick()
        silent, heard = before - self.roster.here, self.roster.here - before
        return Changes(tuple(sorted(silent)), tuple(sorted(heard)), tuple(given_up))


def test_a_worker_is_silent_until_it_is_heard_of() -> None:
    found = Members()
    found.shard.members[0].heard = 3.5
    assert found.look(3.9) == Changes((1, 2), (), ())
    assert found.look(4.0) == NOTHING
    found.shard.members[1].heard = 4.5
    assert found.look(5.0) == Changes((), (1,), ())
    assert found.roster.here == {0, 1} and not found.to_come


@pytest.mark.parametrize(
    "detection, round_seconds, expected",
    [(3.0, 0.001, 1.0), (3.0, 0.006, 1.8), (3.0, 1.0, 3.0), (0.5, 0.001, 0.5), (90.0, 0.1, 30.0)],
)
def test_detection_is_a_multiple_of_recent_rounds_but_a_second_at_least(
    detection: float, round_seconds: float, expected: float
) -> None:
    found = Members(detection)
    assert found.patience_seconds() == detection
    for look in range(1, 100):
        found.look(look * 0.2, int(look * 0.2 / round_seconds))
    assert found.patience_seconds() == pytest.approx(expected, rel=0.02)


def test_a_heartbeat_holds_until_the_next_one_that_was_agreed_on() -> None:
    found = Members()
    assert found.beat(0) == found.beat(1) == 0.75
    for look in range(1, 5):
        found.look(look / 4, 100 * look)
    assert found.patience_seconds() == 1.0
    found.beat(2)
    for look in range(5, 9):
        assert found.look(look / 4, 400) == NOTHING
    # Worker 2 knows that rounds are fast now, the others do not.
    assert found.look(2.25, 400) == Changes((2,), (), ())
    assert found.beat(0) == 0.25
    found.shard.members[1].heard = 2.25
    for look in range(10, 14):
        assert found.look(look / 4, 400) == NOTHING
    assert found.look(3.5, 400) == Changes((0,), (), ())


def test_nobody_is_silent_while_the_service_itself_was_asleep() -> None:
    found = Members()
    for tenth in range(2, 21, 2):
        assert found.look(tenth / 10) == NOTHING
    found.shard.members[0].heard = 1.9
    # It was stopped for a minute, and looks at the clock before it reads what has come meanwhile.
    assert found.look(62.0) == NOTHING
    found.shard.members[1].heard = 62.1
    for tenth in range(6210, 6300, 5):
        assert found.look(tenth / 100) == NOTHING
    # Worker 2 was silent for 2 s before, and is so for another.
    assert found.look(63.1) == Changes((2,), (), ())
    # Who is silent remains so.
    assert found.look(64.0) == NOTHING


def test_who_is_missed_by_others_is_gone_unless_the_service_hears_of_it() -> None:
    found = Members()
    for tenth in range(2, 11, 2):
        found.look(tenth / 10, 0)
    found.shard.members[1].heard = 0.8
    assert found.missed([1, 2, 7]) == [2]
    # Time in which the service itself was asleep does not count.
    found.now = 9.0
    assert found.missed([0, 1, 2]) == [0, 2]
    found.lose(2)
    assert found.missed([2]) == []


def test_a_new_life_takes_the_place_of_one_that_is_gone_or_silent() -> None:
    found = Members()
    with pytest.raises(Refused, match="is connected") as error:
        found.come(1, 201)
    assert error.value.code is grpc.StatusCode.ALREADY_EXISTS
    found.lose(1)
    assert not found.come(1, 201)
    assert found.is_life(1, 201) and not found.is_life(1, 101)
    found.shard.members[0].heard = 6.0
    found.look(6.0)
    assert not found.come(2, 202)
    for worker, old in ((1, 101), (2, 102)):
        with pytest.raises(Refused, match="followed by another") as error:
            found.come(worker, old)
        assert error.value.code is grpc.StatusCode.ABORTED


def test_a_worker_that_stays_away_is_given_up_once() -> None:
    found = Members(1000.0)
    found.roster.leave(2)
    found.now = 1.0
    for worker in (1, 2):
        found.lose(worker)
    assert found.look(1.0 + AWAY_SECONDS) == NOTHING
    assert found.look(1.1 + AWAY_SECONDS) == Changes((), (), (1,))
    assert found.look(100.0) == NOTHING


def test_a_worker_is_described_by_its_address_and_when_it_was_seen() -> None:
    found = Members(count=1)
    found.now = 29.4
    assert found.describe(0) == "worker 0 (host:0, last seen 29 s ago)"
    assert found.describe(1) == "worker 1 (never seen)"
