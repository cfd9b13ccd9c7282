"""Jobs in which a few workers inform the shards about a round for all others."""

import collections

import pytest

from tf_syncdist.control.delegates import NUM_DELEGATES
from tf_syncdist.transport.session.session import Session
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
        # A shard's periodic request may cross the delegates' messages.
        assert NUM_DELEGATES <= bodies["round_choice", step] / WORKERS < NUM_DELEGATES + 1
        # Each shard notifies the late worker, twice if that is far behind.
        assert bodies["step_over", step] <= 2 * WORKERS


@pytest.mark.parametrize("ps", [0, 2])
def test_a_shard_asks_for_a_choice_that_no_delegate_relays(monkeypatch, bodies, ps):
    monkeypatch.setattr(Session, "_on_round_choice", lambda *_: False)
    run((6.0, all_go_on), workers=5, b=1, ps=ps)
    assert bodies["want_choice", None]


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
