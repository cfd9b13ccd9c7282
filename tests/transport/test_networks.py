"""Networks as they are: firewalls that forget connections, and names that lead elsewhere."""

import contextlib
import itertools
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import thread as pools
from pathlib import Path

import numpy as np
import pytest

from tf_syncdist import cutoff
from tf_syncdist.aggregation.server import AggregatorServer
from tf_syncdist.cluster.roles import Standby
from tf_syncdist.cutoff.policies.registry import serialize
from tf_syncdist.propagation.slices import TensorSpec, plan
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection import heartbeat
from tf_syncdist.transport.connection.config import SessionConfig
from tf_syncdist.transport.connection.scout import Scout
from tf_syncdist.transport.models.model_format import ModelFormat
from tf_syncdist.transport.models.model_holder import Model
from tf_syncdist.transport.models.partners import Partners
from tf_syncdist.transport.models.peer_server import PeerServer
from tf_syncdist.transport.session.session import Session
from tf_syncdist.transport.wire import grpc_options
from tf_syncdist.transport.wire.credentials import Credentials

from ..faults.proxy import Proxy
from .conftest import Service
from .name_server import NameServer

pytestmark = pytest.mark.timeout(120)

Serve = Callable[..., object]
WAY = plan([TensorSpec("float32", (4,))], 100, 1)
FILES = Path(__file__).parents[1] / "certificates"


def contribute(session: Session, run: int) -> None:
    session.send(run, 0, WAY, [np.ones(4, "f4")])


def result(session: Session, run: int) -> list[float]:
    """Returns how many contributions a round had, four times."""
    found = np.empty(4, "f4")
    session.receive(run, 0, WAY, [found])
    session.finish(pb.StepFinished(step=run, all_reduces=1, outcome=pb.CONTRIBUTED))
    return found.tolist()


# Firewalls.


def connected_again(service: object, worker: int) -> int:
    return sum("reconnected to the aggregator" in notice for notice in service.notices[worker])


@pytest.mark.parametrize(
    "idle, forgets, is_forgotten", [(1.0, 5.0, False), (4.0, 2.0, True)], ids=["asks", "is silent"]
)
def test_a_firewall_forgets_only_who_is_silent_and_their_streams_are_opened_anew(
    serve: Serve, monkeypatch: pytest.MonkeyPatch, idle: float, forgets: float, is_forgotten: bool
) -> None:
    """The service lives and answers heartbeats all the time."""
    monkeypatch.setattr(grpc_options, "_IDLE_SECONDS", idle)
    monkeypatch.setattr(grpc_options, "_ANSWER_SECONDS", 2.0)
    service = serve(2, transport="grpc")
    with Proxy(service.config.addresses[0], forgets_after_seconds=forgets) as firewall:
        waits, evaluates = (
            service.session(worker, addresses=(firewall.address,)) for worker in range(2)
        )
        contribute(waits, 0)
        time.sleep(forgets + 1.5)
        contribute(evaluates, 0)
        assert result(waits, 0) == result(evaluates, 0) == [2.0] * 4
        for worker in range(2):
            assert (connected_again(service, worker) > 0) == is_forgotten


def test_a_partner_behind_a_forgotten_connection_is_heard_of_again() -> None:
    with (
        contextlib.closing(PeerServer()) as server,
        Proxy(f"127.0.0.1:{server.port}", forgets_after_seconds=3.0) as firewall,
        contextlib.closing(Partners(1, timeout_seconds=1.0)) as partners,
    ):
        models = ModelFormat([("v", "float32", (2,))], 0, 1)
        server.begin(models)
        server.publish(Model(3, [np.zeros(2, "f4")]))
        partners.begin(models)
        partners.update({0: firewall.address})
        assert partners.step_of(0) == 3
        time.sleep(3.5)
        assert partners.step_of(0) is None
        assert partners.present() == {1}
        Service.until(lambda: partners.present() == {0, 1}, 20.0)
        assert partners.step_of(0) == 3


# Machines.


class LateSocket(socket.socket):
    """Its process has no turn for a while when it has begun to connect."""

    def connect_ex(self, address: object) -> int:
        code = super().connect_ex(address)
        time.sleep(0.1)
        return code


def test_a_machine_is_not_taken_for_lost_by_who_was_stopped(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        place = heartbeat.endpoint_of(f"127.0.0.1:{server.getsockname()[1]}")
        monkeypatch.setattr(socket, "socket", LateSocket)
        assert heartbeat.answers(place, 0.1)


def test_who_ends_its_program_still_asks_where_the_job_is(monkeypatch: pytest.MonkeyPatch) -> None:
    """It stays for workers that are behind, when Python lets no pool of threads begin anything."""
    monkeypatch.setattr(pools, "_shutdown", True)
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        there = Standby(f"127.0.0.1:{closed.getsockname()[1]}", (0,))
        config = SessionConfig((there.address,), 0, 1, "", standbys=(there,))
        assert Scout(config).look([there.address] * 2) == ({}, {})
        assert Scout(config).seconds_per_byte(there.address) is None


@pytest.mark.parametrize(
    ("round_trip", "milliseconds", "mbps"),
    [
        # Recorded on emulated links of 1 Gb/s; the times of repeated probes, by their size in KiB.
        (0.082, {128: [177, 119], 512: [255, 129], 2048: [252, 137], 4096: [206, 187]}, 320),
        (0.082, {128: [180, 163], 512: [164], 2048: [178, 101], 4096: [185]}, 883),
        # A slow link gets no larger probe, which would delay the start.
        (0.001, {128: [53]}, 20),
        (0.080, {128: [132], 512: [290]}, 20),
    ],
    ids=["BBR", "CUBIC", "slow", "slow and long"],
)
def test_probes_grow_until_they_outlast_the_round_trip(
    round_trip: float, milliseconds: dict, mbps: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    times = {size: itertools.chain(t, itertools.repeat(t[-1])) for size, t in milliseconds.items()}
    scout = Scout(SessionConfig(("127.0.0.1:1",), 0, 1, ""))
    monkeypatch.setattr(scout, "_connect", lambda *_: None)
    monkeypatch.setattr(
        scout, "_time", lambda _, data: next(times[len(data) >> 10]) / 1000 if data else round_trip
    )
    assert 8e-6 / scout.seconds_per_byte("127.0.0.1:1") == pytest.approx(mbps, rel=0.02)


# Names.


@contextlib.contextmanager
def closing(*sessions: Session) -> Iterator[None]:
    try:
        yield
    finally:
        for session in sessions:
            session.close()


@pytest.mark.parametrize("vanishes", [False, True], ids=["it ended", "its machine is lost"])
def test_a_service_may_come_back_at_another_address(vanishes: bool) -> None:
    """Heartbeats follow it at once, too: else it would take workers for dead that are slow."""
    pem = str(FILES / "other_host")
    credentials = Credentials(f"{pem}.pem", f"{pem}.key", str(FILES / "ca.pem"))
    host, events = "elsewhere.example", []
    with (
        NameServer({host: "127.0.0.2"}) as names,
        AggregatorServer("127.0.0.1", credentials=credentials) as first,
        Proxy(f"127.0.0.1:{first.port}", host="127.0.0.2") as machine,
    ):
        port = int(machine.address.rpartition(":")[2])
        config = SessionConfig(
            addresses=(names.target(host, port),),
            worker=0,
            num_workers=2,
            cutoff=serialize(cutoff.BackupWorkers(0)),
            timeout_seconds=60.0,
            transport="grpc",
            credentials=credentials,
        )
        fast, slow = (Session(config._replace(worker=w), lambda text: None) for w in range(2))
        with (
            closing(fast, slow),
            AggregatorServer("127.0.0.3", port, credentials, events.append),
        ):
            contribute(fast, 0)
            contribute(slow, 0)
            assert result(fast, 0) == result(slow, 0) == [2.0] * 4
            names.addresses[host] = "127.0.0.3"
            if vanishes:
                machine.cut()
            else:
                machine.close()
            contribute(fast, 1)
            Service.until(lambda: sum(" joined " in event for event in events) == 2, 40.0)
            # Longer than `detection_seconds`.
            time.sleep(5.0)
            contribute(slow, 1)
            assert result(fast, 1) == result(slow, 1) == [2.0] * 4, events
            assert not [event for event in events if "missed its heartbeats" in event]


def test_a_service_may_have_no_name_before_it_runs() -> None:
    """gRPC by itself asks for a name after 1, 3, 5, 9, 16 and 26 s."""
    with NameServer({}) as names, AggregatorServer() as server:
        address = names.target("ps-0.example", server.port)
        begins = threading.Timer(9.5, names.addresses.update, ({"ps-0.example": "127.0.0.1"},))
        begins.start()
        policy = serialize(cutoff.BackupWorkers(0))
        config = SessionConfig((address,), 0, 1, policy, connect_timeout_seconds=14.0)
        with closing(Session(config, print)):
            begins.join()
