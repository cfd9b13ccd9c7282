"""Scripted versions of failures in test_found.py, whose seeds depend on the order of messages."""

import functools
import re

import pytest

from . import faults, hosts
from .fits import STEPS, AccumulatingJob
from .job import Job, Settings
from .program import Program
from .test_guarantees import expect_training, isolate, play, wait_for
from .test_scenarios import Script
from .watch import PLANNED


@pytest.mark.parametrize("seed", range(2))
def test_a_tie_between_histories_keeps_the_one_in_the_checkpoint(seed: int) -> None:
    """Worker 0 is a quorum of two workers, so it may have saved a step that worker 1 lacks."""

    def scenario(job: Job) -> None:
        step, ran = max(host.run for host in job.hosts) + 2, job.ran

        def diverge(host: hosts.Host, program: Program) -> None:
            if host.run == step:
                # As after results from two services. The seed swaps the checksums, whose values
                # must not decide the tie.
                program.weights = program.weights + host.index
                host.session.exchanges.lineage = 1 + (host.index + seed) % 2
                if host.index == 0:
                    job.saved(host, program)
            ran(host, program)

        job.ran, job.checkpoint_runs = diverge, 1000
        expect_training(job)

    play(seed, scenario, workers=2)


@pytest.mark.parametrize("seed", range(2))
def test_a_worker_that_two_recoveries_leave_behind_resyncs_without_a_pause(seed: int) -> None:
    def scenario(job: Job) -> None:
        straggler, peer = job.hosts[2], job.hosts[0]
        for _ in range(2):
            for shard in straggler.session.shards:
                shard.connection.stall()
            step = peer.run + 4
            wait_for(job, lambda step=step: peer.run >= step, "the others to get ahead")
            for host in job.hosts:
                host.kill_service()
            began = job.world.now
            expect_training(job)
            assert job.world.now - began < 10.0
        assert sum("worker 2 was too far behind" in text for *_, text in job.world.log) >= 2

    play(seed, scenario, workers=3, b=1, compute_seconds=0.1)


@pytest.mark.parametrize("seed", range(2))
def test_another_worker_takes_over_the_state_transfer_of_an_isolated_source(seed: int) -> None:
    def scenario(job: Job) -> None:
        def sources() -> list[int]:
            lines = [text for *_, text in job.world.log if "state to worker 3" in text]
            return [int(line.split()[1]) for line in lines]

        job.hosts[3].kill_worker()
        wait_for(job, sources, "the state transfer")
        source = sources()[0]
        repair = isolate(job, [source])
        expect_training(job, set(range(4)) - {source})
        assert len(set(sources())) > 1
        repair()

    play(seed, scenario)


@pytest.mark.parametrize("seed", range(2))
def test_restarted_workers_do_not_start_a_second_elastic_job(seed: int) -> None:
    """They are enough to start one, and cannot reach the others when they first look for them."""

    def scenario(job: Job) -> None:
        job.world.at(3.0, isolate(job, [0, 1]))
        for host in job.hosts[:2]:
            host.kill_worker()
        expect_training(job)
        assert len({host.session.job_seed for host in job.hosts}) == 1

    play(seed, scenario, workers=5, first=2)


@pytest.mark.parametrize("seed", range(2))
def test_a_duplicate_script_reaches_a_restarted_service_before_the_worker(seed: int) -> None:
    def scenario(job: Job) -> None:
        host = job.hosts[1]
        original = host.worker
        original.suspended_until = job.world.now + 1.0
        job.hosts[0].kill_service()
        host.start_again()
        expect_training(job)
        assert original.is_alive

    play(seed, scenario, workers=3)


@pytest.mark.parametrize("seed", range(2))
def test_a_joining_worker_keeps_its_slot_across_a_failover(seed: int) -> None:
    def scenario(job: Job) -> None:
        staying, restarted = job.hosts[3:]
        slot = staying.number
        restarted.kill_worker()
        job.world.at(0.3, functools.partial(faults.lose_host, job, job.hosts[0]))
        job.network.break_connections(staying.worker)
        expect_training(job, range(1, 5))
        assert staying.number == slot != restarted.number

    play(seed, scenario, workers=3, first=2, newcomers=2)


@pytest.mark.parametrize("workers", [3, 4])
@pytest.mark.parametrize("seed", range(2))
def test_a_recovering_shard_counts_votes_for_each_state_separately(seed: int, workers: int) -> None:
    """The coordinator fails over and evicts worker 0 while shard 2 still waits for that worker."""

    def scenario(job: Job) -> None:
        job.hosts[2].kill_service()
        repair = isolate(job, [0])
        expect_training(job, range(1, workers))
        repair()

    play(seed, scenario, workers=workers)


@pytest.mark.parametrize("seed", range(2))
def test_an_evicted_worker_recomputes_the_steps_of_a_killed_sole_member(seed: int) -> None:
    def scenario(job: Job) -> None:
        repair = isolate(job, [0])
        expect_training(job, [0])
        expect_training(job, [0])
        job.hosts[0].kill_worker()
        job.world.at(0.1, repair)
        expect_training(job)

    play(seed, scenario, workers=2)


@pytest.mark.parametrize("diverged", [0, 3])
@pytest.mark.parametrize("seed", range(2))
def test_a_diverged_worker_is_outvoted_with_backup_workers(seed: int, diverged: int) -> None:
    def scenario(job: Job) -> None:
        ran = job.ran

        def diverge(host: hosts.Host, program: Program) -> None:
            if host.index == diverged:
                program.weights = program.weights + 1
                host.session.exchanges.lineage ^= 1
                job.ran = ran
            ran(host, program)

        job.ran, job.checkpoint_runs = diverge, 1000
        expect_training(job)
        wait_for(job, lambda: receivers(job), "the state transfer")
        expect_training(job)
        assert receivers(job) == {diverged}

    def receivers(job: Job) -> set[int]:
        log = "\n".join(text for *_, text in job.world.log)
        return set(map(int, re.findall(r"sends its training state to worker (\d)", log)))

    play(seed, scenario, workers=4, b=1)


@pytest.mark.parametrize("seed", range(2))
def test_a_pause_of_the_whole_job_during_a_recovery_evicts_no_worker(seed: int) -> None:
    """The aggregator could accept no worker while it was paused."""

    def scenario(job: Job) -> None:
        coordinator, late = job.hosts[0], job.hosts[2]
        late.worker.suspended_until = job.world.now + 6.5
        coordinator.server.job.fail(MemoryError(PLANNED))

        def has_quorum() -> bool:
            recovery = coordinator.server.job.lifecycle.recovery
            return recovery is not None and len(recovery.snapshots) == 2

        wait_for(job, has_quorum, "two workers to reconnect")
        for host in job.hosts:
            host.service.suspended_until = job.world.now + 5.0
        for host in job.hosts[:2]:
            host.worker.suspended_until = job.world.now + 5.0
        job.world.sleep(7.0)
        expect_training(job)
        assert not [text for *_, text in job.world.log if "has not reconnected" in text]

    play(seed, scenario, workers=3)


@pytest.mark.parametrize("is_elastic", [False, True])
def test_an_aggregator_is_killed_during_the_initial_broadcast(is_elastic):
    """Only the worker whose share is skipped warns: neither an elastic nor a restarted one."""
    job = Job(0, Settings((), workers=3, first=3 if is_elastic else 0, compute_seconds=0.4))

    def scenario(job):
        late = job.hosts[2]
        wait_for(job, lambda: late.session, "worker 2 to connect")
        receive = late.session.states.receive_variables

        def receive_after_failure(*args):
            late.session.states.receive_variables = receive
            job.world.at(0.2, job.hosts[0].kill_service)
            job.world.sleep(8.0)
            return receive(*args)

        late.session.states.receive_variables = receive_after_failure
        expect_training(job)
        job.hosts[1].kill_worker()
        expect_training(job)

    def workers_that(phrase):
        return [int(text.split()[1]) for *_, text in result.log if phrase in text]

    job.faults = Script(job, [(0.0, scenario)])
    result = job.run()
    assert not result.wrong
    assert workers_that("from a peer and resumes") == [2, 1]
    assert workers_that("missed the broadcast") == ([] if is_elastic else [2])


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize(("askers", "last_step"), [([0], 6), (range(4), 1)])
def test_workers_that_accumulate_gradients_stop_after_the_same_step(seed, askers, last_step):
    def on_batch_end(host, fit, step):
        if (fit, step) == (1, 1):
            # All workers resume together, so that the others outrun the aggregator's decision.
            job.world.sleep(2 - job.world.now % 1)
            host.program.decisions.request_stop(host.index in askers)
        elif fit == 2:
            assert host.outcomes == [last_step]

    job = AccumulatingJob(seed, Settings(()), on_batch_end)
    assert not job.run().wrong
    assert [host.outcomes for host in job.hosts] == [[last_step, STEPS, STEPS]] * 4


@pytest.mark.parametrize(("seed", "ps"), [(0, 0), (1, 2)])
def test_a_pass_over_own_data_lasts_until_the_longest_input_ends(seed, ps):
    lengths, used = (2, 9, 5, 1), {}

    def ran(host, program):
        if program.result is not None:
            used[program.controller.run - 1] = set(program.contributors(len(lengths)))
        check(host, program)

    job = Job(seed, Settings((), unknown_length=True, ps=ps))
    job.has_common_input, check, job.ran = False, job.ran, ran
    job.read_input = lambda host, program: program.read_batch(
        lambda _: lengths[host.index], job.later
    )
    job.faults = Script(job, [(12.0, lambda job: None)])
    assert not job.run().wrong
    assert len(used) > 2 * max(lengths)
    for step, contributors in used.items():
        with_input = (w for w, length in enumerate(lengths) if step % max(lengths) < length)
        assert contributors == {"".join(map(str, with_input))}
