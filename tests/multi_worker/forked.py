"""The client of the fork server, for tests and for the launcher.

The launcher starts its workers itself, so it runs `python forked.py SOCKET SCRIPT ARGUMENTS` as a
proxy. The proxy passes its environment, streams and signals to a forked worker, and exits like it.
"""

import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

_SERVER = Path(__file__).with_name("forkserver.py")
_START_SECONDS = 120.0
_MAX_WORKER_SECONDS = 1200.0


class ForkedProcess:
    """A forked worker, with the methods of `subprocess.Popen` that tests use.

    The server kills the worker when this object is deleted.

    Args:
        address: The path of the server's socket.
        arguments: The path of the script, or "-m" and a module, and its arguments.
        environment: Variables that are added to the server's.
        directory: The working directory.
        streams: The descriptors for stdin, stdout and stderr.
    """

    def __init__(
        self,
        address: str,
        arguments: Sequence[str],
        environment: Mapping[str, str],
        directory: str | Path,
        streams: Sequence[int],
    ) -> None:
        request = {
            "arguments": list(arguments),
            "environment": dict(environment),
            "directory": str(directory),
        }
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._socket.connect(address)
        namespaces = [os.open(f"/proc/self/ns/{k}", os.O_RDONLY) for k in ("pid", "net", "mnt")]
        socket.send_fds(self._socket, [json.dumps(request).encode()], [*streams, *namespaces])
        for fd in namespaces:
            os.close(fd)
        self.pid = self._receive(_START_SECONDS)
        self.returncode: int | None = None

    def poll(self) -> int | None:
        """Returns the exit status, or `None` while the worker runs."""
        with contextlib.suppress(subprocess.TimeoutExpired):
            self.wait(0.0)
        return self.returncode

    def wait(self, timeout: float = 30.0) -> int:
        """Waits until the worker exits, and returns its status."""
        if self.returncode is None:
            self.returncode = self._receive(timeout)
            self._socket.close()
        return self.returncode

    def send_signal(self, number: int) -> None:
        """Sends a signal unless the worker has exited."""
        if self.poll() is None:
            with contextlib.suppress(ProcessLookupError):
                os.kill(self.pid, number)

    def kill(self) -> None:
        """Sends SIGKILL."""
        self.send_signal(signal.SIGKILL)

    def _receive(self, timeout: float) -> int:
        self._socket.settimeout(timeout)
        try:
            answer = self._socket.recv(32)
        except TimeoutError, BlockingIOError:
            raise subprocess.TimeoutExpired("a forked worker", timeout) from None
        except ConnectionResetError:
            answer = b""
        if not answer:
            raise RuntimeError("The fork server has exited. Its error is on stderr.")
        return int(answer)


class ForkServer:
    """Starts and stops the fork server.

    Args:
        environment: The server's environment, which all workers inherit.
        imports_package: Whether the server imports tf_syncdist in addition to TensorFlow.
    """

    def __init__(self, environment: Mapping[str, str], imports_package: bool) -> None:
        # A socket's path is limited to 107 bytes, which TMPDIR alone may exceed.
        self._directory = tempfile.TemporaryDirectory(dir="/tmp")
        self.address = os.path.join(self._directory.name, "socket")
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener:
            listener.bind(self.address)
            listener.listen()
            self._process = subprocess.Popen(
                [sys.executable, _SERVER, str(listener.fileno()), str(int(imports_package))],
                env=dict(environment),
                stdin=subprocess.PIPE,
                # Workers inherit `sys.stdout`, which must not assume a seekable file.
                stdout=subprocess.PIPE,
                pass_fds=[listener.fileno()],
                start_new_session=True,
            )

    def start(
        self, arguments: Sequence[str], environment: Mapping[str, str], directory: Path, log: Path
    ) -> ForkedProcess:
        """Runs a script, and appends its output to `log`. See `ForkedProcess` for the arguments."""
        with log.open("ab") as file, open(os.devnull, "rb") as no_input:
            streams = [no_input.fileno(), file.fileno(), file.fileno()]
            return ForkedProcess(self.address, arguments, environment, directory, streams)

    def proxy_for(self, script: str | Path) -> list[str]:
        """Returns the arguments to give the launcher instead of `script`, to fork its workers."""
        return [__file__, self.address, str(script)]

    def close(self) -> None:
        """Stops the server, which kills its workers."""
        self._process.stdin.close()
        try:
            self._process.wait(10)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._process.stdout.close()
        self._directory.cleanup()


def run_proxy(
    address: str, arguments: Sequence[str], environment: Mapping[str, str], directory: str
) -> int:
    """Runs a forked worker in place of this process, and returns its exit status."""
    forwarded = (signal.SIGINT, signal.SIGTERM)
    signal.pthread_sigmask(signal.SIG_BLOCK, forwarded)  # Until the worker's PID is known.
    worker = ForkedProcess(address, arguments, environment, directory, streams=[0, 1, 2])

    def forward(number: int, _: object) -> None:
        # `send_signal` would read from the socket on which `wait` is blocked.
        with contextlib.suppress(ProcessLookupError):
            os.kill(worker.pid, number)

    for number in forwarded:
        signal.signal(number, forward)
    signal.pthread_sigmask(signal.SIG_UNBLOCK, forwarded)
    status = worker.wait(_MAX_WORKER_SECONDS)
    if status < 0:
        for number in forwarded:
            signal.signal(number, signal.SIG_DFL)
        signal.raise_signal(-status)
    return status


if __name__ == "__main__":
    sys.exit(run_proxy(sys.argv[1], sys.argv[2:], os.environ, os.getcwd()))
