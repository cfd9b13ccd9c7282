"""Whose weights count when workers have diverged."""

import pytest

from tf_syncdist.step.runtime.weight_vote import Ballot, Election, elect, elect_after_failure

KERNEL, RATE, OLD = range(3)


def ballot(kernel, *assigned, has_nan=False, lacks_state=False):
    return Ballot({KERNEL: kernel, RATE: 0}, assigned, has_nan, lacks_state)


CASES = {
    "all equal": ([ballot(1)] * 3, Election(0)),
    "damaged chief": ([ballot(9), ballot(1), ballot(1)], Election(1)),
    "damaged peer": ([ballot(1), ballot(9), ballot(1)], Election(0)),
    "two damaged of four": ([ballot(8), ballot(9), ballot(1), ballot(1)], Election(2)),
    "two workers": ([ballot(9), ballot(1)], Election(0, is_tied=True)),
    "two workers, NaN": ([ballot(9, has_nan=True), ballot(1)], Election(1)),
    "NaN in the majority": ([*[ballot(9, has_nan=True)] * 2, ballot(1)], Election(2)),
    "chief loads": ([ballot(9, KERNEL), ballot(1), ballot(1)], Election(0)),
    "all load other files": ([ballot(9, KERNEL), *[ballot(1, KERNEL)] * 2], Election(0)),
    "only peers assign": ([ballot(1), *[ballot(9, KERNEL)] * 2], Election(0)),
    "chief sets the rate": ([ballot(9, RATE), ballot(1), ballot(1)], Election(0)),
    "all set the rate": ([ballot(9, RATE), *[ballot(1, RATE)] * 2], Election(1)),
    "a restarted peer": ([ballot(9, RATE), ballot(1), ballot(1, RATE)], Election(1)),
    "chief lacks state": ([ballot(9, RATE, lacks_state=True), ballot(1)], Election(1)),
    "majority lacks state": ([*[ballot(9, lacks_state=True)] * 2, ballot(1)], Election(2)),
    "all lack state": ([ballot(n, lacks_state=True) for n in (9, 1, 1)], Election(1)),
    "an older model": ([ballot(9), Ballot({KERNEL: 1, RATE: 0, OLD: 5}), ballot(1)], Election(1)),
}


@pytest.mark.parametrize("case", CASES)
def test_election(case):
    ballots, expected = CASES[case]
    assert elect(dict(enumerate(ballots))) == expected


def test_the_lowest_worker_stands_in_for_a_lost_worker_0():
    assert elect({3: ballot(1), 2: ballot(1), 1: ballot(9, KERNEL)}) == Election(1)


AFTER_FAILURE = {
    "all equal": ([ballot(1)] * 3, [KERNEL], (1, set())),
    "against the majority": ([ballot(9), ballot(1), ballot(9)], [KERNEL, RATE], (1, {KERNEL})),
    "unused in that fit": ([ballot(9), ballot(1)], [RATE], (1, set())),
    "chief loads afterwards": ([ballot(9, KERNEL), ballot(1)], [KERNEL], (1, set())),
    "only it has NaN": ([ballot(1), ballot(9, has_nan=True)], [KERNEL], (0, {KERNEL})),
    "only it keeps the model": ([Ballot({}), ballot(1)], [KERNEL], (1, set())),
    "it lacks the state": ([ballot(1)], [KERNEL], (0, set())),
    "no worker has the state": ([], [], (1, set())),
}


@pytest.mark.parametrize("case", AFTER_FAILURE)
def test_the_values_of_the_worker_that_raised_count(case):
    ballots, interrupted, expected = AFTER_FAILURE[case]
    assert elect_after_failure(dict(enumerate(ballots)), interrupted, failed=1) == expected
