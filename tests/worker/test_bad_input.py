"""Mistakes end in an error that tells what to do, at once and on every worker."""

import re
from typing import Any

import pytest

from ..multi_worker.harness import JobResult

pytestmark = pytest.mark.timeout(260)

# Mistake: the kind of its error, and what the message has to say.
MISTAKES = {
    "backup_workers_2_of_2": ("ValueError", r"backup_workers.*Received: .*2"),
    "backup_workers_and_cutoff": ("ValueError", r"backup_workers=1 and cutoff=FullSync"),
    "cutoff_unknown": ("ValueError", r"cutoff policy of tf_syncdist \(.*Elfving.*'elfving'"),
    "cutoff_in_order": ("ValueError", r"deterministic=True, cutoff=Deadline.*Remove one"),
    "trace_nowhere": ("FileNotFoundError", r"directory that exists.*nowhere/trace\.npz"),
    "model_nowhere": ("RunTimeModelError", r"'nowhere\.npz', which does not exist"),
    "no_json": ("ClusterConfigError", r"TF_CONFIG to be JSON.*Received: '{cluster: worker}'"),
    "beyond_loopback": ("ClusterConfigError", r"loopback.*192\.0\.2\.1:\d+.*insecure=True"),
    "ps_beyond_loopback": ("ClusterConfigError", r"loopback.*192\.0\.2\.1:\d+.*insecure=True"),
    "port_in_use": ("AggregatorUnreachableError", r"127\.0\.0\.1:\d+.*port is in use"),
    "unreachable": ("AggregatorUnreachableError", r"127\.0\.0\.1:\d+ within 3 s"),
}


JOBS = {"mistakes": {"workers": 2, "start": ["worker 0"], "statuses": {"worker 0": 1}}}
PROGRAM = "mistakes.py"


@pytest.mark.parametrize("name", MISTAKES)
def test_a_mistake_is_explained(job: JobResult, name: str) -> None:
    kind, pattern = MISTAKES[name]
    found: dict[str, Any] = job.results[0][name]
    assert kind in found["kinds"]
    assert re.search(pattern, found["message"]), found["message"]


def test_nothing_waits_for_what_cannot_come(job: JobResult) -> None:
    found = job.results[0]
    assert 3 <= found.pop("unreachable")["seconds"] < 30
    assert {name: f["seconds"] for name, f in found.items() if f["seconds"] > 30} == {}


def test_an_unreachable_service_ends_the_process_with_its_address(job: JobResult) -> None:
    address = job.addresses["worker"][1]
    expected = "AggregatorUnreachableError: Could not connect to the aggregator"
    lines = [i for i in job.logs["worker 0"].splitlines() if expected in i]
    assert f"at {address} within 1 s" in lines[-1]
