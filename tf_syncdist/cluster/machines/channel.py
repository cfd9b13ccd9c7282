"""A connection to the agent on one machine: messages over the input and output of `ssh`."""

import contextlib
import json
import queue
import subprocess
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Any

from tf_syncdist.cluster.machines import boot, frames
from tf_syncdist.cluster.machines.frames import BEAT_SECONDS

_BOOT = Path(boot.__file__).read_bytes()
# Nothing is imported from the folder in which a login begins.
BOOT_CODE = f"import sys;sys.path=[p for p in sys.path if p];{boot.WORDS}{len(_BOOT)}))"

# The terminal's signals are for the launcher. While ssh asks something, it heeds Ctrl-C.
_WITHOUT_INTERRUPTS = ("sh", "-c", 'trap "" INT HUP; exec "$@"', "sh")

_END_SECONDS = 5.0

# What ssh adds when a jump host has failed, which has said why before.
_AFTER_THE_CAUSE = ("kex_exchange_identification", "UNKNOWN port 65535", "stdio forwarding failed")


class LostError(ConnectionError):
    """There is no connection to a machine, or no longer; the message says why."""


class Channel:
    """Asks an agent, and hands over what it tells besides.

    Args:
        command: Leads to a Python interpreter on the machine, which runs `BOOT_CODE`.
        first: What `boot.begin` is asked.
        on_event: Called on a thread of its own with what the agent tells unasked.
        has_terminal: Whether `ssh` may ask the user something.
    """

    def __init__(
        self,
        command: Sequence[str],
        first: Mapping[str, Any],
        on_event: Callable[[dict[str, Any], bytes], None],
        has_terminal: bool = False,
    ) -> None:
        self._on_event = on_event
        self._calls: dict[int, Future[dict[str, Any]]] = {}
        self._count = 0
        self._lost: LostError | None = None
        # The last words of ssh, and why this side has given the connection up.
        self._said = self._dropped = ""
        self._unsent: queue.SimpleQueue[bytes | None] = queue.SimpleQueue()
        self._unsent.put(_BOOT + json.dumps(first).encode() + b"\n")
        self._heard_at, self._is_reading = time.monotonic(), True
        self.found: Future[dict[str, Any]] = Future()
        """What `boot.look` has found there, or a `LostError`."""
        self._process = subprocess.Popen(
            [*_WITHOUT_INTERRUPTS, *command] if has_terminal else command,
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            start_new_session=not has_terminal,
        )
        self._threads = [
            threading.Thread(target=act, daemon=True)
            for act in (self._read, self._read_errors, self._write)
        ]
        for thread in self._threads:
            thread.start()

    @property
    def status(self) -> int | None:
        """The exit status of ssh, or of what runs there instead; `None` before the end."""
        return self._process.returncode

    @property
    def silent_seconds(self) -> float:
        """For how long nothing has come, though somebody waits for it."""
        return time.monotonic() - self._heard_at if self._is_reading else 0.0

    def ask(self, what: str, payload: bytes = b"", /, **fields: Any) -> Future[dict[str, Any]]:
        """Returns what the agent will answer, or a `LostError`."""
        self._count += 1
        answer: Future[dict[str, Any]] = Future()
        self._calls[self._count] = answer
        self.tell(what, payload, call=self._count, **fields)
        if self._lost is not None and self._count in self._calls:
            del self._calls[self._count]
            answer.set_exception(self._lost)
        return answer

    def tell(self, what: str, payload: bytes = b"", /, **fields: Any) -> None:
        self._unsent.put(frames.pack(payload, what=what, **fields))

    def drop(self, why: str) -> None:
        """Gives up a connection over which nothing comes any more."""
        self._dropped = why
        self._process.kill()

    def end(self) -> None:
        """Asks the agent to end, and all that runs there."""
        self._unsent.put(None)

    def close(self) -> None:
        """Ends the agent and waits for it, or else leaves it alone, and it ends by itself."""
        self.end()
        if not self.found.done():
            # There is no agent yet, and ssh may wait for the user.
            self.drop("it was closed")
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(_END_SECONDS)
        self._process.kill()
        self._process.wait(_END_SECONDS)
        for thread in self._threads:
            # A master process of ssh may hold the pipes open.
            thread.join(BEAT_SECONDS)

    # How.

    def _write(self) -> None:
        assert self._process.stdin is not None
        with contextlib.suppress(OSError), self._process.stdin as stdin:
            while True:
                try:
                    data = self._unsent.get(timeout=BEAT_SECONDS)
                except queue.Empty:
                    data = frames.pack()
                if data is None:
                    return
                left = memoryview(data)
                while left:
                    left = left[stdin.write(left) :]

    def _read(self) -> None:
        assert self._process.stdout is not None
        number = self._process.stdout.fileno()
        with contextlib.suppress(OSError, ValueError), open(number, "rb", closefd=False) as file:
            for line in file:
                # A login may print something before.
                if line.startswith(boot.MARK):
                    self.found.set_result(json.loads(line[len(boot.MARK) :]))
                    break
            while message := frames.read(file):
                self._heard_at, self._is_reading = time.monotonic(), False
                fields, payload = message
                if "call" in fields:
                    self._calls.pop(fields["call"]).set_result(fields["answer"])
                elif fields:
                    self._on_event(fields, payload)
                self._heard_at, self._is_reading = time.monotonic(), True
        self._give_up()

    def _give_up(self) -> None:
        with contextlib.suppress(subprocess.TimeoutExpired):
            self._process.wait(_END_SECONDS)
        self._threads[1].join(1.0)
        error = self._lost = LostError(self._dropped or self._said or "it was closed")
        if not self.found.done():
            self.found.set_exception(error)
        while self._calls:
            self._calls.popitem()[1].set_exception(error)
        self._on_event({"lost": str(error), "status": self._process.returncode}, b"")

    def _read_errors(self) -> None:
        assert self._process.stderr is not None
        with self._process.stderr as stderr, open(stderr.fileno(), "rb", closefd=False) as file:
            for line in file:
                text = line.decode(errors="replace").strip()
                if text and not (self._said and any(one in text for one in _AFTER_THE_CAUSE)):
                    self._said = text
