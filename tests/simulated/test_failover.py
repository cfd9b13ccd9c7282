"""Scripted jobs for faults of the control plane that once split or ended a healthy job."""

from collections.abc import Callable

import pytest

from tf_syncdist.aggregation import server

from . import faults
from .hosts import Host
from .job import Job, Settings
from .strange_faults import fail_sum, leftover_hello, stop_proxy
from .test_scenarios import Script, cut, run


@pytest.mark.parametrize("host", range(3))
def test_no_sum_is_published_between_an_error_and_its_handler(host: int) -> None:
    result = run(host, 3, 0, (4.0, lambda job: fail_sum(job, job.hosts[host])))
    assert any("Delivery.claim fails" in text for *_, text in result.log)
    assert not result.wrong


def lose_first_host(job: Job) -> None:
    faults.lose_host(job, job.hosts[0])


def first_shard_is_on(standby: int) -> Callable[[Job], None]:
    def check(job: Job) -> None:
        found = {host.session.first.terms.standby for host in job.hosts if not host.is_lost}
        assert found == {standby}

    return check


def test_a_crowded_standby_takes_over_when_it_has_room() -> None:
    steps = (4.0, lambda job: job.hosts[1].server.crowd(3.0)), (0.0, lose_first_host)
    assert not run(0, 4, 0, *steps, (6.0, first_shard_is_on(1))).wrong


def test_a_recovery_outlasts_workers_that_return_one_by_one() -> None:
    def stagger(job: Job) -> None:
        for position, host in enumerate(job.hosts[1:]):
            host.worker.suspended_until = job.world.now + 1.2 * position

    result = run(0, 7, 0, (4.0, stagger), (0.0, lose_first_host), (10.0, first_shard_is_on(1)))
    assert not result.wrong


def test_a_service_has_room_for_a_second_shard_of_the_largest_job(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(server, "MAX_WORKERS", 5)
    monkeypatch.setattr(server, "_SPARE_THREADS", 1)
    assert not run(0, 5, 0, (4.0, lose_first_host), (5.0, first_shard_is_on(1))).wrong


@pytest.mark.parametrize("workers", [2, 3, 5])
def test_a_proxy_that_stops_does_not_split_the_job(workers: int) -> None:
    assert not run(0, workers, 0, (4.0, lambda job: stop_proxy(job, job.hosts[0]))).wrong


def test_a_majority_that_is_killed_at_once_is_waited_for() -> None:
    def kill(job: Job) -> None:
        for host in job.hosts[1:]:
            host.kill_worker()

    assert not run(0, 3, 0, (4.0, kill)).wrong


@pytest.mark.parametrize("has_snapshot", [True, False])
@pytest.mark.parametrize("kill", [Host.kill_service, Host.kill_worker])
def test_a_leftover_worker_with_other_options_reaches_a_restarted_service_first(
    kill: Callable[[Host], None], has_snapshot: bool
) -> None:
    def restart(job: Job) -> None:
        host = job.hosts[0]
        hello, former = leftover_hello(job, host, more_workers=1), host.server
        if not has_snapshot:
            hello.ClearField("snapshot")
        kill(host)
        while host.server is former:
            job.world.sleep(0.0001)
        job.world.start(lambda: host.server.visit(hello, 60.0), host.service)

    for seed in range(3):
        result = run(seed, 3, 0, (4.0, restart))
        assert not result.wrong and result.waited < 5.0, seed


@pytest.mark.parametrize("seed", [0, 2])
def test_a_step_that_the_chief_completes_alone_reaches_no_checkpoint(seed: int) -> None:
    def isolate_chief(job: Job) -> None:
        chief, before = job.hosts[0], 3
        while any(host.run < before for host in job.hosts):
            job.world.sleep(0.0005)
        for host in job.hosts[1:]:
            host.session.first.connection.stall()
        while chief.run == before:
            job.world.sleep(0.001)
        cut([0], 3.0)(job)

    job = Job(seed, Settings((), workers=5))
    job.checkpoint_runs, job.faults = 1, Script(job, [(0.0, isolate_chief)])
    result = job.run()
    assert any("worker 0 was too far behind" in text for *_, text in result.log)
    assert not result.wrong
