"""A worker that serves its model: what travels, who is let in, what is refused, what ends it."""

import contextlib
import socket
import struct
import threading
import time
from collections.abc import Iterator
from pathlib import Path

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tf_syncdist.errors import CredentialsError
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.models import peer_server
from tf_syncdist.transport.models.model_format import ModelFormat
from tf_syncdist.transport.models.model_holder import Model, answer
from tf_syncdist.transport.models.partners import Partners
from tf_syncdist.transport.models.peer_server import PeerServer
from tf_syncdist.transport.wire import messages as wire
from tf_syncdist.transport.wire.credentials import NO_CREDENTIALS, Credentials
from tf_syncdist.transport.wire.message_socket import MessageSocket
from tf_syncdist.transport.wire.socket_port import STRANGER

from .conftest import Service
from .hostile import at_most
from .test_center_fuzz import changed, message
from .test_service_fuzz import FUZZ

SEED = 5
PATIENCE_SECONDS = 30.0
# A payload that is written where it belongs, and an empty variable.
SIZES = [7, 3 * 2**15, 0, 5]
SPECS = [(f"v{i}", "float32", (size,)) for i, size in enumerate(SIZES)]
THEIRS, OURS = (ModelFormat(SPECS, SEED, worker) for worker in (0, 1))
VALUES = [np.arange(size, dtype="f4") for size in SIZES]
MODEL = Model(4, VALUES)
CERTIFICATES = Path(__file__).parents[1] / "certificates"


def tls(name: str = "task") -> Credentials:
    files = (f"{name}.pem", f"{name}.key", "ca.pem")
    return Credentials(*(str(CERTIFICATES / file) for file in files))


@contextlib.contextmanager
def serving(credentials: Credentials = NO_CREDENTIALS) -> Iterator[PeerServer]:
    """A worker that shows a model."""
    with contextlib.closing(PeerServer(credentials=credentials)) as server:
        server.begin(THEIRS)
        server.publish(Model(3, VALUES))
        yield server


@contextlib.contextmanager
def calling(
    server: PeerServer,
    seconds: float = PATIENCE_SECONDS,
    credentials: Credentials = NO_CREDENTIALS,
) -> Iterator[tuple[Partners, list[str]]]:
    """Worker 1, which calls worker 0."""
    notices: list[str] = []
    partners = Partners(1, seconds, credentials, notices.append)
    with contextlib.closing(partners):
        partners.begin(OURS)
        partners.update({0: f"127.0.0.1:{server.port}"})
        yield partners, notices


def connect(server: PeerServer, greeting: bytes = NO_CREDENTIALS.partner_key()) -> MessageSocket:
    return MessageSocket.connect("127.0.0.1", server.port, greeting, None, 10.0)


def same(values: list[np.ndarray]) -> bool:
    return all((a == b).all() for a, b in zip(values, VALUES, strict=True))


def assert_serves(server: PeerServer) -> None:
    """Others get the model, and can hand theirs over."""
    with calling(server) as (partners, notices):
        assert partners.step_of(0) == 3 and same(partners.pull(0).values)
        server.take_pushed()
        assert partners.push(0, MODEL)
        count, total = server.take_pushed()
        assert count == 1 and same(total)
        assert not notices


@pytest.mark.parametrize("credentials", [NO_CREDENTIALS, tls()], ids=["plain", "tls"])
def test_models_come_whole(credentials: Credentials) -> None:
    with serving(credentials) as server, calling(server, credentials=credentials) as (one, said):
        for count in (1, 2):
            model = one.pull(0)
            assert model.version == 3 and same(model.values)
            assert one.push(0, MODEL) and server._pushed.model.version == count
        assert same([total / 2 for total in server._pushed.model.values])
        assert len(server._connections) == 1
        # Who has no model of this training shows none, and takes none.
        server.begin(ModelFormat(SPECS, SEED, 0, (1, 0)))
        assert one.pull(0) is None and one.push(0, MODEL)
        assert not said and not server._refusals.counts()
        assert not server._pushed.model.version and 0 in one.present()


def test_others_need_the_token_and_a_certificate() -> None:
    for right, wrong in (
        (Credentials(token="right"), Credentials(token="wrong")),
        (Credentials(token="right"), NO_CREDENTIALS),
        (tls(), tls("stranger")),
        (tls(), NO_CREDENTIALS),
    ):
        with serving(right) as server:
            with calling(server, credentials=wrong) as (partners, notices):
                assert partners.pull(0) is None and len(notices) == 1
            Service.until(lambda server=server: set(server._refusals.counts()) == {STRANGER})
            with calling(server, credentials=right) as (partners, notices):
                assert same(partners.pull(0).values) and not notices


def test_workers_of_another_job_or_with_other_variables_are_refused() -> None:
    others = {
        "of another job": ModelFormat(SPECS, SEED + 1, 1),
        "Expected a message of at most": ModelFormat(SPECS[:1], SEED, 1),
    }
    for why, models in others.items():
        with serving() as server, calling(server) as (partners, notices):
            partners.begin(models)
            assert partners.pull(0) is None
            assert len(notices) == 1 and why in notices[0]
            assert_serves(server)


REQUESTS = [OURS.request(action) for action in (pb.CENTER_DESCRIBE, pb.CENTER_READ, pb.CENTER_MIX)]
SAID = {f.name: value for f, value in OURS._about.ListFields()}
MESSAGES = st.one_of(
    st.builds(
        lambda action, fields, payload: message(
            "center_request", {**fields, "action": action}, payload
        ),
        st.integers(0, 5),
        changed(pb.CenterRequest, SAID),
        st.binary(max_size=20),
    ),
    st.sampled_from(
        [*REQUESTS, *REQUESTS, REQUESTS[0][:-1], wire.joined(answer(MODEL, with_values=False)), b""]
    ),
    st.builds(
        lambda header, payload, rest: struct.pack("<IQ", header, payload) + rest,
        *[st.sampled_from([0, 1, 16, 2**16, 2**21, 2**22, 2**32 - 1])] * 2,
        st.binary(max_size=60),
    ),
)


@settings(FUZZ, max_examples=120)
@given(st.lists(MESSAGES, max_size=4).map(b"".join))
def test_whatever_strangers_say_others_go_on(said: bytes) -> None:
    with serving() as server:
        with at_most(4 * 2**20):
            stranger = connect(server)
            with contextlib.suppress(OSError):
                stranger.send(said)
            stranger.end()
            with contextlib.suppress(OSError):
                while stranger.receive() is not None:
                    pass
            stranger.close()
        assert_serves(server)


def test_a_partner_that_shows_something_else_is_given_up() -> None:
    for values in (VALUES[:1], VALUES[:2]):
        with serving() as server, calling(server) as (partners, notices):
            server.shown = Model(3, values)
            assert partners.pull(0) is None
            assert len(notices) == 1 and "Expected a model of" in notices[0]


def test_who_stops_in_the_middle_costs_a_deadline(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_server, "_PUSH_SECONDS", 0.5)
    half = wire.joined(answer(MODEL))[:-1000]
    with serving() as server:
        stopped = [connect(server) for _ in range(3)]
        for one in stopped[:2]:
            one.send(REQUESTS[2])
            assert one.receive() is not None
            one.send(half)
        Service.until(lambda: len(server._connections) == 1)
        assert not server._pushed.model.version
        monkeypatch.undo()
        assert_serves(server)


@pytest.mark.parametrize("ends", ["the partner", "this worker", "the deadline"])
def test_a_transfer_ends_with_either_worker(ends: str) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent, serving() as server:
        server.port = silent.getsockname()[1]
        with calling(server, 4.0 if ends == "the deadline" else 60.0) as (partners, notices):
            found: list[Model | None] = []
            thread = threading.Thread(target=lambda: found.append(partners.pull(0)))
            thread.start()
            connected, _ = silent.accept()
            with connected:
                connected.sendall(struct.pack("<IQ", 40, 4 * sum(SIZES)))
                time.sleep(0.2)
                assert not found
                if ends == "this worker":
                    partners.close()
                elif ends == "the partner":
                    connected.shutdown(socket.SHUT_RDWR)
                thread.join(20)
            assert found == [None] and len(notices) == (ends != "this worker")


def test_who_has_been_quiet_for_longest_makes_room(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_server, "_MOST_CONNECTIONS", 2)
    with serving() as server, calling(server) as (partners, notices):
        assert partners.step_of(0) == 3
        others = [connect(server) for _ in range(2)]
        for other in others:
            other.send(REQUESTS[0])
            assert other.receive() is not None
        Service.until(lambda: len(server._connections) == 2)
        assert partners.step_of(0) == 3 and not notices


def test_a_worker_that_ends_still_shows_its_model(monkeypatch: pytest.MonkeyPatch) -> None:
    """Python 3.12 starts no thread any more when a program has come to its end."""
    start = threading.Thread.start

    def refuse(thread: threading.Thread) -> None:
        if thread.name.startswith(("tf_syncdist_greet", "Thread-")):
            raise RuntimeError("can't create new thread at interpreter shutdown")
        start(thread)

    with serving() as server, calling(server) as (one, _), calling(server) as (other, notices):
        monkeypatch.setattr(threading.Thread, "start", refuse)
        monkeypatch.setattr(threading.main_thread(), "is_alive", lambda: False)
        for partners in (one, other, one):
            assert partners.step_of(0) == 3 and same(partners.pull(0).values)
        assert not notices


def test_addresses_beyond_loopback_need_tls() -> None:
    with pytest.raises(CredentialsError, match="Expected a loopback address"):
        PeerServer(host="0.0.0.0")


def test_a_port_that_is_taken_is_an_error() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken, pytest.raises(OSError, match="in use"):
        PeerServer(port=taken.getsockname()[1])
