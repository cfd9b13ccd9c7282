"""A worker's client for its gossip peers, which tracks whether each one is responsive.

A failed peer costs one timeout. It is then skipped until it answers a background thread's probe.
"""

import secrets
import threading
from collections.abc import Callable, Mapping

from tf_syncdist.cluster.ports import host_of
from tf_syncdist.errors import CredentialsError
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.models.model_format import ModelFormat, deadline
from tf_syncdist.transport.models.model_holder import Model, answer
from tf_syncdist.transport.wire.credentials import NO_CREDENTIALS, Credentials
from tf_syncdist.transport.wire.message_socket import MessageSocket
from tf_syncdist.transport.wire.messages import WireError

_GREET_SECONDS = 1.0


class Partners:
    """Sends model requests to gossip peers, one at a time.

    A peer has `timeout_seconds` to reply, plus the transfer time.
    """

    def __init__(
        self,
        worker: int,
        timeout_seconds: float = 2.0,
        credentials: Credentials = NO_CREDENTIALS,
        on_notice: Callable[[str], None] = lambda text: None,
    ) -> None:
        self._worker = worker
        self._timeout = timeout_seconds
        self._credentials = credentials
        self._on_notice = on_notice
        self._models: ModelFormat | None = None
        self._lock = threading.Lock()
        self._addresses: dict[int, str] = {}
        # Unresponsive peers, which only the background thread contacts.
        self._silent: set[int] = set()
        # Each peer's last failure, to avoid duplicate log lines.
        self._said: dict[int, str] = {}
        # Persistent connections by worker, each with its address.
        self._connections: dict[int, tuple[str, MessageSocket]] = {}
        # Serial number that deduplicates pushes; random, so that it differs after a restart.
        self._serial = secrets.randbits(62)
        self._ended = threading.Event()
        greet = self._greet_silent
        threading.Thread(target=greet, name="tf_syncdist_greeter", daemon=True).start()

    def begin(self, models: ModelFormat) -> None:
        self._models = models

    def update(self, addresses: Mapping[int, str]) -> None:
        """Updates the gossip peers' addresses from the service's membership list."""
        with self._lock:
            self._addresses = {w: a for w, a in addresses.items() if a}

    def present(self) -> set[int]:
        """Returns this worker and the gossip peers that are not marked as unresponsive."""
        with self._lock:
            return {self._worker, *(self._addresses.keys() - self._silent)}

    def step_of(self, worker: int) -> int | None:
        """Returns how many steps another worker has taken in this training.

        Returns `None` if that worker is unresponsive or has no model of this training.
        """
        _, model = self._ask(worker, pb.CENTER_DESCRIBE)
        return None if model is None else model.version

    def pull(self, worker: int) -> Model | None:
        """Fetches a peer's model; returns `None` if the peer has none or is unresponsive."""
        return self._ask(worker, pb.CENTER_READ)[1]

    def push(self, worker: int, model: Model) -> bool:
        """Sends a model to a peer; returns whether the peer replied."""
        self._serial += 1
        return self._ask(worker, pb.CENTER_MIX, model)[0]

    def close(self) -> None:
        """Aborts pending peer requests and prevents new ones. Thread-safe and idempotent."""
        self._ended.set()
        with self._lock:
            connections = list(self._connections.values())
        for _, connected in connections:
            connected.close()

    # Helpers.

    def _ask(
        self,
        worker: int,
        action: pb.CenterAction,
        pushed: Model | None = None,
        patience: float | None = None,
    ) -> tuple[bool, Model | None]:
        """Sends a request to a peer; returns whether it replied, and any model in the reply."""
        with self._lock:
            address, models = self._addresses.get(worker), self._models
        if address is None or models is None or self._ended.is_set():
            return False, None
        seconds = self._timeout if patience is None else patience
        if action != pb.CENTER_DESCRIBE:
            seconds = models.seconds(seconds)
        is_kept = False
        try:
            connected, is_kept = self._connect(worker, address, seconds)
            with deadline(connected, seconds):
                connected.send(models.request(action, self._serial))
                found = models.receive(connected, with_values=action == pb.CENTER_READ)
                if pushed is not None and found is not None:
                    connected.send(answer(pushed))
                    models.receive(connected, with_values=False)
            return True, found
        except BaseException as e:
            self._disconnect(worker)
            if not isinstance(e, OSError | WireError | CredentialsError):
                raise
            if is_kept and isinstance(e, ConnectionError):
                # The peer may have closed the idle connection just as it was reused.
                return self._ask(worker, action, pushed, patience)
            if not self._ended.is_set():
                # A peer rejects a wrong token or another account by closing the connection.
                is_refused = isinstance(e, ConnectionResetError | BrokenPipeError)
                hint = "; all tasks need the same token and account" if is_refused else ""
                self._give_up(worker, address, (str(e) or type(e).__name__) + hint)
            return False, None

    def _connect(self, worker: int, address: str, seconds: float) -> tuple[MessageSocket, bool]:
        """Returns a connection, and whether it was used before."""
        before, connected = self._connections.get(worker, ("", None))
        if connected is not None and before == address:
            return connected, True
        self._disconnect(worker)
        self._credentials.check_address(address)
        connected = MessageSocket.connect(
            host_of(address),
            int(address.rpartition(":")[2]),
            self._credentials.partner_key(),
            self._credentials.tls_context(serves=False),
            seconds,
        )
        with self._lock:
            self._connections[worker] = (address, connected)
        if self._ended.is_set():
            connected.close()
        return connected, False

    def _disconnect(self, worker: int) -> None:
        with self._lock:
            _, connected = self._connections.pop(worker, ("", None))
        if connected is not None:
            connected.close()

    def _give_up(self, worker: int, address: str, why: str) -> None:
        with self._lock:
            if worker in self._silent:
                return
            self._silent.add(worker)
            is_news = self._said.get(worker) != why
            self._said[worker] = why
        if is_news:
            self._on_notice(
                f"worker {worker} at {address} does not answer worker {self._worker}, which "
                "continues without this peer until it is reachable again "
                f"({' '.join(why.split())[:500]})"
            )

    def _greet_silent(self) -> None:
        while not self._ended.wait(_GREET_SECONDS):
            with self._lock:
                silent = list(self._silent & self._addresses.keys())
            for worker in silent:
                if self._ask(worker, pb.CENTER_DESCRIBE, patience=_GREET_SECONDS)[0]:
                    with self._lock:
                        self._silent.discard(worker)
