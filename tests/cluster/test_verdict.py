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
    defaults = {"is_chief": True, "missed_workers": [1], "ending": Ending.RETURNED}
    return ended(0, (0, Departure(60, **defaults | fields)))


COUNT = "left out 40 % of all examples (60 of 100 trained, 10 late, 30 absent)"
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
    assert not verdict.fatal_failures([worker], [chief(missed_workers=[]), worker])


@pytest.mark.parametrize(("missed", "is_fatal"), [([2], False), ([1], True), (None, True)])
def test_an_error_fails_the_job_unless_others_have_its_share_at_once(missed, is_fatal):
    worker = ended(1, RAISED)
    tasks = [chief(missed_workers=missed), worker]
    assert verdict.fatal_failures([worker], tasks) == [worker] * is_fatal


@pytest.mark.parametrize("fields", [{"has_finished": True}, {"exit_of": 1}], ids=str)
def test_a_failing_exit_fails_an_elastic_job_too(fields):
    worker = ended(1, (1, Departure(59, **fields)))
    assert verdict.fatal_failures([worker], [chief(missed_workers=[]), worker]) == [worker]


@pytest.mark.parametrize(
    ("end", "fields", "expected"),
    [
        (RAISED, {"left_out": [COUNT]}, f"without worker 1 after step 12, and {COUNT}"),
        (KILLED, {"left_at": {"127.0.0.1:1": 30}}, "to step 60 without worker 1 after step 30"),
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
    replaced = ended(1, (0, Departure(60)))
    replaced.was_restarted_after_error = True
    assert verdict.consequences([], [chief(left_out=[COUNT]), replaced]) == [
        f"Training has {COUNT}"
    ]
    assert not verdict.consequences([], [chief(), replaced])
    assert "earlier process of worker 1" in verdict.success_notes([chief(), replaced])[0]
