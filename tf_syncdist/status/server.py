"""A small HTTP server beside the service: few threads, short requests, and nothing but reading."""

import base64
import binascii
import http.client
import http.server
import io
import ipaddress
import logging
import os
import re
import socket
import ssl
import sys
import threading
import time
from collections.abc import Callable, Container, Mapping
from typing import Any, NamedTuple

from tf_syncdist.cluster.ports import ANY_HOST, is_loopback, listen
from tf_syncdist.transport.wire.call_guard import Refusals
from tf_syncdist.transport.wire.credentials import TOKEN_KEY, Credentials

# So many requests are answered at a time, each of which may take so long to come and to leave.
_MOST_REQUESTS = 32
_REQUEST_SECONDS = 5.0
_MOST_REQUEST_BYTES = 16 * 2**10

_log = logging.getLogger("tf_syncdist")

# Names, with commas between them, by which a proxy may ask for a page that is on loopback.
NAMES_VARIABLE = "TF_SYNCDIST_STATUS_NAMES"

OTHER_NAME = "page asked for by a name that is not its own"
NO_TOKEN = "page asked for without the job's token"
NO_CERTIFICATE = "page asked for without a certificate"
BAD_REQUEST = "request that is too slow or too large"
TOO_MANY = "request while there were too many"


class Answer(NamedTuple):
    body: bytes
    content_type: str = "text/plain; charset=utf-8"
    status: int = 200
    headers: Mapping[str, str] = {}


class Page(NamedTuple):
    """A path that can be asked for, by everybody who reaches the port if it is open."""

    answer: Callable[[], Answer]
    is_open: bool = False


class StatusServer(http.server.ThreadingHTTPServer):
    """Serves pages over HTTP, or HTTPS where the credentials have a certificate.

    With a token, a page wants it: as the password of HTTP's own login (the user's name does not
    matter) or as a bearer token. With a CA and no token, it wants a certificate. On loopback it
    refuses names that are not its own, because a website may let its name lead there, and would be
    shown the job by the browser of somebody on this machine.
    """

    # Nobody waits for readers, nor for the server: both end with the process.
    daemon_threads = True
    block_on_close = False

    def __init__(
        self,
        host: str,
        port: int,
        credentials: Credentials,
        pages: Mapping[str, Page],
        refusals: Refusals,
    ) -> None:
        credentials.check_host(host)
        self.credentials = credentials
        self.pages = pages
        self.refusals = refusals
        self.tls = credentials.tls_context(serves=True)
        if self.tls is not None and self.tls.verify_mode is ssl.CERT_REQUIRED:
            # Probes have no certificate, and people who have the token should not need one.
            self.tls.verify_mode = ssl.CERT_NONE if credentials.token else ssl.CERT_OPTIONAL
        self._free = threading.Semaphore(_MOST_REQUESTS)
        self.names: set[str] | None = None
        if is_loopback(host):
            more = re.findall(r"[^\s,]+", os.environ.get(NAMES_VARIABLE, "").lower())
            self.names = {"localhost", host, socket.gethostname().lower(), *more}
        super().__init__((host, port), _Handler, bind_and_activate=False)
        self.socket.close()
        try:
            self.socket = listen(host, port, _MOST_REQUESTS)
        except OSError as e:
            raise OSError(
                f"Expected a free port for the job's page. Received: {host}:{port}, which cannot "
                f"be bound ({e.strerror}). Give another one (--status_port, or `status_port` of "
                "the strategy)."
            ) from e
        self.port: int = self.socket.getsockname()[1]
        name = f"[{host}]" if ":" in host else host
        if host in (ANY_HOST, "::"):
            name = socket.gethostname()
        self.url = f"{'http' if self.tls is None else 'https'}://{name}:{self.port}/"
        threading.Thread(target=self.serve_forever, name="tf_syncdist_status", daemon=True).start()

    def process_request(self, request: Any, client_address: Any) -> None:
        if self._free.acquire(blocking=False):
            super().process_request(request, client_address)
        else:
            self.refusals.add(TOO_MANY, f"Expected at most {_MOST_REQUESTS} requests at a time.")
            self.shutdown_request(request)

    def finish_request(self, request: Any, client_address: Any) -> None:
        request.settimeout(_REQUEST_SECONDS)
        try:
            if self.tls is None:
                super().finish_request(request, client_address)
            else:
                with self.tls.wrap_socket(request, server_side=True) as encrypted:
                    super().finish_request(encrypted, client_address)
        finally:
            self._free.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Says what went wrong here; a browser that went away is no event."""
        if not isinstance(sys.exc_info()[1], OSError):
            _log.exception("while answering a request for the job's page")


class _Request(io.RawIOBase):
    """What comes of a request in time, however few bytes come at once, and up to a size."""

    def __init__(self, connection: socket.socket) -> None:
        self._connection = connection
        self._give_up_at = time.monotonic() + _REQUEST_SECONDS
        self._left = _MOST_REQUEST_BYTES

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        if not self._left:
            raise http.client.LineTooLong("request")
        self._connection.settimeout(max(0.001, self._give_up_at - time.monotonic()))
        try:
            count = self._connection.recv_into(buffer, min(len(buffer), self._left))
        except TimeoutError:
            if self._left < _MOST_REQUEST_BYTES:
                raise
            # Browsers keep connections ready that they may never use.
            return 0
        finally:
            self._connection.settimeout(_REQUEST_SECONDS)
        self._left -= count
        return count


class _Handler(http.server.BaseHTTPRequestHandler):
    server: StatusServer
    server_version = "tf_syncdist"
    sys_version = ""
    error_content_type = "text/plain; charset=utf-8"
    error_message_format = "%(message)s\n"

    def setup(self) -> None:
        super().setup()
        self.rfile = io.BufferedReader(_Request(self.connection))

    def do_GET(self) -> None:
        self._answer(self._page())

    do_HEAD = do_GET

    def log_message(self, format: str, *args: Any) -> None:
        """Writes no line for each request."""

    def log_error(self, format: str, *args: Any) -> None:
        """Is told of requests that are too slow, too large or none at all."""
        text = format % args
        self.server.refusals.add(BAD_REQUEST, f"{text} It came from {self.client_address[0]}.")

    # How.

    def _page(self) -> Answer:
        path = self.path.partition("?")[0]
        page = self.server.pages.get(path)
        if page is None or not page.is_open:
            refusal = self._refusal()
            if refusal is not None:
                return refusal
        if page is None:
            known = ", ".join(self.server.pages)
            text = f"Expected one of {known}. Received: another path.\n"
            return Answer(text.encode(), status=404)
        return page.answer()

    def _refusal(self) -> Answer | None:
        """Returns what a stranger is told; `None` if it is none."""
        names, credentials = self.server.names, self.server.credentials
        if names is not None and not _is_for(self.headers.get("Host"), names):
            expected = (
                "Expected localhost, an IP address or a name in the service's environment variable "
                f"{NAMES_VARIABLE}, which is for proxies."
            )
            return self._refuse(403, OTHER_NAME, f"{expected} Received: another name")
        if credentials.token:
            shown = _shown_token(self.headers.get("Authorization", ""))
            if credentials.accepts([(TOKEN_KEY, shown)]):
                return None
            expected = "Expected the job's token, as the password of any user or as a bearer token."
            answer = self._refuse(401, NO_TOKEN, f"{expected} Received: another one, or none")
            login = {"WWW-Authenticate": 'Basic realm="job", charset="UTF-8"'}
            return answer._replace(headers=login)
        if isinstance(self.connection, ssl.SSLSocket) and credentials.tls_ca:
            if not self.connection.getpeercert():
                expected = "Expected a certificate that the job's CA has signed."
                return self._refuse(403, NO_CERTIFICATE, f"{expected} Received: none")
        return None

    def _refuse(self, status: int, reason: str, text: str) -> Answer:
        self.server.refusals.add(reason, f"{text}, of {self.client_address[0]}.")
        return Answer(f"{text}.\n".encode(), status=status)

    def _answer(self, answer: Answer) -> None:
        self.send_response(answer.status)
        self.send_header("Content-Type", answer.content_type)
        self.send_header("Content-Length", str(len(answer.body)))
        self.send_header("Cache-Control", "no-store")
        self.send_header("X-Content-Type-Options", "nosniff")
        for name, value in answer.headers.items():
            self.send_header(name, value)
        self.end_headers()
        if self.command != "HEAD":
            self.wfile.write(answer.body)


def _is_for(host: str | None, names: Container[str]) -> bool:
    """Returns whether a request's `Host` is an IP address, one of some names, or not there."""
    if host is None:
        return True
    name = re.sub(r":\d*$", "", host.strip().lower())
    try:
        return name in names or bool(ipaddress.ip_address(name.strip("[]")))
    except ValueError:
        return False


def _shown_token(authorization: str) -> bytes:
    """Returns the token in a request's `Authorization`; empty if there is none."""
    scheme, _, value = authorization.strip().partition(" ")
    if scheme.lower() == "bearer":
        return value.strip().encode("latin-1")
    if scheme.lower() != "basic":
        return b""
    try:
        return base64.b64decode(value, validate=True).partition(b":")[2]
    except binascii.Error:
        return b""
