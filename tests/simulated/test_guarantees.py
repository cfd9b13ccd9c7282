"""Scripted outages whose expected outcomes come from docs/guarantees.md."""

import functools
from collections.abc import Callable, Collection, Sequence

import pytest

from . import faults, hosts
from .job import Job, Settings
from .large import OneHotProgram
from .strange_faults import leftover_hello
from .test_scenarios import Script

# In simulated time. It exceeds the wait for a `ps` task, which is the longest failover timer.
_DEADLINE_SECONDS = 25.0


def play(seed: int, scenario: Callable[[Job], None], **settings: float) -> None:
    """Runs `scenario` in a job that is training, and requires that the job ends correctly."""
    job = Job(seed, Settings((), **{"compute_seconds": 0.4, **settings}))
    job.faults = Script(job, [(0.0, expect_training), (job.world.random.random(), scenario)])
    result = job.run()
    assert not result.wrong, "\n".join(f"{t:.2f} {who}: {text}" for t, who, text in result.log)


def wait_for(job: Job, condition: Callable[[], object], what: str) -> None:
    deadline = job.world.now + _DEADLINE_SECONDS
    while not condition():
        assert job.world.now < deadline, f"timed out waiting for {what}"
        job.world.sleep(0.005)


def expect_training(job: Job, indices: Collection[int] = ()) -> None:
    """Waits until the given hosts, by default all remaining ones, complete three new steps."""
    group = [job.hosts[i] for i in indices] or [host for host in job.hosts if not host.is_lost]
    for _ in range(3):
        step = max(0, *(host.run for host in job.hosts))
        wait_for(job, lambda step=step: all(host.run > step for host in group), f"step {step}")


def expect_pause(job: Job, indices: Collection[int]) -> None:
    """Requires that the given hosts complete at most the step that is in flight."""
    step = max(host.run for host in job.hosts)
    job.world.sleep(10.0)
    assert all(job.hosts[index].run <= step + 1 for index in indices)


def isolate(job: Job, indices: Collection[int]) -> Callable[[], None]:
    """Cuts hosts off from all others; returns the function that repairs the network."""
    others = [host.index for host in (*job.hosts, *job.tasks) if host.index not in indices]
    return job.network.cut(indices, others)


def reboot(job: Job, indices: Sequence[int], seconds: float) -> None:
    """Powers hosts off, so that they close no connections, and starts them `seconds` later."""
    for index in indices:
        host = job.hosts[index]
        job.world.at(seconds, isolate(job, [index]))
        host.run = -1
        host.worker.end()
        host.start_in(seconds + job.world.random.random())


@pytest.fixture
def seed() -> int:
    return 0


def test_a_rolling_reboot_of_all_hosts(seed: int) -> None:
    def scenario(job: Job) -> None:
        for index in range(3):
            reboot(job, [index], 5.0)
            expect_training(job)

    play(seed, scenario, workers=3)


def test_three_of_five_hosts_can_fail_one_by_one(seed: int) -> None:
    def scenario(job: Job) -> None:
        for host in job.hosts[:3]:
            faults.lose_host(job, host)
            expect_training(job)
        assert [host.session.chief for host in job.hosts[3:]] == [3, 3]

    play(seed, scenario, workers=5)


def test_a_minority_pauses_until_the_majority_has_rebooted(seed: int) -> None:
    def scenario(job: Job) -> None:
        reboot(job, [0, 1, 2], 11.0)
        expect_pause(job, [3, 4])
        expect_training(job)

    play(seed, scenario, workers=5)


def test_the_half_with_the_lowest_surviving_worker_wins_an_even_split(seed: int) -> None:
    def scenario(job: Job) -> None:
        faults.lose_host(job, job.hosts[0])
        expect_training(job)
        repair = isolate(job, [2, 3])
        expect_pause(job, [2, 3])
        expect_training(job, [1, 4])
        repair()

    play(seed, scenario, workers=5)


def test_two_of_three_minorities_continue_once_they_are_connected(seed: int) -> None:
    def scenario(job: Job) -> None:
        repair_first, repair_last = isolate(job, [0, 1]), isolate(job, [4])
        expect_pause(job, range(5))
        repair_last()
        expect_training(job, [2, 3, 4])
        repair_first()

    play(seed, scenario, workers=5)


def test_a_failover_completes_behind_proxies_that_keep_closing_connections(seed: int) -> None:
    def scenario(job: Job) -> None:
        def close_connections() -> None:
            while job.last_run is None:
                for host in job.hosts[1:]:
                    job.network.close_connections_to(host.index)
                job.world.sleep(2.0)

        job.world.start(close_connections, None)
        expect_training(job)
        faults.lose_host(job, job.hosts[0])
        expect_training(job)

    play(seed, scenario)


def test_a_ps_task_that_returns_late_is_a_standby(seed: int) -> None:
    def scenario(job: Job) -> None:
        for task in job.tasks:
            task.service.end()
        expect_training(job)
        job.tasks[0].start_in(0.0)
        expect_training(job)
        faults.lose_host(job, job.hosts[0])
        expect_training(job)

    play(seed, scenario, workers=3, ps=2)


def test_the_waits_for_several_ps_tasks_do_not_add_up(seed: int) -> None:
    def scenario(job: Job) -> None:
        for task in job.tasks:
            task.service.end()
        expect_training(job)

    play(seed, scenario, workers=3, ps=3)


def test_workers_that_exited_earlier_do_not_make_a_pause_look_like_the_end(seed: int) -> None:
    def scenario(job: Job) -> None:
        for host in job.hosts[3:]:
            host.leave()
        expect_training(job)
        # Each remaining worker reaches only the hosts whose workers have exited.
        job.world.at(40.0, job.network.cut([0], [1, 2]))
        job.world.at(40.0, job.network.cut([1], [2]))

    play(seed, scenario, workers=6)


def test_the_former_coordinator_resumes_just_as_its_successor_is_lost(seed: int) -> None:
    def scenario(job: Job) -> None:
        for process in (job.hosts[0].worker, job.hosts[0].service):
            process.suspended_until = job.world.now + 20.0
        job.world.sleep(20.0)
        faults.lose_host(job, job.hosts[1])
        expect_training(job)

    play(seed, scenario)


def test_the_others_train_while_worker_0_is_in_a_crash_loop(seed: int) -> None:
    def scenario(job: Job) -> None:
        host, step = job.hosts[0], job.hosts[1].run
        for _ in range(5):
            former = host.session
            host.kill_worker()
            wait_for(job, lambda former=former: host.session is not former, "the restart")
            job.world.sleep(job.world.random.random())
        assert job.hosts[1].run > step + 1
        expect_training(job)

    play(seed, scenario, workers=3)


def test_a_minority_continues_after_the_majority_is_preempted(seed: int) -> None:
    def scenario(job: Job) -> None:
        for host in job.hosts[:3]:
            faults.leave(job, host)
        expect_training(job)

    play(seed, scenario, workers=5)


def test_a_leftover_worker_visits_every_standby_during_a_failover(seed: int) -> None:
    def scenario(job: Job) -> None:
        faults.lose_host(job, job.hosts[0])
        for host in job.hosts[1:]:
            hello = leftover_hello(job, host, more_workers=0)
            job.world.start(functools.partial(host.server.visit, hello, 60.0), host.service)
        expect_training(job)

    play(seed, scenario)


def test_a_rack_of_a_large_job_is_cut_off(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    def scenario(job: Job) -> None:
        repair = isolate(job, range(6))
        expect_training(job, range(6, 17))
        repair()

    monkeypatch.setattr(hosts, "Program", OneHotProgram)
    play(seed, scenario, workers=17)
