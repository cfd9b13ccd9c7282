"""Gives access to the OpenSSL connection behind an `ssl.SSLSocket`.

It calls only public functions of the library that `ssl` has loaded. The one private detail is where
CPython stores the connection's `SSL *`, so unknown interpreters are not supported.
"""

import _ssl
import ctypes
import functools
import platform
import ssl
import sys
import weakref
from ctypes import c_char_p, c_int, c_long, c_ulong, c_void_p
from typing import NamedTuple

# The suite that all TLS 1.3 peers must implement. It has 10 rounds, and OpenSSL's default has 14.
_FASTEST_SUITE = "TLS_AES_128_GCM_SHA256"

# The versions of CPython whose connections start with `_ConnectionFields`.
_KNOWN_PYTHONS = ((3, 14),)
_KNOWN_OPENSSLS = ("OpenSSL 1.1.1", "OpenSSL 3.")

# The result type and the argument types of each function.
_SIGNATURES: dict[str, tuple[type | None, list[type]]] = {
    "BIO_ctrl": (c_long, [c_void_p, c_int, c_long, c_void_p]),
    "BIO_f_buffer": (c_void_p, []),
    "BIO_f_ssl": (c_void_p, []),
    "BIO_free_all": (None, [c_void_p]),
    "BIO_new": (c_void_p, [c_void_p]),
    "BIO_new_socket": (c_void_p, [c_int, c_int]),
    "BIO_push": (c_void_p, [c_void_p, c_void_p]),
    "BIO_read": (c_int, [c_void_p, c_void_p, c_int]),
    "BIO_test_flags": (c_int, [c_void_p, c_int]),
    "ERR_clear_error": (None, []),
    "OpenSSL_version_num": (c_ulong, []),
    "SSL_set_bio": (None, [c_void_p, c_void_p, c_void_p]),
    "SSL_set_ciphersuites": (c_int, [c_void_p, c_char_p]),
    "SSL_set_quiet_shutdown": (None, [c_void_p, c_int]),
}


class _ConnectionFields(ctypes.Structure):
    """What follows the object header in `PySSLSocket` of CPython's Modules/_ssl.c."""

    _fields_ = (("socket_reference", c_void_p), ("ssl", c_void_p))


@functools.cache
def load() -> ctypes.CDLL | None:
    """Returns the OpenSSL of the `ssl` module; `None` if it is unknown or hides its symbols."""
    is_known = sys.implementation.name == "cpython" and sys.version_info[:2] in _KNOWN_PYTHONS
    if not is_known or not ssl.OPENSSL_VERSION.startswith(_KNOWN_OPENSSLS):
        return None
    try:
        library = ctypes.CDLL(_ssl.__file__, use_errno=True)
        for name, signature in _SIGNATURES.items():
            function = getattr(library, name)
            function.restype, function.argtypes = signature
    except AttributeError, OSError:
        return None
    return library if library.OpenSSL_version_num() == ssl.OPENSSL_VERSION_NUMBER else None


def why_unavailable() -> str:
    """Returns why `load` fails, as a clause; empty if it does not."""
    python = f"{platform.python_implementation()} {platform.python_version()}"
    return "" if load() else f"it does not support this {python} with {ssl.OPENSSL_VERSION}"


class NativeConnection(NamedTuple):
    """An `SSL *`, with its library and the Python object that will free it."""

    library: ctypes.CDLL
    owner: object
    pointer: int


def native_connection(connected: ssl.SSLSocket) -> NativeConnection | None:
    """Returns `None` on an unknown interpreter."""
    library = load()
    owner = getattr(connected, "_sslobj", None)
    if library is None or type(owner) is not getattr(_ssl, "_SSLSocket", None):
        return None
    fields = _ConnectionFields.from_address(id(owner) + object.__basicsize__)
    if fields.socket_reference not in map(id, weakref.getweakrefs(connected)):
        return None
    return NativeConnection(library, owner, fields.ssl)


def prefer_fastest_suite(connected: ssl.SSLSocket) -> None:
    """Reorders the TLS 1.3 suites before the handshake, which `ssl` cannot do.

    It never enables a suite that the system's OpenSSL configuration has disabled.
    """
    enabled = connected.context.get_ciphers()
    suites = [suite["name"] for suite in enabled if suite["protocol"] == "TLSv1.3"]
    if _FASTEST_SUITE in suites and (native := native_connection(connected)):
        suites.sort(key=lambda name: name != _FASTEST_SUITE)
        native.library.SSL_set_ciphersuites(native.pointer, ":".join(suites).encode())
