"""Which failures of a worker decide the launcher's status, and what the launcher says of them."""

import signal
from types import SimpleNamespace

import pytest

from tf_syncdist.cluster import result_list
from tf_syncdist.cluster.departures import Departure, Ending
from tf_syncdist.cluster.launcher import backup_cleanup, verdict
from tf_syncdist.cluster.launcher.task import Task

_RELAY = SimpleNamespace(end=lambda name: None)


def ended(index, *ends):
    """Returns a worker whose processes have ended with these statuses and departures."""
    task = Task("worker", index, [], {}, port=index)
    for status, departure in ends:
        task.returncode = None
        task._process = SimpleNamespace(poll=lambda status=status: status, departure=departure)
        assert task.poll(_RELAY)
    return task


def chief(**fields):
    defaults = {"is_chief": True, "shares": [0.5, 0.5], "ending": Ending.RETURNED}
    return ended(0, (0, Departure(60, **defaults | fields)))


REFUSED = (1, Departure(refusal="train.py was edited"))
TOO_LATE = (1, Departure(is_cut_off=True))
RAISED, KILLED = (1, Departure(12)), (-signal.SIGKILL, None)
ENDS = {
    "exception": ([RAISED], True),
    "os._exit": ([(3, None)], True),
    "crash in native code": ([(-signal.SIGSEGV, None)], True),
    "killed": ([KILLED], False),
    "preempted": ([(143, Departure(12))], False),
    "evicted as hung": ([(124, None)], False),
    "partitioned": ([(1, Departure(12, is_cut_off=True))], False),
    "killed, then refused": ([KILLED, REFUSED], True),
    "killed, then too late": ([KILLED, TOO_LATE], False),
    "killed, then an exception": ([KILLED, RAISED], True),
    "exception, then refused": ([RAISED, REFUSED], True),
    "exception, then too late": ([RAISED, TOO_LATE], True),
    "exception, replaced, then killed": ([RAISED, KILLED], False),
}


@pytest.mark.parametrize(("ends", "is_fatal"), ENDS.values(), ids=ENDS)
def test_an_unresolved_error_fails_the_job_unless_it_is_elastic(ends, is_fatal):
    worker = ended(1, *ends)
    assert verdict.fatal_failures([worker], [chief(), worker]) == [worker] * is_fatal
    assert not verdict.fatal_failures([worker], [chief(shares=[0, 0]), worker])


@pytest.mark.parametrize(("step", "is_fatal"), [(12, False), (24, True)])
def test_an_error_fails_the_job_unless_others_have_its_share_at_once(step, is_fatal):
    worker = ended(1, RAISED)
    tasks = [chief(reassigned_at={"127.0.0.1:1": step}), worker]
    assert verdict.fatal_failures([worker], tasks) == [worker] * is_fatal


@pytest.mark.parametrize("fields", [{"has_finished": True}, {"exit_of": 1}], ids=str)
def test_a_failing_exit_fails_an_elastic_job_too(fields):
    worker = ended(1, (1, Departure(59, **fields)))
    assert verdict.fatal_failures([worker], [chief(shares=[0, 0]), worker]) == [worker]


@pytest.mark.parametrize(
    ("end", "fields", "expected"),
    [
        (RAISED, {}, "without worker 1 after step 12, which left out about 40 %"),
        (RAISED, {"shares": [0.75, 0.25]}, "which left out about 20 %"),
        (KILLED, {"left_at": {"127.0.0.1:1": 30}}, "after step 30, which left out about 25 %"),
        (RAISED, {"reassigned_at": {"127.0.0.1:1": 24}}, "which left out about 10 %"),
        (KILLED, {}, "without worker 1, which left out up to 50 %"),
    ],
)
def test_the_summary_says_what_was_left_out_and_saved(end, fields, expected):
    worker = ended(1, end)
    tasks = [chief(saved=["my model.keras"], **fields), worker]
    left_out, saved = verdict.consequences([worker], tasks)
    assert expected in left_out and saved == "Saved: 'my model.keras'"


def test_the_next_run_does_not_restore_a_result_that_lacks_examples():
    assert backup_cleanup.action_for(1, [chief(), ended(1, RAISED)]) == result_list.SET_ASIDE


def test_earlier_processes_of_a_restarted_worker_are_not_hidden():
    failed, replaced = ended(1, RAISED), ended(1, (0, Departure(60)))
    failed.restarts, replaced.was_restarted_after_error = 1, True
    assert "left out at least 40 %" in verdict.left_out([failed], [chief(), failed])
    assert "earlier process of worker 1" in verdict.success_notes([chief(), replaced])[0]
