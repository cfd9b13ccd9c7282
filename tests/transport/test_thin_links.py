"""A host whose link becomes thin while a job runs: the others are soon as fast as before."""

from collections.abc import Iterable
from pathlib import Path

import pytest

from ..hosts import Hosts
from .test_lost_hosts import Job, _can_have_hosts  # noqa: F401

pytestmark = pytest.mark.timeout(200)


def all_but_one(there: Iterable[bool]) -> bool:
    """Returns whether all workers of four are there, or all but one."""
    return sum(there) >= 3


def test_nobody_waits_for_a_link_that_becomes_thin(tmp_path: Path) -> None:
    with Hosts(4, gbps=0.3, apart=False) as hosts:
        running = Job(hosts, tmp_path, b=1, detection_seconds=9.0, elements=2**16)
        running.allow(5)
        running.wait(5)
        hosts.limit(0, 0.02)
        rounds = 5
        while "the machine of worker 0 is excluded from gradient aggregation" not in running.logs():
            running.allow(rounds := rounds + 1)
            running.wait(rounds, all_but_one)
        # That holds for the rounds after the one that has just begun.
        running.allow(rounds := rounds + 2)
        running.wait(rounds, all_but_one)
        behind = len(running.done(0))
        running.allow(rounds := rounds + 20)
        running.wait(rounds, all_but_one)
        # Each result has to come through its link, which takes as long as a round did before.
        assert len(running.done(0)) - behind < 10
        hosts.limit(0, 0.3)
        running.wait(rounds)
        running.end()
        done, *others = (running.done(host) for host in running.workers)
    assert all(lines == done for lines in others)
    assert [int(line.split()[0]) for line in done] == list(range(rounds))
