"""A connection to the agent of one host: logs in, with retries, then exchanges typed messages.

If the connection breaks or stalls while the job runs, the channel logs in again and attaches to the
same agent. Waiting would not do: TCP's backoff can double the length of an outage.
"""

import contextlib
import itertools
import random
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future
from typing import Any

from tf_syncdist.cluster import private_socket
from tf_syncdist.cluster.agent import boot, protocol
from tf_syncdist.cluster.agent.message_stream import MessageStream, StreamConnection
from tf_syncdist.cluster.remote.ssh.connection_sharing import without_sharing
from tf_syncdist.cluster.remote.ssh.login import Login

# By default, sshd starts to drop connections at 10 unauthenticated ones (MaxStartups), and all
# connections may pass through one jump host.
_MAX_HANDSHAKES = 8
_handshakes = threading.BoundedSemaphore(_MAX_HANDSHAKES)

_FIRST_RETRY_SECONDS = 0.25
_MAX_RETRY_SECONDS = 4.0
_POLL_SECONDS = 0.1
_CLOSE_SECONDS = 5.0

# A connection counts as stalled after this long without a heartbeat.
_STALLED_SECONDS = 4 * protocol.HEARTBEAT_SECONDS
# The pause between two attempts to reattach. sshd penalizes clients that fail to authenticate.
_REATTACH_PAUSE_SECONDS, _DENIED_PAUSE_SECONDS = 1.0, 30.0
# The launcher waits this much longer than an agent, so that the tasks of a lost host have got
# SIGTERM before the launcher restarts them or exits.
_MARGIN_SECONDS = 2.0


class HostLostError(ConnectionError):
    """The connection to a host has failed or ended; the message says why."""


class AgentError(Exception):
    """An agent could not execute a request. `errno` is that of the underlying `OSError`."""

    def __init__(self, message: str, errno: int | None) -> None:
        super().__init__(message)
        self.errno = errno


class Channel:
    """Connects in the background. Messages that are sent meanwhile are queued.

    Args:
        command: A command from `ssh_command`.
        request: The request for `boot.py`.
        timeout_seconds: Time for the login with its retries, not counting waits for other hosts.
        on_event: Receives the agent's events, on a background thread.
        interactive: Whether ssh may prompt on the terminal.
        is_reconnect: Whether an earlier ssh connection to the host was lost.

    Attributes:
        facts: Resolves to the host's facts, or to a `HostLostError` if the login fails.
        is_interactive: Whether ssh may prompt.
        login: The latest attempt to start the agent, or the login that has replaced it.
        reattachments: How often a new login has replaced the connection.
        lost: Why the connection has ended; "" until then. No event follows once it is set.
        shutdown_at: When the agent announced that it is shutting down; `None` until then.
    """

    def __init__(
        self,
        command: Sequence[str],
        request: boot.BootRequest,
        timeout_seconds: float,
        on_event: Callable[[protocol.TaskEvent], None],
        interactive: bool = False,
        is_reconnect: bool = False,
    ) -> None:
        self.facts: Future[boot.HostFacts] = Future()
        self.login: Login | None = None
        self.lost = ""
        self.shutdown_at: float | None = None
        self.reattachments = 0
        self.is_interactive = interactive
        self._command = command
        self._is_reconnect = is_reconnect
        # After an outage, a shared connection may be the broken one. But it is the only way to a
        # host or a jump host that asks for a password or a second factor.
        self._needs_sharing = False
        self._on_event = on_event
        self._held: list[protocol.Command] | None = None
        self._lock = threading.Lock()
        self._numbers = itertools.count()
        self._pending: dict[int, Future[Any]] = {}
        self._stream = MessageStream(self._dispatch)
        self._dropped = threading.Event()
        self._drop_reason = ""
        self._login_seconds = timeout_seconds
        self._silence_seconds = request["silence_seconds"] + _MARGIN_SECONDS
        self._socket_name = private_socket.new_name()
        self._attach_command: Sequence[str] = ()
        self._attach_login: Login | None = None
        self._thread = threading.Thread(
            target=self._run, args=(request, timeout_seconds), daemon=True
        )
        self._thread.start()

    @property
    def silent_seconds(self) -> float:
        """How long the channel has been waiting for the agent's next message."""
        since = self._stream.received_at
        return 0.0 if since is None or self.lost else time.monotonic() - since

    @property
    def last_working_at(self) -> float | None:
        """When the agent was last known to be able to run tasks; `None` if it never was."""
        return self._stream.received_at if self.shutdown_at is None else self.shutdown_at

    def call[ReplyT](self, request: protocol.AgentRequest[ReplyT]) -> Future[ReplyT]:
        """Sends a request. The future may raise `AgentError` or `HostLostError`."""
        reply: Future[ReplyT] = Future()
        with self._lock:
            if self.lost:
                reply.set_exception(HostLostError(self.lost))
                return reply
            number = next(self._numbers)
            self._pending[number] = reply
        self._stream.send(protocol.AgentCall(number, request))
        return reply

    def send(self, command: protocol.Command) -> None:
        """Sends a command, unless the connection has ended."""
        with self._lock:
            if self._held is not None:
                self._held.append(command)
            elif not self.lost:
                self._stream.send(command)

    @property
    def is_ready(self) -> bool:
        """Whether commands reach the agent without waiting for the login or for `release`."""
        return self.facts.done() and self._held is None

    def hold(self) -> None:
        """Keeps later commands back until `release`. Requests are still sent."""
        self._held = []

    def release(self) -> None:
        with self._lock:
            for command in self._held or ():
                self._stream.send(command)
            self._held = None

    def allow_reattach(self, command: Sequence[str]) -> None:
        """Makes the agent survive a broken connection, which `command` then replaces."""
        with self._lock:
            if self.login is not None and not self.lost:
                self._stream.send(protocol.AllowReattach(self._socket_name))
                self.login.notify_on_exit()
                self._attach_command = command

    def drop(self, reason: str) -> None:
        """Aborts the connection or the login."""
        with self._lock:
            self._drop_reason = self._drop_reason or reason
            self._dropped.set()
            for login in filter(None, (self.login, self._attach_login)):
                login.kill()

    def begin_close(self) -> None:
        """Asks the agent to stop its tasks and end, without waiting for that."""
        self._stream.finish("the job has ended")
        if not self.facts.done():
            self.drop("the login was cancelled")

    def close(self) -> None:
        """Ends the agent. An unreachable agent ends by itself when it misses the heartbeats."""
        self.begin_close()
        self._thread.join(_CLOSE_SECONDS)
        self.drop("the connection was closed")
        self._thread.join(_CLOSE_SECONDS)

    def _run(self, request: boot.BootRequest, timeout_seconds: float) -> None:
        reason = ""
        try:
            facts = self._log_in(request, timeout_seconds)
            if facts is not None and self.login is not None:
                self.facts.set_result(facts)
                self._exchange(self.login)
        except OSError as error:
            reason = f"cannot run {self._command[0]}: {error.strerror}"
        finally:
            self._fail(reason)

    def _log_in(self, request: boot.BootRequest, seconds: float) -> boot.HostFacts | None:
        pause = _FIRST_RETRY_SECONDS
        while True:
            is_unshared = self._is_reconnect and not self._needs_sharing
            with self._handshake_slot() as release_slot:
                started_at = time.monotonic()
                command = without_sharing(self._command) if is_unshared else self._command
                with self._lock:
                    if self._dropped.is_set():
                        return None
                    self.login = login = Login(command, self.is_interactive, release_slot)
                facts = login.start_agent(request, seconds)
            if facts is not None:
                return facts
            login.discard()
            seconds -= time.monotonic() - started_at + pause
            if is_unshared and login.was_denied:
                self._needs_sharing = True
            elif not login.was_dropped or seconds < _MAX_RETRY_SECONDS:
                return None
            # The jitter keeps dropped connections from returning all at once.
            self._dropped.wait(pause * random.SystemRandom().uniform(0.5, 1.5))
            pause = min(2 * pause, _MAX_RETRY_SECONDS)

    @contextlib.contextmanager
    def _handshake_slot(self) -> Iterator[Callable[[], None]]:
        """Limits concurrent ssh handshakes; yields a function that frees the slot early.

        The wait is bounded, because every holder of a slot has a deadline.
        """
        is_held = False
        while not is_held and not self._dropped.is_set():
            is_held = _handshakes.acquire(timeout=_POLL_SECONDS)
        once = threading.Lock()

        def release() -> None:
            if is_held and once.acquire(blocking=False):
                _handshakes.release()

        try:
            yield release
        finally:
            release()

    def _exchange(self, login: Login) -> None:
        """Keeps the stream connected until the agent ends or stays unreachable."""
        connection = self._stream.connect(login.stdout, login.stdin)
        next_attempt_at = 0.0
        try:
            while not self._has_ended(connection):
                if (
                    self._attach_command
                    and _is_broken(connection)
                    and time.monotonic() >= next_attempt_at
                ):
                    if replacement := self._attach(connection):
                        connection = self._stream.connect(replacement.stdout, replacement.stdin)
                        login.kill()
                        login.finish()
                        self.login = login = replacement
                        self.reattachments += 1
                    is_denied = self._attach_login is not None and self._attach_login.was_denied
                    is_hopeless = is_denied and self._needs_sharing
                    self._needs_sharing |= is_denied
                    pause = _DENIED_PAUSE_SECONDS if is_hopeless else _REATTACH_PAUSE_SECONDS
                    next_attempt_at = time.monotonic() + pause
                self._dropped.wait(_POLL_SECONDS)
        finally:
            self._stream.finish("the connection was closed")
            login.finish()

    def _has_ended(self, connection: StreamConnection) -> bool:
        """Returns whether the agent is gone; drops the connection if its time is up."""
        if self._stream.end_reason or (connection.has_ended.is_set() and not self._attach_command):
            return True
        if self._stream.received_at is None and connection.silent_seconds > self._login_seconds:
            self.drop("the agent has not started")
        elif self.silent_seconds > self._silence_seconds:
            cause = self._attach_login.last_error if self._attach_login else ""
            silence = f"no heartbeat for {self.silent_seconds:.0f} s"
            self.drop(f"{silence}; {cause}" if cause else silence)
        return self._dropped.is_set()

    def _attach(self, previous: StreamConnection) -> Login | None:
        """Tries once to reach the running agent with a new login."""
        with self._handshake_slot() as release_slot:
            command = self._attach_command
            if not self._needs_sharing:
                command = without_sharing(command)
            with self._lock:
                if self._dropped.is_set() or not _is_broken(previous):
                    return None
                self._attach_login = login = Login(command, False, release_slot)
            seconds = min(self._login_seconds, self._silence_seconds - self.silent_seconds)
            is_running = login.attach(self._socket_name, seconds)
        if is_running:
            login.notify_on_exit()
            return login
        login.discard()
        if is_running is not None and _is_broken(previous):
            self.drop(self._stream.end_reason or "the agent has ended")
        return None

    def _dispatch(self, message: protocol.ToLauncher) -> None:
        if isinstance(message, protocol.AgentReply):
            self._pending.pop(message.number).set_result(message.value)
        elif isinstance(message, protocol.AgentRefusal):
            error = AgentError(message.message, message.errno)
            self._pending.pop(message.number).set_exception(error)
        elif isinstance(message, protocol.ShuttingDown):
            self.shutdown_at = time.monotonic()
        else:
            self._on_event(message)

    def _fail(self, reason: str) -> None:
        if self.login is not None:
            reason = reason or ("no answer" if self.login.timed_out else self.login.last_error)
        self._stream.stop_delivery(reason or "the connection was closed")
        with self._lock:
            self.lost = self._drop_reason or self._stream.end_reason
        if not self.facts.done():
            self.facts.set_exception(HostLostError(self.lost))
        while self._pending:
            self._pending.popitem()[1].set_exception(HostLostError(self.lost))


def _is_broken(connection: StreamConnection) -> bool:
    return connection.has_ended.is_set() or connection.silent_seconds > _STALLED_SECONDS
