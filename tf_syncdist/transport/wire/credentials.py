"""Who may talk to whom: TLS and the job's token, for every channel and every port."""

import binascii
import dataclasses
import hashlib
import hmac
import os
import re
import ssl

import grpc

from tf_syncdist.cluster import socket_owners
from tf_syncdist.cluster.job_secrets import TOKEN_VARIABLE
from tf_syncdist.cluster.ports import host_of, is_loopback
from tf_syncdist.errors import CredentialsError
from tf_syncdist.transport.wire.grpc_options import channel_options

# A key that ends in -bin carries any bytes, so a token may have any characters.
TOKEN_KEY = "tf-syncdist-token-bin"
# Stands for the token on loopback: a user ID, and its signature by the token.
_USER_PROOF = re.compile(rb"(\d{1,10}):[0-9a-f]{64}")

_VARIABLES = {
    "tls_cert": "TF_SYNCDIST_TLS_CERT",
    "tls_key": "TF_SYNCDIST_TLS_KEY",
    "tls_ca": "TF_SYNCDIST_TLS_CA",
    "token": TOKEN_VARIABLE,
}
# Everything is sent in the headers of each call, which gRPC limits to 8 KiB.
_MOST_TOKEN_BYTES = 1024

# gRPC has a TLS library of its own, which takes fewer kinds of keys than Python's, and ends every
# connection without a reason otherwise. All of it follows from object identifiers in a certificate.
_CERTIFICATE = re.compile(rb"-----BEGIN (X509 )?CERTIFICATE-----(.*?)-----END", re.DOTALL)

# RSA, and elliptic curves on P-256 and P-384.
_USABLE_KEYS = (
    bytes.fromhex("06092a864886f70d010101"),
    bytes.fromhex("06072a8648ce3d020106082a8648ce3d030107"),
    bytes.fromhex("06072a8648ce3d020106052b81040022"),
)
_KEY_USAGE = bytes.fromhex("0603551d0f")
# The same with the first of its bits set, behind a mark that it is critical, tags and lengths.
_SIGNS = re.compile(_KEY_USAGE + rb"(\x01\x01\xff)?\x04.\x03..[\x80-\xff]", re.DOTALL)
_EXTENDED_KEY_USAGE = bytes.fromhex("0603551d25")
_SERVER_AUTH = bytes.fromhex("06082b06010505070301")
_CLIENT_AUTH = bytes.fromhex("06082b06010505070302")


@dataclasses.dataclass(frozen=True)
class Credentials:
    """What a process shows to others of its job, and what it demands of them.

    docs/security.md says what the fields are, and which process needs which of them. The `token` is
    the secret itself; `read_token` reads it from a file. Files are read when a channel or a port is
    made. With `insecure`, addresses beyond loopback are allowed without TLS, and the token travels
    there in plain text.
    """

    tls_cert: str = ""
    tls_key: str = ""
    tls_ca: str = ""
    token: str = dataclasses.field(default="", repr=False)
    insecure: bool = False

    @classmethod
    def from_environment(cls, *, insecure: bool = False, **given: str | None) -> Credentials:
        """Returns what is given and, where nothing or `None` is, what the environment says.

        An empty text stands for nothing, in both. There is no variable for `insecure`, since it has
        to be typed.
        """
        found = {name: os.environ.get(variable, "") for name, variable in _VARIABLES.items()}
        found |= {name: os.fspath(value) for name, value in given.items() if value is not None}
        return cls(**found, insecure=insecure)

    @property
    def uses_tls(self) -> bool:
        return bool(self.tls_cert or self.tls_key or self.tls_ca)

    def variables(self) -> dict[str, str]:
        """Returns environment variables from which another process gets the same credentials."""
        # Empty ones too: what this process was told explicitly also holds for its children.
        return {variable: getattr(self, name) for name, variable in _VARIABLES.items()}

    @property
    def metadata(self) -> tuple[tuple[str, bytes], ...]:
        """What each call sends besides its messages: the job's token, or a proof of it.

        Without TLS and `insecure`, calls stay on this machine, where gRPC may reconnect to a port
        that another account has taken. They then carry a proof that works only for this user.
        """
        if not self.token:
            return ()
        sends_token = self.uses_tls or self.insecure
        return ((TOKEN_KEY, self._token() if sends_token else self._user_proof(os.geteuid())),)

    def channel(self, address: str, name: str = "") -> grpc.Channel:
        """Makes a channel to "host:port" that shows and demands what it should.

        Calls need `metadata`. With TLS, the server's certificate must be for the host or, if that
        is a number, for its `name`. It is a `CredentialsError` if a file cannot be used, or the
        token would travel in plain text.
        """
        self.check_address(address)
        options = channel_options()
        if not self.uses_tls:
            return grpc.insecure_channel(address, options)
        if name:
            options = (*options, ("grpc.ssl_target_name_override", name))
        ca, key, cert = self._files(connects=True)
        return grpc.secure_channel(address, grpc.ssl_channel_credentials(ca, key, cert), options)

    def add_port(self, server: grpc.Server, host: str, port: int) -> int:
        """Lets a server listen, with TLS if there is a certificate; returns the port.

        The server also needs a `CallGuard`, which checks the token.

        Raises:
            CredentialsError: If a file cannot be used, or the address is beyond loopback and there
                is neither TLS nor `insecure`.
            OSError: If the port cannot be had.
        """
        self.check_host(host)
        target = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        try:
            if not self.uses_tls:
                return server.add_insecure_port(target)
            ca, key, cert = self._files(serves=True)
            demanded = grpc.ssl_server_credentials([(key, cert)], ca, ca is not None)
            return server.add_secure_port(target, demanded)
        except RuntimeError:
            raise OSError(
                f"Expected a free port. Received: {target}, which cannot be bound."
            ) from None

    def check_address(self, address: str) -> None:
        """Raises a CredentialsError if the token would travel to an address in plain text."""
        if self.token and not (self.uses_tls or self.insecure or is_loopback(host_of(address))):
            raise CredentialsError(
                "Sending the job's token to another machine requires TLS, because a token in plain "
                f"text can be intercepted. Received: a token for {address!r} without `tls_ca`. Set "
                "`tls_ca` (TF_SYNCDIST_TLS_CA), or pass `insecure=True` on a network that you "
                "trust."
            )

    def check_server(self, address: str) -> None:
        """Raises a `ForeignPortError` if a channel without TLS may lead to another account."""
        if not self.uses_tls:
            socket_owners.check_server(host_of(address), int(address.rpartition(":")[2]))

    def partner_key(self) -> bytes:
        """Returns what workers of a job begin with on sockets to one another, as long as a key."""
        return hashlib.sha256(b"tf_syncdist partner" + self._token()).digest() + b"p"

    def check_host(self, host: str) -> None:
        """Raises a CredentialsError if a port at an address would let strangers in."""
        self._token()
        if not (self.uses_tls or self.insecure or is_loopback(host)):
            exposed = ", and the job's token could be intercepted" if self.token else ""
            raise CredentialsError(
                "Expected a loopback address, because without TLS any client that reaches the port "
                f"could join the job{exposed}. Received: host={host!r}. Use 127.0.0.1, pass a "
                "certificate and its key (--tls_cert and --tls_key), or pass --insecure "
                "(insecure=True) on a network that you trust."
            )

    def tls_context(self, serves: bool) -> ssl.SSLContext | None:
        """Returns how plain sockets are encrypted, as over gRPC; `None` if they are not."""
        if not self.uses_tls:
            return None
        self._files(serves=serves, connects=not serves)
        context = self._context(ssl.PROTOCOL_TLS_SERVER if serves else ssl.PROTOCOL_TLS_CLIENT)
        if serves:
            # Nobody reads them where a worker only sends, and its end would look like an error.
            context.num_tickets = 0
        return context

    def admits_only_owner(self, host: str) -> bool:
        """Returns whether a server at `host` has only the user ID by which to judge its clients."""
        return not (self.token or self.tls_ca) and is_loopback(host)

    def is_token(self, shown: bytes) -> bool:
        """Returns whether a client has sent the job's token itself."""
        return hmac.compare_digest(shown, self._token())

    def proven_user(self, shown: bytes) -> int | None:
        """Returns the user ID for which `shown` is a proof of the job's token, or `None`."""
        found = _USER_PROOF.fullmatch(shown)
        if found and hmac.compare_digest(shown, self._user_proof(int(found[1]))):
            return int(found[1])
        return None

    def check(self, *, serves: bool = False, connects: bool = False) -> None:
        """Reads all files, so that what is wrong with them for some purposes is said early."""
        self._token()
        if self.uses_tls:
            self._files(serves, connects)

    # How.

    def _user_proof(self, user: int) -> bytes:
        signature = hmac.digest(self._token(), b"tf_syncdist user %d" % user, "sha256")
        return b"%d:%s" % (user, binascii.hexlify(signature))

    def _token(self) -> bytes:
        # A shell's `$(cat token)` keeps the file's byte-order mark and carriage return.
        token = self.token.removeprefix("\ufeff").encode(errors="surrogateescape").strip()
        if self.token and not token:
            raise CredentialsError(
                f"A token must contain more than white space. Received: token={self.token!r}. "
                "Check the file from which it was read."
            )
        if len(token) > _MOST_TOKEN_BYTES:
            raise CredentialsError(
                f"Expected a token of at most {_MOST_TOKEN_BYTES} bytes. Received: {len(token)} "
                "bytes. Check that the token was not read from the wrong file."
            )
        return token

    def _files(
        self, serves: bool = False, connects: bool = False
    ) -> tuple[bytes | None, bytes | None, bytes | None]:
        """Returns the CA, the key and the certificate, which gRPC can use for these purposes."""
        if bool(self.tls_cert) != bool(self.tls_key) or (serves and not self.tls_cert):
            raise CredentialsError(
                "Expected a certificate and its private key, to serve with TLS or to authenticate "
                f"as a client. Received: tls_cert={self.tls_cert!r}, tls_key={self.tls_key!r}. Set "
                "both (TF_SYNCDIST_TLS_CERT and TF_SYNCDIST_TLS_KEY); docs/security.md shows how "
                "to create them."
            )
        if connects and not self.tls_ca:
            raise CredentialsError(
                "Verifying the aggregator's certificate requires the CA that signed it. Received: "
                f"tls_cert={self.tls_cert!r} without `tls_ca`. Set `tls_ca` (TF_SYNCDIST_TLS_CA)."
            )
        ca, key, cert = map(self._read, ("tls_ca", "tls_key", "tls_cert"))
        self._context(ssl.PROTOCOL_TLS_CLIENT)
        found = cert and objection(cert, serves=serves, connects=connects)
        if found:
            expected, received = found
            raise CredentialsError(
                f"gRPC cannot use this TLS certificate. Expected {expected}. Received: "
                f"tls_cert={self.tls_cert!r}, {received}. Create a new certificate; "
                "docs/security.md has the commands."
            )
        return ca, key, cert

    def _read(self, name: str) -> bytes | None:
        path = getattr(self, name)
        if not path:
            return None
        try:
            with open(path, "rb") as file:
                return file.read()
        except OSError as e:
            raise CredentialsError(
                f"Expected a PEM file. Received: {name}={path!r} ({e.strerror}). Check the path "
                f"({_VARIABLES[name]} may have set it) and the file's permissions."
            ) from e

    def _context(self, protocol: int) -> ssl.SSLContext:
        """Loads the files, about which gRPC would only refuse every connection."""
        context = ssl.SSLContext(protocol)
        expected = "a certificate and its own private key, both as PEM and without a password"
        received = f"tls_cert={self.tls_cert!r}, tls_key={self.tls_key!r}"
        try:
            if self.tls_cert:
                context.load_cert_chain(self.tls_cert, self.tls_key, lambda: "")
            expected, received = "certificates as PEM", f"tls_ca={self.tls_ca!r}"
            if self.tls_ca:
                context.load_verify_locations(self.tls_ca)
                context.verify_mode = ssl.CERT_REQUIRED
        except (ssl.SSLError, ValueError) as e:
            reason = getattr(e, "reason", None) or str(e) or type(e).__name__
            raise CredentialsError(
                f"Expected {expected}. Received: {received}, which cannot be used ({reason})."
            ) from e
        return context


NO_CREDENTIALS = Credentials()
"""Neither TLS nor a token, for the same user on the same machine only."""


def objection(pem: bytes, *, serves: bool, connects: bool) -> tuple[str, str] | None:
    """Returns why gRPC refuses the first of some certificates: what would do, and what it is.

    They are PEM that Python's TLS library has accepted. `None` stands for no objection.
    """
    found = _CERTIFICATE.search(pem)
    data = binascii.a2b_base64(found[2]) if found else b""
    if not any(key in data for key in _USABLE_KEYS):
        return "an RSA key, or an EC key on the curve P-256 or P-384", "a key of another kind"
    if _KEY_USAGE in data and not _SIGNS.search(data):
        what = "one for other purposes (`keyUsage` without digitalSignature)"
        return "a certificate for signatures", what
    if _EXTENDED_KEY_USAGE in data:
        if serves and _SERVER_AUTH not in data:
            what = "one for other purposes (`extendedKeyUsage` without serverAuth)"
            return "a certificate for server authentication", what
        if connects and _CLIENT_AUTH not in data:
            what = "one for servers only (`extendedKeyUsage` without clientAuth)"
            return "a certificate for client authentication", what
    return None
