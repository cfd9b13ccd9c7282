"""The aggregation service as a process: a child of worker 0, or in place of a `ps` task."""

import contextlib
import os
import pathlib
import select
import signal
import subprocess
import sys
import threading
import time
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import NoReturn

from tf_syncdist.cluster.child_process import end
from tf_syncdist.cluster.ports import ANY_HOST, listening_host
from tf_syncdist.cluster.roles import ClusterRole
from tf_syncdist.errors import AggregatorUnreachableError, ClusterConfigError, SyncDistError

_POLL_SECONDS = 0.2

# A service that dies so often within a minute is not going to live.
_MOST_STARTS = 20
_MINUTE = 60.0


# Buffers in huge pages: measured, 5 % of the time of an exchange over gRPC.
# One thread for linear algebra: predictions of run-times are small, and took 1 ms in place of 6 ms
# where workers computed on the same cores.
_DEFAULTS = {"GLIBC_TUNABLES": "glibc.malloc.hugetlb=1", "OPENBLAS_NUM_THREADS": "1"}

_SLURM_ADVICE = ' Under Slurm, reserve free ports for each step; see "Ports" in docs/platforms.md.'

UNFINISHED_STATUS = 75
"""Exit status of a `ps` task whose workers have all gone before any of them was done.

They may be started again, and so should it. In sysexits.h it stands for "try again later".
"""


def environment(variables: Mapping[str, str] | None = None) -> dict[str, str]:
    """Returns the environment for a `program` of this package; what the user has set stays.

    Credentials are among the `variables` that are added to that of this process. They must not
    stand on a command line, where every user of the machine can read them.
    """
    return {**_DEFAULTS, **os.environ, **(variables or {})}


def restart_in_service_environment() -> None:
    """Begins this program anew if its environment lacks something."""
    wanted = environment()
    if wanted != dict(os.environ):
        os.execve(sys.executable, sys.orig_argv, wanted)


def program(module: str) -> list[str]:
    """Returns the command that runs a module of this very package; arguments may follow."""
    return [sys.executable, str(pathlib.Path(__file__).with_name("run_module.py")), module]


def command(
    address: str, insecure: bool, tls: bool = False, cluster: Sequence[str] = ()
) -> list[str]:
    host = listening_host(address, cluster, allowed=tls or insecure)
    port = address.rpartition(":")[2]
    args = [*program("tf_syncdist.aggregator"), f"--port={port}", f"--host={host}"]
    if tls or host != ANY_HOST:
        return args
    if not insecure:
        raise ClusterConfigError(
            "Without TLS, the aggregator must use a loopback address, because any client "
            f"that reaches the port could join the job. Received: {address!r}. Pass certificates "
            "(`tls_cert`, `tls_key` and `tls_ca`; see docs/security.md), or pass `insecure=True` "
            "on a network that you trust."
        )
    return [*args, "--insecure"]


def become_aggregator(
    role: ClusterRole,
    insecure: bool,
    *,
    tls: bool = False,
    variables: Mapping[str, str] | None = None,
    record_trace: str = "",
) -> NoReturn:
    """Replaces this process, with TensorFlow and all, by the service. Does not return."""
    if role.num_workers == 1:
        print("tf_syncdist: a single worker needs no aggregator", flush=True)
        sys.exit(0)
    args = command(role.address, insecure, tls, role.addresses)
    args.append(f"--record_trace={record_trace}")
    sys.stdout.flush()
    sys.stderr.flush()
    os.execve(args[0], args, environment(variables))


class ChildAggregator:
    """The service as a child of this process, started again at its address when it dies.

    It ends when this process does, however that ends. Workers connect to a new one by themselves
    and tell it what they know of the job.
    """

    def __init__(
        self,
        address: str,
        insecure: bool,
        timeout_seconds: float = 30.0,
        *,
        tls: bool = False,
        variables: Mapping[str, str] | None = None,
        record_trace: str = "",
        cluster: Sequence[str] = (),
        on_event: Callable[[str], None] = lambda _: None,
    ) -> None:
        self._address = address
        self._timeout_seconds = timeout_seconds
        self._variables = variables
        self._on_event = on_event
        self._record_trace = record_trace
        self._command = command(address, insecure, tls, cluster)
        self._process = self._start(0)
        self._closed = threading.Event()
        self._lock = threading.Lock()
        self._thread = threading.Thread(target=self._watch, name="tf_syncdist_child", daemon=True)
        self._thread.start()
        _aggregators.add(self)

    def stop_restarting(self) -> None:
        """Leaves the service as it is from now on, since this process is about to end."""
        self._closed.set()

    def release_in_fork(self) -> None:
        """Closes a forked child's copy of the pipe whose end tells the service to exit."""
        assert self._process.stdin is not None
        self._process.stdin.close()

    def close(self, wait_seconds: float = 0.0) -> None:
        """Ends the service, unless it exits by itself within `wait_seconds`."""
        self._closed.set()
        with self._lock:
            with contextlib.suppress(subprocess.TimeoutExpired):
                self._process.wait(wait_seconds)
            end(self._process)
        self._thread.join(5.0)

    def _start(self, starts: int) -> subprocess.Popen[bytes]:
        root, extension = os.path.splitext(self._record_trace)
        trace = f"{root}.{starts}{extension}" if root and starts else self._record_trace
        args = [*self._command, f"--record_trace={trace}", "--parent_fd=0", "--quiet"]
        # The child inherits the mask. It has no terminal, so SIGHUP means a shutdown, in which the
        # workers need it for their last checkpoint.
        mask = signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGHUP])
        try:
            process = subprocess.Popen(
                args,
                env=environment(self._variables),
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                start_new_session=True,
            )
        finally:
            signal.pthread_sigmask(signal.SIG_SETMASK, mask)
        with contextlib.ExitStack() as unless_it_serves:
            unless_it_serves.callback(end, process)
            assert process.stdout is not None
            # Not `select`, which takes no file of a process that has a thousand open.
            ready = select.poll()
            ready.register(process.stdout, select.POLLIN)
            if ready.poll(1000 * self._timeout_seconds) and b"listening" in os.read(
                process.stdout.fileno(), 1024
            ):
                unless_it_serves.pop_all()
                return process
        raise AggregatorUnreachableError(
            f"The aggregator failed to start at {self._address} within "
            f"{self._timeout_seconds:g} s (exit code {process.poll()}). See its output above, and "
            "check whether the port is in use, for example by an earlier job."
            + _SLURM_ADVICE
            * ("SLURM_STEP_ID" in os.environ)
        )

    def _watch(self) -> None:
        started: list[float] = []
        while not self._closed.wait(_POLL_SECONDS):
            code = self._process.poll()
            if not code:
                continue
            now = time.monotonic()
            if len(started) >= _MOST_STARTS and now - started[-_MOST_STARTS] < _MINUTE:
                self._on_event("the aggregator keeps crashing; giving up")
                return
            self._on_event(f"the aggregator exited with code {code}; restarting it")
            with self._lock:
                if self._closed.is_set():
                    return
                end(self._process)
                started.append(now)
                try:
                    self._process = self._start(len(started))
                except (SyncDistError, OSError) as e:
                    self._on_event(f"could not restart the aggregator: {e}")


_aggregators: weakref.WeakSet[ChildAggregator] = weakref.WeakSet()


def _after_fork() -> None:
    for aggregator in _aggregators:
        aggregator.release_in_fork()


os.register_at_fork(after_in_child=_after_fork)
