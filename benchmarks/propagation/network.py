"""The links of the workers, and the throughput of plain TCP on them."""

import contextlib
import subprocess
import sys
from concurrent import futures

from benchmarks.hosts.namespaces import Hosts

_PROCESS_SECONDS = 20.0

# Sends and receives at once for a while, and prints how many bytes came in per second.
_PROBE = """
import socket, sys, threading, time
address, seconds = sys.argv[1], float(sys.argv[2])
block = bytes(1 << 18)
def send(sock):
    try:
        while True:
            sock.sendall(block)
    except OSError:
        pass
def rate(sock):
    view = memoryview(bytearray(1 << 18))
    counts, begin = [(time.monotonic(), 0)], time.monotonic()
    try:
        while time.monotonic() < begin + seconds and (got := sock.recv_into(view)):
            counts.append((time.monotonic(), counts[-1][1] + got))
    except OSError:
        pass  # The other end was ready first.
    # The first part of the time fills buffers.
    first = next((c for c in counts if c[0] > begin + seconds / 4), counts[0])
    return (counts[-1][1] - first[1]) / max(counts[-1][0] - first[0], 1e-9)
if address:
    sock = socket.create_connection((address, int(sys.argv[3])), 10)
else:
    server = socket.create_server(("0.0.0.0", 0))
    server.settimeout(10)
    print(server.getsockname()[1], flush=True)
    sock = server.accept()[0]
sock.settimeout(10)
threading.Thread(target=send, args=(sock,), daemon=True).start()
print(rate(sock), flush=True)
"""


class Network:
    """One host per worker, and a last one with an unlimited link for the aggregators.

    Attributes:
        hosts: `None` if the job runs on loopback, where the transport limits itself.
        measured: For each bandwidth, the lowest throughput of any link and direction, in Gb/s.
    """

    def __init__(self, hosts: Hosts | None) -> None:
        self.hosts = hosts
        self.measured: dict[float, float] = {}
        self._workers = range(len(hosts.addresses) - 1 if hosts else 0)

    def limit(self, gbps: float) -> None:
        """Sets the bandwidth of every worker's link; 0 is unlimited."""
        for worker in self._workers:
            self.hosts.limit(worker, gbps)

    def measure(self, gbps: float, seconds: float) -> None:
        """Records the throughput at a new bandwidth, with all links in use at once.

        Raises:
            RuntimeError: If no data arrives.
        """
        if not gbps or gbps in self.measured or not self._workers:
            return
        self.limit(gbps)
        with futures.ThreadPoolExecutor(len(self._workers)) as pool:
            probes = [pool.submit(self._probe, worker, seconds) for worker in self._workers]
        self.measured[gbps] = min(probe.result() for probe in probes)

    def _probe(self, worker: int, seconds: float) -> float:
        with contextlib.ExitStack() as stack:
            server = self._start(stack, len(self._workers), "", str(seconds))
            port = server.stdout.readline().strip()
            client = self._start(stack, worker, self.hosts.addresses[-1], str(seconds), port)
            timeout = seconds + _PROCESS_SECONDS
            try:
                rates = [float(end.communicate(timeout=timeout)[0]) for end in (server, client)]
            except (ValueError, subprocess.TimeoutExpired) as error:
                raise RuntimeError(f"A TCP transfer on link {worker} failed: {error}") from error
        return min(rates) * 8e-9

    def _start(
        self, stack: contextlib.ExitStack, host: int, *arguments: str
    ) -> subprocess.Popen[str]:
        command = [*self.hosts.prefix(host), sys.executable, "-c", _PROBE, *arguments]
        process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        stack.callback(process.wait, _PROCESS_SECONDS)
        stack.callback(process.kill)
        return process
