"""Finds out by a connection of its own why a service does not let a worker in.

gRPC says little, and that in the words of its TLS library.
"""

import contextlib
import socket
import ssl
import time
from typing import NamedTuple

from tf_syncdist.cluster.ports import host_of
from tf_syncdist.transport.wire.credentials import Credentials

_SECONDS = 1.5

# A worker may come some seconds before the service.
_FIRST_SECONDS, _PAUSE_SECONDS = 2.0, 1.0

# How an HTTP/2 client begins: with a text, and a frame of settings without any. The server answers
# with a frame of the same type.
_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + b"\0\0\0\4\0\0\0\0\0"
_TYPE, _SETTINGS = 3, 4
_ALERT = b"\x15\x03"

# What the TLS library calls certificates that are for another host or address.
_OTHER_NAME = (62, 64)


class Cause(NamedTuple):
    """Why a worker is not let in, and what to do about it."""

    what: str
    mend: str
    is_lasting: bool = True
    """Whether waiting is in vain, unless something is changed."""


_OTHER_PROGRAM = "End that, or give the job another port in TF_CONFIG."
_SAME_OPTIONS = "Give all tasks the same TLS options; docs/security.md says which."


class Diagnosis:
    """What is found out while a worker waits for a service."""

    def __init__(self, address: str, credentials: Credentials) -> None:
        self._address, self._credentials = address, credentials
        self._next_at = time.monotonic() + _FIRST_SECONDS
        self._is_certain = False
        self.cause: Cause | None = None

    def is_certain(self) -> bool:
        """Returns whether the same lasting cause was found twice; looks only now and then.

        A service that was there before may be about to end.
        """
        if time.monotonic() >= self._next_at and not self._is_certain:
            before, now = self.cause, diagnose(self._address, self._credentials)
            self.cause = now
            self._is_certain = now is not None and now.is_lasting and now == before
            self._next_at = time.monotonic() + _PAUSE_SECONDS
        return self._is_certain


def diagnose(address: str, credentials: Credentials) -> Cause | None:
    """Returns why a service lets nobody in with these credentials; `None` if that is not clear."""
    host, port = host_of(address), int(address.rpartition(":")[2])
    try:
        if credentials.uses_tls:
            return _with_tls(host, port, credentials)
        answer = _answer(host, port)
    except TimeoutError:
        what = "no answer, as from a firewall that drops what comes, or a machine that is off"
        return Cause(what, f"Let all tasks reach port {port} of {host}.", is_lasting=False)
    except OSError:
        # Nobody may listen yet.
        return None
    if answer.startswith(_ALERT) or (not answer and _speaks_tls(host, port)):
        what = "a service with TLS, while this worker has no TLS options"
        return Cause(what, _SAME_OPTIONS)
    return _of_other_program(answer)


def _with_tls(host: str, port: int, credentials: Credentials) -> Cause | None:
    context = credentials.tls_context(serves=False)
    assert context is not None
    context.set_alpn_protocols(["h2"])
    plain = socket.create_connection((host, port), _SECONDS)
    try:
        with plain, context.wrap_socket(plain, server_hostname=host) as encrypted:
            # Who does not like this worker's own certificate says nothing.
            if encrypted.recv(1):
                return None
            if not credentials.tls_cert:
                return Cause("a service that wants to see a certificate", _SAME_OPTIONS)
            what = f"a service that does not accept this worker's {credentials.tls_cert}"
            return Cause(what, "Make another one, which has not expired, with the CA of the job.")
    except ssl.SSLCertVerificationError as error:
        what = f"a certificate that cannot be trusted ({error.verify_message.rstrip('.')})"
        if error.verify_code in _OTHER_NAME:
            kind = "IP" if host.replace(".", "").isdigit() or ":" in host else "DNS"
            mend = f"Make one there with {kind}:{host} in `subjectAltName`; see docs/security.md."
            return Cause(what, mend)
        return Cause(what, _SAME_OPTIONS)
    except ssl.SSLError:
        with contextlib.suppress(OSError):
            answer = _answer(host, port)
            if _is_http2(answer):
                return Cause("a service without TLS, which this worker has", _SAME_OPTIONS)
            return _of_other_program(answer)
    except TimeoutError:
        # It may be busy.
        pass
    return None


def _answer(host: str, port: int) -> bytes:
    """Returns what a server says to an HTTP/2 client; nothing if it says so or is busy."""
    with socket.create_connection((host, port), _SECONDS) as connection:
        with contextlib.suppress(OSError):
            connection.sendall(_PREFACE)
            return connection.recv(64)
    return b""


def _speaks_tls(host: str, port: int) -> bool:
    context = ssl.create_default_context()
    context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
    with contextlib.suppress(OSError), socket.create_connection((host, port), _SECONDS) as plain:
        with context.wrap_socket(plain):
            return True
    return False


def _is_http2(answer: bytes) -> bool:
    return answer[_TYPE : _TYPE + 1] == bytes([_SETTINGS])


def _of_other_program(answer: bytes) -> Cause | None:
    if not answer or _is_http2(answer):
        return None
    said = answer.splitlines()[0][:40]
    return Cause(f"another program, which says {said!r}", _OTHER_PROGRAM)
