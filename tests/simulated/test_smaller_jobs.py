"""Members are restarted after other workers have left the job permanently."""

from collections.abc import Callable

import pytest

from . import faults
from .job import Job
from .test_scenarios import run

Act = Callable[[Job], None]


def depart(*workers: int, how: Callable = faults.leave) -> list[tuple[float, Act]]:
    return [(8.0, lambda job, w=w: how(job, job.hosts[w])) for w in workers]


def restart(*workers: int) -> Act:
    def act(job: Job) -> None:
        for host in (job.hosts[worker] for worker in workers):
            host.kill_worker()

    return act


def bring_back(worker: int) -> Act:
    def act(job: Job) -> None:
        host = job.hosts[worker]
        host.is_lost, host.run = False, -1
        host.start_in(0.0)

    return act


@pytest.mark.parametrize(
    ("workers", "departed", "how", "restarted"),
    [
        (3, [2], faults.leave, [0]),
        (3, [0], faults.lose_host, [1]),
        (5, [4, 1, 3], faults.leave, [0]),
        (4, [3], faults.lose_host, [0, 1]),
        (4, [1], faults.leave, [2, 3]),
    ],
)
def test_restarted_members_replace_their_predecessors(workers, departed, restarted, how) -> None:
    result = run(0, workers, 0, *depart(*departed, how=how), (10.0, restart(*restarted)))
    assert not result.wrong


def test_a_worker_that_has_returned_unnoticed_does_not_train_beside_the_former_members() -> None:
    """Worker 1 believes that the members are 0 and 1, while worker 2 is the only one."""
    steps, heal = [], []

    def return_to_worker_1(job: Job) -> None:
        job.world.at(25.0, job.network.cut([0, 1], [2]))
        heal.pop()()
        bring_back(0)(job)
        steps.append(job.hosts[2].run)
        # Worker 1 cannot reach the only copy of the later steps, so it repeats them.
        for worker in (2, 0, 2):
            job._checks.after_loss_of_sole_member(worker)

    def check(job: Job) -> None:
        assert job.hosts[2].run <= steps[0] + 1 and job.hosts[0].run > 0

    result = run(
        0,
        3,
        0,
        *depart(2, how=lambda job, host: host.leave()),
        (2.0, lambda job: heal.append(job.network.cut([1], [0, 2]))),
        (8.0, bring_back(2)),
        (12.0, lambda job: job.hosts[0].leave()),
        (3.0, return_to_worker_1),
        (22.0, check),
    )
    assert not result.wrong
