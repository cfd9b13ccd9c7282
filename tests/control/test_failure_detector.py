"""Heartbeats, timeouts, and which incarnation gets a worker's slot."""

from typing import NamedTuple

import pytest

from tf_syncdist.control.actions import Reason, Rejection
from tf_syncdist.control.admission import Admission
from tf_syncdist.control.failure_detector import AWAY_SECONDS, FailureDetector
from tf_syncdist.control.membership import ShardMembership
from tf_syncdist.control.quorum import Quorum
from tf_syncdist.control.roster import Roster
from tf_syncdist.control.shard_config import ShardConfig
from tf_syncdist.proto import tf_syncdist_pb2 as pb


class Changes(NamedTuple):
    """Who has fallen silent, is heard of again, and has been away for too long."""

    silent: tuple[int, ...]
    heard: tuple[int, ...]
    given_up: tuple[int, ...]


NOTHING = Changes((), (), ())


class Members(FailureDetector):
    """Three workers that have connected at time 0, with a clock that is set by hand."""

    def __init__(self, detection_seconds: float = 3.0) -> None:
        config = ShardConfig(num_workers=3, detection_seconds=detection_seconds)
        self.now, self.roster, quorum = 0.0, Roster(3), Quorum(3, is_alone=True)
        super().__init__(config, self.roster)
        self.membership = ShardMembership(config, quorum, self.roster)
        self._admission = Admission(config, self.membership, quorum, self.roster)
        for worker in range(3):
            assert self.connect(worker, 100 + worker) is None

    def connect(self, worker: int, incarnation: int) -> Rejection | None:
        hello = pb.Hello(worker=worker, incarnation=incarnation)
        rejection = self._admission.check_slot(hello, has_served=False, has_priority=False)
        if rejection is None:
            assert not self.membership.admit(hello)
            self.on_connect(worker, self.now)
        return rejection

    def beat(self, worker: int) -> float:
        return self.on_heartbeat(worker, self.now)

    def lose(self, worker: int) -> None:
        self.on_disconnect(worker, self.now)

    def look(self, now: float, rounds: int = 0) -> Changes:
        """Returns what has changed by a time at which so many rounds are complete."""
        self.now, before = now, self.roster.responsive
        given_up = self.on_tick(now, rounds)
        silent, heard = before - self.roster.responsive, self.roster.responsive - before
        return Changes(tuple(sorted(silent)), tuple(sorted(heard)), tuple(given_up))


def test_a_worker_is_silent_until_it_is_heard_of() -> None:
    found = Members()
    found.last_heard[0] = 3.5
    assert found.look(3.9) == Changes((1, 2), (), ())
    assert found.look(4.0) == NOTHING
    found.last_heard[1] = 4.5
    assert found.look(5.0) == Changes((), (1,), ())
    assert found.roster.responsive == {0, 1} and not found.membership.never_connected


@pytest.mark.parametrize(
    "detection, round_seconds, expected",
    [(3.0, 0.001, 1.0), (3.0, 0.006, 1.8), (3.0, 1.0, 3.0), (0.5, 0.001, 0.5), (90.0, 0.1, 30.0)],
)
def test_detection_is_a_multiple_of_recent_rounds_but_a_second_at_least(
    detection: float, round_seconds: float, expected: float
) -> None:
    found = Members(detection)
    assert found.timeout_seconds() == detection
    for look in range(1, 100):
        found.look(look * 0.2, int(look * 0.2 / round_seconds))
    assert found.timeout_seconds() == pytest.approx(expected, rel=0.02)


def test_a_heartbeat_holds_until_the_next_one_that_was_agreed_on() -> None:
    found = Members()
    assert found.beat(0) == found.beat(1) == 0.75
    for look in range(1, 5):
        found.look(look / 4, 100 * look)
    assert found.timeout_seconds() == 1.0
    found.beat(2)
    for look in range(5, 9):
        assert found.look(look / 4, 400) == NOTHING
    # Worker 2 knows that rounds are fast now, the others do not.
    assert found.look(2.25, 400) == Changes((2,), (), ())
    assert found.beat(0) == 0.25
    found.last_heard[1] = 2.25
    for look in range(10, 14):
        assert found.look(look / 4, 400) == NOTHING
    assert found.look(3.5, 400) == Changes((0,), (), ())


def test_nobody_is_silent_while_the_service_itself_was_asleep() -> None:
    found = Members()
    for tenth in range(2, 21, 2):
        assert found.look(tenth / 10) == NOTHING
    found.last_heard[0] = 1.9
    # It was stopped for a minute, and looks at the clock before it reads what has come meanwhile.
    assert found.look(62.0) == NOTHING
    found.last_heard[1] = 62.1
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
    found.last_heard[1] = 0.8
    assert found.confirm_lost([1, 2, 7], found.now) == [2]
    # Time in which the service itself was asleep does not count.
    found.now = 9.0
    assert found.confirm_lost([0, 1, 2], found.now) == [0, 2]
    found.lose(2)
    assert found.confirm_lost([2], found.now) == []


def test_a_new_life_takes_the_place_of_one_that_is_gone_or_silent() -> None:
    found = Members()
    assert found.connect(1, 201).reason is Reason.SLOT_TAKEN
    found.lose(1)
    assert found.connect(1, 201) is None
    assert found.membership.is_current(1, 201) and not found.membership.is_current(1, 101)
    found.last_heard[0] = 6.0
    found.look(6.0)
    assert found.connect(2, 202) is None
    for worker, old in ((1, 101), (2, 102)):
        assert found.connect(worker, old).reason is Reason.WRONG_PROCESS


def test_a_worker_that_stays_away_is_given_up_once() -> None:
    found = Members(1000.0)
    found.roster.leave(2)
    found.now = 1.0
    for worker in (1, 2):
        found.lose(worker)
    assert found.look(1.0 + AWAY_SECONDS) == NOTHING
    assert found.look(1.1 + AWAY_SECONDS) == Changes((), (), (1,))
    assert found.look(100.0) == NOTHING
