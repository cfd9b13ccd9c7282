"""Without TLS, another account on the machine can neither join a job nor pose as its task."""

import os
import socket
from collections.abc import Callable, Iterator

import grpc
import pytest

from tf_syncdist.cluster.socket_owners import ForeignPortError, check_server, owner_of_client
from tf_syncdist.errors import CredentialsError, ServiceError
from tf_syncdist.transport.connection.slot_request import request_worker_slot
from tf_syncdist.transport.models.model_format import ModelFormat
from tf_syncdist.transport.models.model_holder import Model
from tf_syncdist.transport.wire import messages
from tf_syncdist.transport.wire.call_guard import OTHER_ACCOUNT
from tf_syncdist.transport.wire.credentials import NO_CREDENTIALS, Credentials

from ..other_account import OTHER_USER, PortForwarder, give_away, needs_root
from .gossip_mesh import SEED, SPECS, Mesh, filled, value_of
from .test_credentials import tls, train

Serve = Callable[..., object]
TOKEN = Credentials(token="a-secret-of-the-test")

pytestmark = [needs_root, pytest.mark.timeout(120)]


@pytest.fixture
def mesh() -> Iterator[Mesh]:
    mesh = Mesh()
    yield mesh
    for peer in mesh.peers:
        peer.close()


def listen(host: str) -> socket.socket:
    try:
        return socket.create_server(
            (host, 0), family=socket.AF_INET6 if ":" in host else socket.AF_INET
        )
    except OSError:
        pytest.skip(f"this machine has no address {host}")


@pytest.mark.parametrize("is_exact", [True, False])
@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_a_client_has_an_owner_until_it_closes_its_socket(host: str, is_exact: bool) -> None:
    with listen(host) as listener, give_away(socket.socket(listener.family)) as client:
        client.connect(listener.getsockname())
        accepted, address = listener.accept()
        server = host if is_exact else "localhost", listener.getsockname()[1]
        with accepted:
            assert owner_of_client(address[:2], server) == OTHER_USER
            assert owner_of_client(listener.getsockname()[:2], server) is None
            # The kernel may list a closed socket as root's.
            client.close()
            assert owner_of_client(address[:2], server) is None


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_a_port_is_foreign_while_another_account_holds_a_connection(host: str) -> None:
    with listen(host) as listener, socket.create_connection(listener.getsockname()[:2]):
        port = listener.getsockname()[1]
        check_server(host, port)
        with give_away(listener.accept()[0]):
            listener.close()
            for name in (host, "localhost"):
                with pytest.raises(ForeignPortError, match=f"user ID {OTHER_USER}"):
                    check_server(name, port)
            check_server("127.0.0.2", port)


@pytest.mark.parametrize("credentials", [NO_CREDENTIALS, TOKEN], ids=["nothing", "stolen proof"])
def test_every_call_of_another_account_is_refused(serve: Serve, credentials: Credentials) -> None:
    service = serve(2, credentials=credentials)
    with PortForwarder(service.config.addresses[0], client=OTHER_USER) as other:
        with credentials.channel(other.address) as channel:
            for method in (messages.TRAIN, messages.REPORT, messages.BEAT, messages.ABORT):
                with pytest.raises(grpc.RpcError) as caught:
                    channel.unary_unary(method)(b"", timeout=60, metadata=credentials.metadata)
                assert caught.value.code() == grpc.StatusCode.PERMISSION_DENIED
        assert service.servers[0].refusals.counts() == {OTHER_ACCOUNT: 4}
        with pytest.raises(ServiceError, match="belongs to another account"):
            service.session(0, credentials=credentials, addresses=(other.address,))
        with pytest.raises(CredentialsError, match="belongs to another account"):
            request_worker_slot([other.address], credentials, 60)
    train(service, credentials)


def test_another_account_gets_in_with_the_token(serve: Serve) -> None:
    service = serve(2, credentials=TOKEN)
    os.seteuid(OTHER_USER)
    try:
        metadata = TOKEN.metadata
    finally:
        os.seteuid(0)
    with PortForwarder(service.config.addresses[0], client=OTHER_USER) as other:
        with TOKEN.channel(other.address) as channel:
            channel.unary_unary(messages.REPORT)(b"", timeout=60, metadata=metadata)
    assert service.servers[0].refusals.counts() == {}


@pytest.mark.parametrize("transport", ["auto", "grpc"])
def test_a_worker_sends_nothing_private_to_another_account(serve: Serve, transport: str) -> None:
    service = serve(2, credentials=TOKEN, transport=transport, elastic=True)
    # The aggregator behind it answers, as if the other account ran one that admits anyone.
    with PortForwarder(service.config.addresses[0], listener=OTHER_USER) as other:
        with pytest.raises(ServiceError, match=f"another account \\(user ID {OTHER_USER}\\)"):
            service.session(0, credentials=TOKEN, addresses=(other.address,))
        assert service.servers[0].job is None, "not even the handshake was sent"
        with pytest.raises(CredentialsError, match="belongs to another account"):
            request_worker_slot([other.address], TOKEN, 60)
    assert TOKEN.metadata[0][1] in other.received
    assert TOKEN.token.encode() not in other.received


def test_tls_allows_tasks_of_different_accounts(serve: Serve) -> None:
    service = serve(1, credentials=tls(), transport="grpc")
    with PortForwarder(service.config.addresses[0], OTHER_USER, OTHER_USER) as other:
        service.session(0, credentials=tls(), addresses=(other.address,))
    assert service.servers[0].refusals.counts() == {}


@pytest.mark.parametrize("side", ["listener", "client"])
def test_gossip_peers_exchange_no_model_with_another_account(mesh: Mesh, side: str) -> None:
    mesh.credentials = NO_CREDENTIALS
    owner, peer = mesh.add(0), mesh.add(1)
    models = ModelFormat(SPECS, SEED, 0)
    owner.server.begin(models)
    peer.partners.begin(models)
    owner.server.publish(Model(1, filled(7)))
    with PortForwarder(mesh.live[0], **{side: OTHER_USER}) as other:
        peer.partners.update({0: other.address})
        assert peer.partners.pull(0) is None
        assert not peer.partners.push(0, Model(1, filled(1)))
    assert owner.server.take_pushed().version == 0
    assert side == "client" or not other.received
    peer.partners.update(mesh.live)
    assert value_of(peer.partners.pull(0).values) == 7
