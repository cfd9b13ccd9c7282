"""Jobs in which a few workers inform the shards about a round for all others."""

import collections

import pytest

from tf_syncdist.transport.wire import messages

from . import program
from .drawn import delegating
from .faults import KINDS, STRANGE_KINDS
from .job import Job
from .network import Connection
from .test_scenarios import all_go_on
from .test_shard_moves import run

WORKERS = 7


@pytest.fixture
def bodies(monkeypatch):
    """Counts the messages that arrive, by their type and their step."""
    counts, decode = collections.Counter(), messages.decode

    def counted(kind, data):
        header, payload = decode(kind, data)
        body = header.WhichOneof("body")
        counts[body, getattr(getattr(header, body), "step", None)] += 1
        return header, payload

    monkeypatch.setattr(messages, "decode", counted)
    return counts


def test_control_messages_grow_with_the_shards_but_not_with_the_workers(bodies):
    run((8.0, all_go_on), workers=WORKERS, b=1, compute_seconds=0.1)
    for step in range(3, 12):
        # Each shard notifies the late worker, twice if that is far behind.
        assert bodies["step_over", step] <= 2 * WORKERS


def test_a_shard_without_a_slice_gets_the_reports_in_batches(monkeypatch):
    cutter, send, batches = program.cutter, Connection.send, collections.Counter()

    def counted(connection, message):
        if connection.host.index:
            batches[len(connection._postponed) + 1] += 1
        send(connection, message)

    monkeypatch.setattr(program, "cutter", lambda how, _, *rest: cutter(how, 2**20, *rest))
    monkeypatch.setattr(Connection, "send", counted)
    run((8.0, all_go_on), workers=WORKERS, compute_seconds=0.1)
    assert max(batches) == 4


@pytest.mark.parametrize("seed", range(6))
def test_jobs_with_delegates_survive_drawn_faults(seed):
    assert not Job(seed, delegating(tuple(KINDS | STRANGE_KINDS), seed)).run().wrong
