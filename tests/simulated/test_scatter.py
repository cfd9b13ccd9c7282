"""Faults while the initial variables are sent through all shards."""

import pytest

from tf_syncdist.transport.session.scatter import Scatter

from . import faults
from .program import Program
from .test_shard_moves import run


def kill_aggregator(job, host):
    host.kill_service()


def break_connections(job, host):
    job.network.break_connections(host.worker)


@pytest.mark.parametrize("victim", [0, 2])
@pytest.mark.parametrize("fault", [kill_aggregator, break_connections, faults.lose_host])
def test_the_coordinator_completes_an_interrupted_scatter(monkeypatch, fault, victim):
    sources, initial, send, commit = [], {}, Scatter._send, Program.commit

    def record_send(scatter, values):
        sources.append(scatter.config.worker)
        send(scatter, values)

    def record_commit(program):
        initial[program._session.config.worker] = set(program.weights.tolist())
        commit(program)

    def interrupt(job):
        deadline = job.world.now + 20.0
        while not sources:
            assert job.world.now < deadline
            job.world.sleep(0.0002)
        fault(job, job.hosts[victim])

    monkeypatch.setattr(Scatter, "_send", record_send)
    monkeypatch.setattr(Program, "commit", record_commit)
    result = run((0.0, interrupt), scatters=True)
    # A disconnected receiver is evicted, and later restores a peer's state with a warning.
    missed = {int(text.split()[1]) for *_, text in result.log if "missed the broadcast" in text}
    assert missed <= ({2} if (fault, victim) == (break_connections, 2) else set())
    # Each worker's own weights equal its index.
    survivors = {0, 1, 2, 3} - missed - ({victim} if fault is faults.lose_host else set())
    assert all(initial[worker] == {min(survivors)} for worker in survivors), initial
