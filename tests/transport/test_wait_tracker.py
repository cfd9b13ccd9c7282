"""The deadlines of a worker's waits, and the activity that its heartbeats report."""

import math

from tf_syncdist.cluster.skip_count import SkipCount
from tf_syncdist.control.hang_detector import is_stuck
from tf_syncdist.transport.session.wait_tracker import BlockingWait, WaitTracker

NO_PROMPT = -math.inf


def test_an_expected_eviction_extends_a_wait_within_a_limit():
    tracker, wait = WaitTracker(600, now=0), BlockingWait("round 3", since=10)
    assert tracker.deadline(wait) == 610
    tracker.extend(now=500)
    assert tracker.deadline(wait) == 1100
    tracker.extend(now=5000)
    assert tracker.deadline(wait) == 1810


def test_a_wait_with_its_own_timeout_neither_evicts_nor_is_extended():
    tracker, wait = WaitTracker(600, now=0), BlockingWait("a barrier", since=0, own_timeout=900)
    tracker.begin(wait)
    tracker.extend(now=800)
    assert tracker.deadline(wait) == 900
    assert not tracker.activity(800, NO_PROMPT).is_overdue


def test_skipping_input_restarts_the_timeouts_without_a_limit():
    tracker, wait = WaitTracker(600, now=0), BlockingWait("round 3", since=0)
    tracker.on_skip(SkipCount(7, advanced_at=9000))
    assert tracker.activity(9001, NO_PROMPT).skip_advances == 7
    assert not is_stuck(tracker.activity(9001, NO_PROMPT))
    assert is_stuck(tracker.activity(9400, NO_PROMPT))
    tracker.begin(wait)
    tracker.peer_skipped_at = 9000
    assert tracker.deadline(wait) == 9600 and not tracker.activity(9599, NO_PROMPT).is_overdue
    assert tracker.activity(9600, NO_PROMPT).is_overdue


def test_time_at_a_prompt_evicts_no_worker():
    tracker = WaitTracker(600, now=0)
    assert is_stuck(tracker.activity(700, NO_PROMPT))
    assert not is_stuck(tracker.activity(700, prompted_at=699))
    tracker.begin(BlockingWait("round 3", since=0))
    assert tracker.activity(700, NO_PROMPT).is_overdue
    assert not tracker.activity(700, prompted_at=699).is_overdue
