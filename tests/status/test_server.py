"""The HTTP server over real sockets: who gets an answer, and what becomes of bad requests."""

import base64
import concurrent.futures
import http.client
import socket
import ssl
import threading
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path

import pytest

from tf_syncdist.errors import CredentialsError
from tf_syncdist.status import server as status_server
from tf_syncdist.status.server import Answer, Page, StatusServer
from tf_syncdist.transport.wire.call_guard import Refusals
from tf_syncdist.transport.wire.credentials import NO_CREDENTIALS, Credentials

from ..other_account import OTHER_USER, PortForwarder, needs_root

CERTIFICATES = Path(__file__).parents[1] / "certificates"
PAGES = {
    "/": Page(lambda: Answer(b"the job")),
    "/healthz": Page(lambda: Answer(b"ok\n"), is_open=True),
}

Serve = Callable[..., StatusServer]


@pytest.fixture
def refusals() -> Refusals:
    return Refusals(lambda text: None)


@pytest.fixture
def serve(refusals: Refusals) -> Iterator[Serve]:
    started = []

    def start(
        credentials: Credentials = NO_CREDENTIALS, pages: Mapping[str, Page] = PAGES, key: str = ""
    ) -> StatusServer:
        started.append(StatusServer("127.0.0.1", 0, credentials, pages, refusals, key))
        return started[-1]

    yield start
    for server in started:
        server.shutdown()
        server.server_close()


def get(
    server: StatusServer | PortForwarder,
    path: str,
    tls: ssl.SSLContext | None = None,
    method: str = "GET",
    **kw,
) -> tuple[int, str]:
    if tls is None:
        connection = http.client.HTTPConnection("127.0.0.1", server.port, timeout=60)
    else:
        connection = http.client.HTTPSConnection("127.0.0.1", server.port, timeout=60, context=tls)
    connection.request(method, path, **kw)
    response = connection.getresponse()
    return response.status, response.read().decode()


def send(server: StatusServer, data: bytes) -> bytes:
    """Sends bytes and returns all that comes back."""
    with socket.create_connection(("127.0.0.1", server.port), timeout=60) as connection:
        connection.sendall(data)
        return b"".join(iter(lambda: connection.recv(4096), b""))


def test_the_link_opens_the_pages_for_the_owner(serve: Serve) -> None:
    server = serve(Credentials(token="secret"), key="k3y")
    assert server.url == f"http://127.0.0.1:{server.port}/k3y/"
    assert get(server, "/k3y/") == (200, "the job")
    assert get(server, "/k3y/healthz") == (200, "ok\n")
    for path in ("/", "//", "/k3y", "/k3/", "/k3yy/", "/x/k3y/"):
        assert get(server, path)[0] == 401
    assert get(server, "/", headers={"Authorization": "Bearer k3y"})[0] == 401


@needs_root
@pytest.mark.parametrize(("token", "refusal"), [("", 403), ("secret", 401)])
def test_another_account_needs_the_token(serve: Serve, token: str, refusal: int) -> None:
    server = serve(Credentials(token=token), key="k3y")
    with PortForwarder(f":{server.port}", client=OTHER_USER) as other:
        assert get(other, "/")[0] == get(other, "/k3y/")[0] == refusal
        assert get(other, "/healthz")[0] == 200
        with_token = get(other, "/", headers={"Authorization": f"Bearer {token}"})
        assert with_token[0] == (200 if token else refusal)


def test_pages_are_found_by_their_paths(serve: Serve) -> None:
    server = serve()
    assert get(server, "/") == (200, "the job")
    assert get(server, "/?since=3") == (200, "the job")
    assert get(server, "/healthz") == (200, "ok\n")
    assert get(server, "/", method="HEAD") == (200, "")
    status, text = get(server, "/<script>")
    assert status == 404 and "/healthz" in text and "script" not in text
    assert get(server, "/", method="POST", body="x")[0] == 501


def test_with_a_token_only_the_probe_answers_a_stranger(serve: Serve, refusals: Refusals) -> None:
    server = serve(Credentials(token="geheim:ß"))
    assert get(server, "/healthz") == (200, "ok\n")
    wrong = ("Bearer geheim", "Basic %", "Basic é")
    for headers in ({}, *({"Authorization": text} for text in wrong)):
        status, text = get(server, "/", headers=headers)
        assert status == 401 and "token" in text
    assert get(server, "/nowhere")[0] == 401
    assert refusals.counts() == {status_server.NO_TOKEN: 5}
    login = base64.b64encode("anybody:geheim:ß".encode()).decode()
    assert get(server, "/", headers={"Authorization": f"Basic {login}"}) == (200, "the job")
    bearer = "Bearer geheim:ß".encode()
    assert get(server, "/", headers={"Authorization": bearer}) == (200, "the job")


def test_with_tls_a_page_wants_the_token_or_else_a_certificate(
    serve: Serve, refusals: Refusals
) -> None:
    ca, own = str(CERTIFICATES / "ca.pem"), ("task.pem", "task.key")
    cert, key = (str(CERTIFICATES / name) for name in own)
    context = ssl.create_default_context(cafile=ca)
    by_certificate = serve(Credentials(cert, key, ca))
    assert get(by_certificate, "/healthz", context) == (200, "ok\n")
    status, text = get(by_certificate, "/", context)
    assert status == 403 and "certificate" in text
    assert refusals.counts() == {status_server.NO_CERTIFICATE: 1}
    by_token = serve(Credentials(cert, key, ca, token="t"))
    headers = {"Authorization": "Bearer t"}
    assert get(by_token, "/", context, headers=headers) == (200, "the job")
    assert get(by_token, "/", context)[0] == 401
    context.load_cert_chain(cert, key)
    assert get(by_certificate, "/", context) == (200, "the job")
    assert get(by_token, "/", context)[0] == 401


def test_on_loopback_it_has_its_own_names_only(
    serve: Serve, refusals: Refusals, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A website's name may lead there, and a browser would let its scripts read the page."""
    monkeypatch.setenv(status_server.NAMES_VARIABLE, "proxy.example, other.example")
    server = serve()
    for name in ("localhost", "LocalHost:80", "127.0.0.1:8080", "[::1]:8080", "other.example:443"):
        assert get(server, "/", headers={"Host": name}) == (200, "the job")
    for name in ("website.example", "127.0.0.1.website.example:80", "[", "proxy.example.x"):
        status, text = get(server, "/", headers={"Host": name})
        assert status == 403 and status_server.NAMES_VARIABLE in text
        assert get(server, "/healthz", headers={"Host": name}) == (200, "ok\n")
    assert refusals.counts() == {status_server.OTHER_NAME: 4}
    assert b" 200 " in send(server, b"GET / HTTP/1.0\r\n\r\n")


def test_a_large_request_is_refused(serve: Serve, refusals: Refusals) -> None:
    server = serve()
    assert b" 431 " in send(server, b"GET / HTTP/1.1\r\n" + b"x" * (2**16 + 1))
    assert refusals.counts() == {status_server.BAD_REQUEST: 1}
    assert get(server, "/") == (200, "the job")


def test_a_slow_request_is_refused(
    serve: Serve, refusals: Refusals, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = serve()
    monkeypatch.setattr(status_server, "_REQUEST_SECONDS", 0.2)
    assert send(server, b"GET / HT") == b""
    assert refusals.counts() == {status_server.BAD_REQUEST: 1}


def test_requests_beyond_the_limit_are_closed(serve: Serve, refusals: Refusals) -> None:
    most = status_server._MOST_REQUESTS
    inside, leave = threading.Semaphore(0), threading.Event()

    def stay() -> Answer:
        inside.release()
        leave.wait(60)
        return Answer(b"at last")

    server = serve(pages={"/": Page(stay)})
    with concurrent.futures.ThreadPoolExecutor(most) as pool:
        waiting = [pool.submit(get, server, "/") for _ in range(most)]
        try:
            assert all(inside.acquire(timeout=60) for _ in waiting)
            with socket.create_connection(("127.0.0.1", server.port), timeout=60) as one_more:
                assert one_more.recv(1) == b""
        finally:
            leave.set()
        assert {one.result(60) for one in waiting} == {(200, "at last")}
    assert refusals.counts() == {status_server.TOO_MANY: 1}


def test_beyond_loopback_it_needs_tls_or_the_users_word(refusals: Refusals) -> None:
    with pytest.raises(CredentialsError, match="loopback"):
        StatusServer("0.0.0.0", 0, NO_CREDENTIALS, PAGES, refusals)
