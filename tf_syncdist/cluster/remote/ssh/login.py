"""One attempt to log in to a host and start its agent, with a record of how far it got."""

import collections
import contextlib
import enum
import json
import os
import re
import signal
import subprocess
import threading
from collections.abc import Callable, Sequence
from typing import Any

from tf_syncdist.cluster.agent import boot, framing
from tf_syncdist.cluster.remote.ssh import exit_notice, ssh_command

MIN_PYTHON = (3, 14)

_EXIT_SECONDS = 5.0
_STDERR_SECONDS = 1.0
_MAX_STDERR_LINES = 50
_MAX_LINE_BYTES = 1 << 20

# An ssh that prompts shares the terminal, whose signals are meant for the launcher. While it is
# prompting, ssh installs its own handler for Ctrl-C.
_IGNORING_TERMINAL_SIGNALS = ("sh", "-c", 'trap "" INT HUP; exec "$@"', "sh")

_AUTHENTICATED = re.compile(r"Authenticated to \S+ (?:\(\[(?P<address>[^]]+)\])?")
_SSH_CHATTER = ("Transferred: ", "Bytes per second: ", "Warning: Permanently added", "Killed by ")

# ssh prints these after the actual cause, if there is one.
_CONSEQUENCES = ("kex_exchange_identification", "UNKNOWN port 65535", "stdio forwarding failed")

# How a handshake ends that sshd has dropped (MaxStartups) or has had no time for.
_DROPPED = re.compile("exchange_identification|banner exchange|Connection (reset|closed) by")
_PERMANENT = re.compile("open failed|Permission denied|Host key|Could not resolve|connect to host")


class LoginStage(enum.IntEnum):
    """The last stage that a login has completed."""

    NONE = enum.auto()
    AUTHENTICATED = enum.auto()
    SHELL_STARTED = enum.auto()
    SETUP_FINISHED = enum.auto()
    INTERPRETER_FOUND = enum.auto()
    INTERPRETER_STARTED = enum.auto()


_STAGE_MARKERS = {
    ssh_command.SHELL_MARKER: LoginStage.SHELL_STARTED,
    ssh_command.SETUP_MARKER: LoginStage.SETUP_FINISHED,
    ssh_command.FOUND_MARKER: LoginStage.INTERPRETER_FOUND,
}


class Login:
    """The process of one login: ssh, or the agent itself on the launcher's host.

    Args:
        command: A command from `ssh_command`.
        interactive: Whether ssh may prompt on the terminal.
        on_authenticated: Called, possibly repeatedly, once the ssh handshake is complete.

    Attributes:
        stage: How far the login has got.
        timed_out: Whether it was killed because it took too long.
        server_address: The address to which ssh connected; "" behind a proxy.
        python_version: Major and minor version, once the interpreter has started.
    """

    def __init__(
        self, command: Sequence[str], interactive: bool, on_authenticated: Callable[[], None]
    ) -> None:
        self.stage = LoginStage.NONE
        self.timed_out = False
        self.server_address = ""
        self.python_version: tuple[int, ...] = ()
        self._interactive = interactive
        self._on_authenticated = on_authenticated
        self._notifier: subprocess.Popen[bytes] | None = None
        self._stage_lock = threading.Lock()
        self._stderr: collections.deque[str] = collections.deque(maxlen=_MAX_STDERR_LINES)
        self._process = subprocess.Popen(
            [*_IGNORING_TERMINAL_SIGNALS, *command] if interactive else command,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=not interactive,
        )
        assert self._process.stdin and self._process.stdout
        self.stdin, self.stdout = self._process.stdin, self._process.stdout
        self._stderr_reader = threading.Thread(target=self._read_stderr, daemon=True)
        self._stderr_reader.start()

    @property
    def stderr(self) -> str:
        """The last lines of the error output; only those since authentication, if it succeeded."""
        return "\n".join(self._stderr.copy())

    @property
    def last_error(self) -> str:
        """The line of the error output that best explains a failure, or ""."""
        lines = self.stderr.splitlines()
        causes = [line for line in lines if not any(text in line for text in _CONSEQUENCES)]
        return (causes or lines or [""])[-1].removeprefix("ssh: ")

    @property
    def was_dropped(self) -> bool:
        """Whether a busy server dropped the handshake, so that a retry may succeed."""
        is_dropped = _DROPPED.search(self.stderr) and not _PERMANENT.search(self.stderr)
        return self.stage is LoginStage.NONE and bool(is_dropped)

    @property
    def was_denied(self) -> bool:
        """Whether the host has rejected the user's credentials."""
        return self.stage is LoginStage.NONE and "Permission denied" in self.stderr

    def start_agent(self, request: boot.BootRequest, seconds: float) -> boot.HostFacts | None:
        """Returns the host's facts, or `None` if the login failed or took over `seconds`."""
        return self._boot(request, seconds)

    def attach(self, socket_name: str, seconds: float) -> bool | None:
        """Returns whether the agent still runs, or `None` like `start_agent`."""
        return self._boot(socket_name, seconds)

    def notify_on_exit(self) -> None:
        """Makes the agent stop its tasks at once if the launcher is killed."""
        # The connection may just have closed. Without the notice, the agent's timeout applies.
        with contextlib.suppress(OSError, ValueError):
            self._notifier = exit_notice.start_notifier(self.stdin)

    def _boot(self, request: boot.BootRequest | str, seconds: float) -> Any:
        timer = threading.Timer(seconds, self._time_out)
        timer.daemon = True
        timer.start()
        try:
            return self._read_answer(request)
        except OSError:
            return None
        finally:
            timer.cancel()

    def kill(self) -> None:
        """Kills the process, with the ssh processes of its jump hosts where possible."""
        if self._interactive:
            self._process.kill()
        elif self._process.returncode is None:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(self._process.pid, signal.SIGKILL)

    def finish(self) -> None:
        """Waits for the process to end, kills it if it does not, and collects its error output."""
        if self._notifier is not None:
            self._notifier.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._notifier.wait(_EXIT_SECONDS)
        try:
            self._process.wait(_EXIT_SECONDS)
        except subprocess.TimeoutExpired:
            self.kill()
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(_EXIT_SECONDS)
        # A ControlMaster process may keep the pipe open.
        self._stderr_reader.join(_STDERR_SECONDS)

    def discard(self) -> None:
        """Like `finish`, for a login that has not reached an agent; also closes the pipes."""
        self.stdin.close()
        self.finish()
        self.stdout.close()

    def _read_answer(self, request: boot.BootRequest | str) -> Any:
        while line := self.stdout.readline(_MAX_LINE_BYTES):
            if line.startswith(boot.FACTS_MARKER):
                return json.loads(line.removeprefix(boot.FACTS_MARKER))
            text = line.decode(errors="replace").strip()
            _, is_python, version = text.partition(ssh_command.PYTHON_MARKER)
            if not is_python:
                # Any output proves authentication, which a multiplexed ssh does not report.
                self._reach(_STAGE_MARKERS.get(text, LoginStage.AUTHENTICATED))
                continue
            self._reach(LoginStage.INTERPRETER_STARTED)
            self.python_version = tuple(map(int, version.split(".")))
            if self.python_version < MIN_PYTHON:
                self.kill()
                break
            data = ssh_command.BOOT_SOURCE + json.dumps(request).encode() + b"\n"
            framing.write_all(self.stdin.fileno(), data)
        return None

    def _reach(self, stage: LoginStage) -> None:
        with self._stage_lock:
            self.stage = max(self.stage, stage)
        self._on_authenticated()

    def _time_out(self) -> None:
        self.timed_out = True
        self.kill()

    def _read_stderr(self) -> None:
        assert self._process.stderr
        with self._process.stderr as stderr:
            while line := stderr.readline(_MAX_LINE_BYTES):
                text = line.decode(errors="replace").strip()
                if match := _AUTHENTICATED.match(text):
                    self.server_address = match["address"] or ""
                    self._stderr.clear()
                    self._reach(LoginStage.AUTHENTICATED)
                elif text and not text.startswith(_SSH_CHATTER):
                    self._stderr.append(text[:500])
