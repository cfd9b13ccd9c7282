"""A read-only HTTP server for the status page, with limits on request count, size and time."""

import base64
import hmac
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

from tf_syncdist.cluster.job_secrets import status_link
from tf_syncdist.cluster.ports import ANY_HOST, is_loopback, listen
from tf_syncdist.cluster.socket_owners import ROOT, owner_of_client
from tf_syncdist.transport.wire.call_guard import OTHER_ACCOUNT, Refusals
from tf_syncdist.transport.wire.credentials import Credentials

# Limits on concurrent requests, on the time to read or answer a request, and on its size.
_MOST_REQUESTS = 32
_REQUEST_SECONDS = 5.0
_MOST_REQUEST_BYTES = 16 * 2**10

_log = logging.getLogger("tf_syncdist")

# Comma-separated host names under which a proxy may request a page that is bound to loopback.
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
    """An HTTP endpoint. If `is_open` is true, it requires no authentication."""

    answer: Callable[[], Answer]
    is_open: bool = False


class StatusServer(http.server.ThreadingHTTPServer):
    """Serves endpoints over HTTP, or over HTTPS if the credentials include a certificate.

    If the job has a token, clients must send it as a bearer token or as the Basic authentication
    password (with any user name). With a CA and no token, they must present a certificate. On
    loopback, a server with neither admits only the job's owner, and every server rejects unknown
    `Host` headers to prevent DNS rebinding.

    For the job's owner, a path that begins with `link_key` replaces the token. Root counts as the
    owner: it can read the token anyway, and runs the port forwarders of containers and of WSL.
    """

    # Neither the server nor open requests may delay the exit of the process.
    daemon_threads = True
    block_on_close = False

    def __init__(
        self,
        host: str,
        port: int,
        credentials: Credentials,
        pages: Mapping[str, Page],
        refusals: Refusals,
        link_key: str = "",
    ) -> None:
        credentials.check_host(host)
        self.credentials = credentials
        self.link_key = link_key
        self.admits_only_owner = credentials.admits_only_owner(host)
        self.pages = pages
        self.refusals = refusals
        self.tls = credentials.tls_context(serves=True)
        if self.tls is not None and self.tls.verify_mode is ssl.CERT_REQUIRED:
            # Health probes have no certificate, and clients with the token do not need one.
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
                f"The status page needs a free port. Received: {host}:{port}, which cannot be "
                f"bound ({e.strerror}). Choose another port with --status_port or the strategy's "
                "`status_port`."
            ) from e
        self.port: int = self.socket.getsockname()[1]
        name = f"[{host}]" if ":" in host else host
        if host in (ANY_HOST, "::"):
            name = socket.gethostname()
        self.url = status_link(name, self.port, link_key, self.tls is not None)
        threading.Thread(target=self.serve_forever, name="tf_syncdist_status", daemon=True).start()

    def process_request(self, request: Any, client_address: Any) -> None:
        if self._free.acquire(blocking=False):
            super().process_request(request, client_address)
        else:
            self.refusals.add(TOO_MANY, f"More than {_MOST_REQUESTS} concurrent requests.")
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
        """Logs an exception from a request handler, except I/O errors such as a disconnect."""
        if not isinstance(sys.exc_info()[1], OSError):
            _log.exception("unexpected error while serving the status page")


class _Request(io.RawIOBase):
    """Reads a request from a socket, enforcing an overall deadline and a size limit."""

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
            # Browsers open speculative connections that they may never use.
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
        """Disables the access log."""

    def log_error(self, format: str, *args: Any) -> None:
        """Counts a slow, oversized or malformed request as refused."""
        text = format % args
        self.server.refusals.add(BAD_REQUEST, f"{text} Client: {self.client_address[0]}.")

    # Routing and authentication.

    def _page(self) -> Answer:
        path = self.path.partition("?")[0]
        key, slash, rest = path[1:].partition("/")
        link_key = self.server.link_key.encode()
        has_key = bool(link_key and slash) and hmac.compare_digest(key.encode(), link_key)
        page = self.server.pages.get(slash + rest if has_key else path)
        if page is None or not page.is_open:
            refusal = self._refusal(has_key)
            if refusal is not None:
                return refusal
        if page is None:
            known = ", ".join(self.server.pages)
            text = f"Unknown path. Use one of {known}.\n"
            return Answer(text.encode(), status=404)
        return page.answer()

    def _refusal(self, has_key: bool) -> Answer | None:
        """Returns the HTTP error for an unauthorized request, or `None` if it is allowed."""
        names, credentials = self.server.names, self.server.credentials
        if names is not None and not _is_for(self.headers.get("Host"), names):
            expected = (
                "The Host header must be localhost, an IP address or, behind a proxy, a name "
                f"listed in the aggregator's environment variable {NAMES_VARIABLE}."
            )
            return self._refuse(403, OTHER_NAME, f"{expected} Received: another name")
        if (has_key or self.server.admits_only_owner) and self._is_from_owner():
            return None
        if self.server.admits_only_owner:
            expected = "Expected a request from the account that has started the job."
            return self._refuse(403, OTHER_ACCOUNT, f"{expected} Received: one from another")
        if credentials.token:
            if credentials.is_token(_shown_token(self.headers.get("Authorization", ""))):
                return None
            expected = (
                "Expected the job's token, as the password of any user or as a bearer token. The "
                "account that has launched the job can open the launcher's link instead."
            )
            answer = self._refuse(401, NO_TOKEN, f"{expected} Received: a wrong token, or none")
            login = {"WWW-Authenticate": 'Basic realm="job", charset="UTF-8"'}
            return answer._replace(headers=login)
        if isinstance(self.connection, ssl.SSLSocket) and credentials.tls_ca:
            if not self.connection.getpeercert():
                expected = "Expected a certificate that the job's CA has signed."
                return self._refuse(403, NO_CERTIFICATE, f"{expected} Received: none")
        return None

    def _is_from_owner(self) -> bool:
        ends = self.client_address[:2], self.connection.getsockname()[:2]
        return owner_of_client(*ends) in (os.geteuid(), ROOT)

    def _refuse(self, status: int, reason: str, text: str) -> Answer:
        self.server.refusals.add(reason, f"{text}, from {self.client_address[0]}.")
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
    """Returns whether a `Host` header is absent, an IP address or one of `names`."""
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
    except ValueError:
        return b""
