"""Scripted jobs in which callbacks stop a `fit` or raise."""

import functools
from collections.abc import Callable

import pytest

from tf_syncdist.keras_hooks.shared_files import SharedFiles
from tf_syncdist.worker.fit_lifecycle import StartKind

from .fits import FITS, STEPS, CallbackError, FitHost, FitJob, FitProgram
from .job import Settings

Callback = Callable[[FitHost, int, int], None]

# With seed 4, a restarted worker starts the next `fit` before the others have left the failed one.
_SEEDS = (4,)

# Without `ps` tasks, each of the four machines has a shard.
pytestmark = pytest.mark.parametrize(
    "settings",
    [Settings((), b=b, ps=ps, compute_seconds=0.3) for b, ps in ((0, 0), (1, 0), (1, 2))],
    ids=["all workers", "backup worker", "ps tasks"],
)


def outcomes(seed: int, settings: Settings, *callbacks: Callback) -> list[list[object]]:
    """Runs a job; returns for each worker how many steps each `fit` had, or "raised"."""

    def on_batch_end(host: FitHost, fit: int, step: int) -> None:
        for callback in callbacks:
            callback(host, fit, step)

    job = FitJob(seed, settings, on_batch_end)
    result = job.run()
    assert not result.wrong, (seed, result.wrong)
    recovered = {value for host in job.hosts for value in host.program.interrupted.values()}
    assert len(recovered) <= 1, seed
    return [host.outcomes for host in job.hosts]


def stop_at(*when: int, workers: range = range(4)) -> Callback:
    def callback(host: FitHost, fit: int, step: int) -> None:
        if (fit, step) == when and host.index in workers:
            host.program.decisions.request_stop(True)

    return callback


def raise_at(*when: int, workers: range) -> Callback:
    def callback(host: FitHost, fit: int, step: int) -> None:
        if (fit, step) == when and host.index in workers:
            raise CallbackError

    return callback


def once_at(*when: int, worker: int, act: Callable[[FitHost], None]) -> Callback:
    """Returns a callback that causes a fault just after a worker's step, in its first process."""
    pending = [act]

    def callback(host: FitHost, fit: int, step: int) -> None:
        if (fit, step) == when and host.index == worker and pending:
            fault = pending.pop()
            host.job.world.at(0.001, lambda: fault(host))

    return callback


def kill_first_service(host: FitHost) -> None:
    (host.job.tasks or host.job.hosts)[0].kill_service()


def test_a_stop_that_all_workers_request_adds_no_update(settings: Settings) -> None:
    for seed in _SEEDS:
        assert outcomes(seed, settings, stop_at(1, 5)) == [[5, STEPS, STEPS]] * 4, seed


def test_a_stop_that_one_worker_requests_stops_all_at_the_same_step(settings: Settings) -> None:
    for seed in _SEEDS:
        first, *others = outcomes(seed, settings, stop_at(1, 3, workers=range(2, 3)))
        assert others == [first] * 3 and 3 <= first[0] < STEPS, seed


def test_a_stop_vote_survives_a_restart_of_the_service(settings: Settings) -> None:
    for seed in _SEEDS:
        fault = once_at(1, 5, worker=1, act=kill_first_service)
        assert outcomes(seed, settings, stop_at(1, 5), fault) == [[5, STEPS, STEPS]] * 4, seed


def test_a_restarted_worker_takes_part_in_a_stop_vote(settings: Settings) -> None:
    for seed in _SEEDS:
        fault = once_at(1, 2, worker=3, act=FitHost.kill_worker)
        found = outcomes(seed, settings, stop_at(2, 9), fault)
        assert [steps[1:] for steps in found] == [[9, STEPS]] * 4, seed


@pytest.mark.parametrize("workers", [range(1), range(2, 3), range(4)], ids=str)
def test_all_workers_recover_from_a_failed_fit(settings: Settings, workers: range) -> None:
    for seed in _SEEDS:
        found = outcomes(seed, settings, raise_at(1, 3, workers=workers))
        assert found == [["raised", STEPS, STEPS]] * 4, seed


def test_recovery_from_a_failed_fit_survives_a_restart_of_the_service(settings: Settings) -> None:
    for seed in _SEEDS:
        fault = once_at(1, 3, worker=2, act=kill_first_service)
        found = outcomes(seed, settings, fault, raise_at(1, 3, workers=range(2, 3)))
        assert [steps[1:] for steps in found] == [[STEPS, STEPS]] * 4, seed


@pytest.mark.parametrize("when", [(1, 1), (1, 9), (2, 2)], ids=["before", "during", "after"])
def test_a_worker_is_restarted_around_a_failed_fit(settings: Settings, when: tuple) -> None:
    for seed in _SEEDS:
        fault = once_at(*when, worker=3, act=FitHost.kill_worker)
        found = outcomes(seed, settings, fault, raise_at(1, 9, workers=range(1, 2)))
        assert [steps[2] for steps in found] == [STEPS] * 4, seed


class JudgingProgram(FitProgram):
    """Asks for the leader's verdict on each `fit`. Its own verdict would be its index."""

    def __init__(self, verdicts, session, *args):
        super().__init__(session, *args)
        self._verdicts, self._files = verdicts, SharedFiles(session, waits=True)

    def reach(self, transition):
        fit, own = self.lifecycle.current, (self._session.config.worker,)
        if transition == "begun" and fit.start.kind is not StartKind.COMPLETED:
            verdict = self._files.verdict_of_leader(fit, lambda: own)
            self._verdicts.append((fit.number, fit.start.is_late, tuple(verdict)))


@pytest.mark.parametrize("victim", [0, 3])
@pytest.mark.parametrize("fails_over", [False, True])
def test_a_restarted_worker_gets_the_verdict_of_the_leader(settings, victim, fails_over):
    faults = [once_at(1, 2, worker=victim, act=FitHost.kill_worker)]
    faults += [once_at(1, 1, worker=1, act=kill_first_service)] * fails_over
    for seed in _SEEDS:
        job, verdicts = FitJob(seed, settings, lambda *at: [fault(*at) for fault in faults]), []
        job.program_type = functools.partial(JudgingProgram, verdicts)
        assert not job.run().wrong, seed
        assert any(is_late for _, is_late, _ in verdicts), seed
        assert len({(fit, verdict) for fit, _, verdict in verdicts}) == FITS, (seed, verdicts)
