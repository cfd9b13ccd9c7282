"""What a worker finds at the address of a service, if that is not the service."""

import http.server
import socket
import threading
from collections.abc import Iterator

import pytest

from tf_syncdist.errors import AggregatorUnreachableError
from tf_syncdist.transport.connection.diagnosis import diagnose
from tf_syncdist.transport.connection.reachability import reach
from tf_syncdist.transport.wire.credentials import NO_CREDENTIALS, Credentials

from .test_credentials import tls


@pytest.fixture
def other() -> Iterator[str]:
    """The address of another program, which listens where a service should."""
    with http.server.HTTPServer(("127.0.0.1", 0), http.server.BaseHTTPRequestHandler) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"127.0.0.1:{server.server_port}"
        server.shutdown()


@pytest.mark.parametrize("credentials", [NO_CREDENTIALS, tls()], ids=["plain", "TLS"])
def test_another_program_is_told_from_a_service(other: str, credentials: Credentials) -> None:
    expected = f"at {other}. Cause: another program, which replied .* another port in TF_CONFIG"
    with pytest.raises(AggregatorUnreachableError, match=expected):
        reach(other, 60.0, credentials, "worker 0", lambda: False)


def test_a_service_that_is_not_there_yet_is_waited_for() -> None:
    with socket.socket() as silent:
        silent.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{silent.getsockname()[1]}"
        assert diagnose(address, NO_CREDENTIALS) is None
        silent.listen()
        # As one does that is busy.
        assert diagnose(address, NO_CREDENTIALS) is None
