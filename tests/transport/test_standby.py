"""Which service is asked next when one cannot be reached."""

import math

import pytest

from tf_syncdist.cluster.roles import Standby
from tf_syncdist.control.link_state import Terms
from tf_syncdist.transport.connection.config import SessionConfig
from tf_syncdist.transport.connection.link_speeds import behind_thin_links

STANDBYS = [Standby("a:1", (0, 1)), Standby("b:1", (2,)), Standby("c:1", (3,))]


def test_a_service_has_time_to_be_started_again() -> None:
    terms = Terms(STANDBYS)
    terms.fail(10.0)
    terms.fail(11.0)
    assert (terms.address, terms.lost) == ("a:1", frozenset())
    terms.reach(0)
    terms.fail(12.0)
    assert terms.term == 0


def test_the_next_one_takes_over_and_machines_are_given_up() -> None:
    terms = Terms(STANDBYS)
    for now in (0.0, 2.0):
        terms.fail(now)
    assert (terms.address, terms.lost) == ("b:1", {0, 1})
    terms.fail(3.0)
    assert (terms.address, terms.lost) == ("c:1", {0, 1, 2})
    terms.reach(2)
    assert (terms.address, terms.lost) == ("c:1", frozenset())
    terms.skip()
    assert (terms.address, terms.term, terms.lost) == ("a:1", 3, {3})


def test_a_ps_task_has_longer_to_be_started_again_and_takes_no_worker_with_it() -> None:
    terms = Terms([STANDBYS[0]._replace(is_ps=True), *STANDBYS[1:]], connect_timeout_seconds=20.0)
    terms.fail(0.0)
    terms.fail(9.0)
    assert terms.address == "a:1"
    terms.fail(10.0)
    assert (terms.address, terms.lost) == ("b:1", frozenset())
    terms.reach(1)
    terms.be_impatient()
    terms.fail(11.0)
    assert (terms.address, terms.lost) == ("c:1", {2})


def test_who_serves_another_job_or_none_is_not_lost() -> None:
    terms = Terms(STANDBYS)
    terms.skip()
    terms.meet(2)
    assert (terms.address, terms.lost) == ("c:1", {0, 1})


def test_nobody_is_given_up_for_ever() -> None:
    terms = Terms(STANDBYS)
    for _ in range(7):
        terms.skip()
    assert (terms.term, terms.address) == (7, "b:1")
    assert terms.lost == {0, 1, 3}


def test_who_was_cut_off_goes_back_to_where_the_others_are() -> None:
    terms = Terms(STANDBYS)
    for _ in range(5):
        terms.skip()
    terms.follow(1)
    assert (terms.term, terms.address, terms.lost) == (1, "b:1", frozenset())


@pytest.mark.parametrize(
    ("seconds", "thin"),
    [
        # On this worker's own machine, and on others.
        ([0.002, 0.05, 0.06, 0.5], [False, False, False, True]),
        ([0.5, 0.6, 0.002, 0.5], [False] * 4),
        ([0.001, 0.001, 0.001, 0.05], [False] * 4),
        ([0.002, 0.8], [False, False]),
        ([0.002, 0.05, math.inf], [False, False, True]),
    ],
)
def test_a_link_is_thin_if_most_are_much_quicker(seconds: list, thin: list) -> None:
    assert behind_thin_links(seconds) == thin


@pytest.mark.parametrize(
    ("standbys", "is_even"),
    [
        ([], False),
        ([("a:1", (0, 1)), ("b:1", (2,))], True),
        ([("a:1", (0, 1), True), ("b:1", (2, 3), True)], True),
        # With one worker on each machine, smaller slices are as good.
        ([("a:1", (0,), True), ("b:1", (1,), True)], False),
        ([("a:1", (0, 1), True), ("b:1", (2, 3))], False),
        ([("a:1", (0, 1), True), ("a:2", (0, 1), True), ("b:1", (2,), True)], False),
        ([("c:1", (), True), ("a:1", (0, 1)), ("b:1", (2, 3))], False),
    ],
)
def test_machines_have_equal_parts_where_each_serves(standbys: list, is_even: bool) -> None:
    there = tuple(Standby(*standby) for standby in standbys)
    assert SessionConfig(("a:1",), 0, 4, "", standbys=there).on_hosts == is_even
