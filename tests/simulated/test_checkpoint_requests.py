"""Scripted jobs in which a timer or SIGTERM makes some workers request a checkpoint."""

import collections
import math

import pytest

from tf_syncdist.transport.collectives.description import Collective, Yields

from .fits import STEPS, AccumulatingJob, FitHost, FitJob
from .job import Settings
from .test_fits import kill_first_service, once_at

ALL = range(4)

pytestmark = [
    pytest.mark.parametrize("ps", [0, 2]),
    pytest.mark.parametrize("seed", [1, 2]),
]


def checkpoints(seed, ps, askers, at, is_urgent, fault=lambda *_: None, job_type=FitJob):
    """Returns, by the step of the second `fit`, the workers that each checkpoint includes."""
    taken = collections.defaultdict(set)

    def on_batch_end(host, fit, step):
        fault(host, fit, step)
        session, controller = host.session, host.program.controller
        own = host.program.decisions
        asks = (fit, step) == (1, at) and host.index in askers
        if controller.step.is_ahead:
            own.ignore_past_checkpoints()
        elif own.is_checkpoint_due(asks, asks and is_urgent):
            saving = Collective("checkpoint", yields=Yields.SECOND).at(controller.run, step)
            taken[step] |= {*session.collectives.barrier(saving)}

    job = job_type(seed, Settings((), ps=ps, compute_seconds=0.3), on_batch_end)
    result = job.run()
    assert not result.wrong, result.wrong
    assert [host.outcomes for host in job.hosts] == [[STEPS] * 3] * 4
    return taken


def test_sigterm_on_all_workers_adds_no_step(seed, ps):
    assert checkpoints(seed, ps, ALL, 5, is_urgent=True) == {5: {*ALL}}


@pytest.mark.parametrize("is_urgent", [False, True])
def test_one_worker_gets_a_checkpoint_of_all_within_two_steps(seed, ps, is_urgent):
    ((step, workers),) = checkpoints(seed, ps, [2], 5, is_urgent).items()
    assert 5 < step <= 7 and workers == {*ALL}


@pytest.mark.parametrize("is_urgent", [False, True], ids=["timer", "SIGTERM"])
def test_a_request_includes_workers_that_accumulate_gradients(seed, ps, is_urgent):
    """Steps without an all-reduce do not wait for the aggregator, and can outrun its decision."""

    def pause(host, fit, step):
        world = host.job.world
        if (fit, step) == (1, 1):
            # All workers resume at the same time, and worker 0 sends its request.
            world.sleep(math.ceil(world.now) + 1 - world.now)
        elif (host.index, fit, step) == (0, 1, 2):
            world.sleep(0.5)

    taken = checkpoints(seed, ps, [0], 1, is_urgent, pause, AccumulatingJob)
    assert taken == {6: {*ALL}}


def test_a_request_after_the_last_step_blocks_no_worker(seed, ps):
    assert not checkpoints(seed, ps, [2], STEPS, is_urgent=True)


def test_a_request_survives_a_restart_of_the_service(seed, ps):
    fault = once_at(1, 5, worker=1, act=kill_first_service)
    assert checkpoints(seed, ps, ALL, 5, True, fault) == {5: {*ALL}}


def test_a_killed_worker_does_not_block_a_checkpoint(seed, ps):
    fault = once_at(1, 5, worker=3, act=FitHost.kill_worker)
    taken = checkpoints(seed, ps, [0], 5, True, fault)
    assert any(workers >= {0, 1, 2} for workers in taken.values())
