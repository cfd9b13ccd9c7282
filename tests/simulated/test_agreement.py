"""Jobs that would split or stand still without one part of the rule about members.

docs/failover.md has it ("Members"). Each test has the smallest schedule that was found for it.
"""

from collections.abc import Callable

import pytest

from .hosts import Host
from .job import Job, Settings
from .test_scenarios import Script, Step, cut


def run(seed: int, settings: Settings, *steps: Step, late: dict[int, float] | None = None) -> str:
    """Returns what was wrong in a job; `late` says when some of its workers come."""
    job = Job(seed, settings)
    job.faults = Script(job, steps)
    for index, seconds in (late or {}).items():
        host = job.hosts[index]

        def start_in(_: float, host: Host = host, seconds: float = seconds) -> None:
            del host.start_in
            host.start_in(seconds)

        host.start_in = start_in
    return job.run().wrong


def cut_link(one: int, other: int, seconds: float) -> Callable[[Job], None]:
    return lambda job: job.world.at(seconds, job.network.cut([one], [other]))


# A split job.


@pytest.mark.parametrize("seed", range(2))
def test_a_new_process_keeps_no_promise_of_the_one_before(seed: int) -> None:
    """0 and 1 agree to go on without 2. Then 1 is killed, and its new process goes on with 2."""

    def kill(job: Job) -> None:
        job.hosts[0].kill_service()
        job.hosts[1].kill_worker()

    steps = (5.0, cut_link(0, 2, 25.0)), (6.0, kill), (12.0, lambda job: None)
    assert not run(seed, Settings((), workers=3), *steps)


@pytest.mark.parametrize("seed", range(2))
def test_a_service_that_was_away_strikes_nobody_off_alone(seed: int) -> None:
    """1 and 2 go on without 0, which stands still. 1 is killed just before 0 wakes up."""

    def pause(job: Job) -> None:
        for process in (job.hosts[0].worker, job.hosts[0].service):
            process.suspended_until = job.world.now + 5.0

    steps = (5.0, pause), (4.9, lambda job: job.hosts[1].kill_worker()), (0.1, cut([2], 8.0))
    assert not run(seed, Settings((), workers=3), *steps)


@pytest.mark.parametrize("seed", range(2))
def test_two_processes_of_a_worker_are_not_the_same_member(seed: int) -> None:
    """Machine 1 stands still, and is replaced. It wakes up where 2 is cut off from the others."""

    def replace(job: Job) -> None:
        old = job.hosts[1]
        for process in (old.worker, old.service):
            process.suspended_until = job.world.now + 21.0
        new = Host(job, 7)
        new.number, new.address = 1, old.address
        job.network.hosts[old.address] = new
        new.start_in(0.5)
        job.hosts.append(new)

    def split(job: Job) -> None:
        job.world.at(12.0, job.network.cut([0, 7], [1, 2]))
        job.hosts[2].kill_service()

    steps = (5.0, replace), (20.0, split), (11.0, lambda job: None)
    # The old process is to end with an error.
    assert "different variables" not in run(seed, Settings((), workers=3), *steps)


@pytest.mark.parametrize("seed", range(2))
def test_half_of_the_workers_close_no_round_that_others_may_close(seed: int) -> None:
    """One of two values is enough. The job is at machine 1 when the link is cut."""

    def pause(job: Job) -> None:
        job.hosts[0].service.suspended_until = job.world.now + 4.0

    steps = (5.0, pause), (14.0, cut_link(0, 1, 6.0))
    assert not run(seed, Settings((), workers=2, b=1), *steps)


@pytest.mark.parametrize("seed", range(2))
def test_an_elastic_job_begins_once(seed: int) -> None:
    """While it waits 3 s for the last worker, 2 and 3 are cut off, and are enough to begin."""
    late = {2: 0.5, 3: 0.5, 4: 25.0}
    steps = (2.5, cut([2, 3], 10.0)), (20.0, lambda job: None)
    assert not run(seed, Settings((), workers=5, first=2), *steps, late=late)


# A job that stands still.


def kill_worker(job: Job) -> None:
    job.hosts[0].kill_worker()


def kill_service_for_two_seconds(job: Job) -> None:
    host = job.hosts[0]
    host.service.end()
    job.world.at(2.0, lambda: job.world.start(host._serve, host.worker))


@pytest.mark.parametrize("kill", [kill_worker, kill_service_for_two_seconds])
def test_workers_meet_before_the_start(kill: Callable[[Job], None]) -> None:
    """Worker 0, or its service alone, is killed and started again before the last worker comes."""
    steps = (4.0, kill), (25.0, lambda job: None)
    assert not run(0, Settings((), workers=3), *steps, late={2: 14.0})


@pytest.mark.parametrize("seed", range(2))
def test_a_machine_of_two_that_boots_comes_back(seed: int) -> None:
    """The new process of worker 0 is there before its network is, so it has no vote for good."""

    def boot(job: Job) -> None:
        cut([0], 5.0)(job)
        job.hosts[0].kill_worker()

    assert not run(seed, Settings((), workers=2), (6.0, boot))
