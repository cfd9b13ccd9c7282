"""Forks the workers of tests from one process that has already imported TensorFlow.

Importing TensorFlow takes several CPU seconds, and the tests start hundreds of workers. The server
computes nothing, so a worker finds TensorFlow in the same state as after its own import.

`python forkserver.py FD IMPORTS_PACKAGE` serves on a listening Unix socket, with one connection per
worker. The client (forked.py) sends a JSON request with the worker's standard streams and
namespaces. It receives the worker's PID, and later its exit status. The server kills a worker whose
client disconnects, and all workers when its own stdin closes.
"""

import atexit
import contextlib
import ctypes
import gc
import io
import json
import os
import runpy
import select
import signal
import socket
import sys
import tempfile
from pathlib import Path
from typing import Any

_POLL_SECONDS = 0.02
_REQUEST_SECONDS = 60.0
_MAX_REQUEST_BYTES = 2**20
_PR_SET_CHILD_SUBREAPER = 36
_LIBC = ctypes.CDLL(None, use_errno=True)


class _QuickExit:
    """Ends a worker after its exit handlers, without the teardown of thousands of modules."""

    def __init__(self) -> None:
        self.is_enabled = False
        atexit.register(self._exit)  # The first handler to be registered runs last.

    def _exit(self) -> None:
        if not self.is_enabled:
            return
        files = [o for o in gc.get_objects() if type(o) in (io.TextIOWrapper, io.BufferedWriter)]
        for file in (*files, sys.stdout, sys.stderr):
            with contextlib.suppress(OSError, ValueError):  # It may be closed.
                file.flush()
        os._exit(0)


def _import_libraries(imports_package: bool) -> None:
    gc.disable()  # The imports create a million objects and hardly any garbage.
    import tensorflow as tf

    # These names are imported at their first use. gRPC starts no thread yet.
    tf.keras.Model  # noqa: B018
    if imports_package:
        import tf_syncdist

        tf_syncdist.SyncReplicasStrategy, tf_syncdist.callbacks  # noqa: B018
    # Otherwise, each worker's garbage collector would scan those objects, and thereby copy them.
    gc.freeze()
    gc.enable()


def _serve(listener: socket.socket) -> tuple[dict[str, Any], list[int]] | None:
    """Returns the request and its descriptors in each worker, and finally `None` in the server."""
    # The CPU time of a process that outlives its worker then still counts; see durations.py.
    _LIBC.prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    clients: dict[int, socket.socket] = {}
    while True:
        readable, _, _ = select.select([0, listener, *clients.values()], [], [], _POLL_SECONDS)
        # Nothing is written to stdin or after a request, so both are readable only once closed.
        is_stopped = 0 in readable
        for pid, client in clients.items():
            if is_stopped or client in readable:
                os.kill(pid, signal.SIGKILL)
        if is_stopped:
            return None
        _report_exits(clients)
        if listener not in readable:
            continue
        client, _ = listener.accept()
        client.settimeout(_REQUEST_SECONDS)
        request, descriptors, _, _ = socket.recv_fds(client, _MAX_REQUEST_BYTES, 6)
        if not request:  # The client was killed.
            client.close()
            continue
        streams, namespaces = descriptors[:3], descriptors[3:]
        pid = _fork_into(*namespaces)
        if pid == 0:
            # In another PID namespace, the server knows the worker by a different number.
            _answer(client, os.getpid())
            for inherited in (listener, client, *clients.values()):
                inherited.close()
            return json.loads(request), streams
        for fd in streams:
            os.close(fd)
        clients[pid] = client


def _fork_into(pids: int, network: int, mounts: int) -> int:
    """Forks a process on the client's test host, and closes the descriptors of its namespaces."""
    own_pids = os.open("/proc/self/ns/pid", os.O_RDONLY)
    _enter("pid_for_children", pids)
    pid = os.fork()
    if pid == 0:
        _enter("net", network)
        _enter("mnt", mounts)
    else:
        _enter("pid_for_children", own_pids)
    for fd in (own_pids, pids, network, mounts):
        os.close(fd)
    return pid


def _enter(kind: str, namespace: int) -> None:
    # Without root, a process may not even enter its own namespace.
    if os.path.samestat(os.stat(f"/proc/self/ns/{kind}"), os.fstat(namespace)):
        return
    if _LIBC.setns(namespace, 0):
        raise OSError(ctypes.get_errno(), f"Cannot enter the client's namespace {kind!r}")


def _report_exits(clients: dict[int, socket.socket]) -> None:
    with contextlib.suppress(ChildProcessError):
        while True:
            pid, status = os.waitpid(-1, os.WNOHANG)
            if pid == 0:
                return
            if pid in clients:
                with clients.pop(pid) as client:
                    _answer(client, os.waitstatus_to_exitcode(status))


def _answer(client: socket.socket, number: int) -> None:
    with contextlib.suppress(ConnectionError):  # The client may have been killed.
        client.send(b"%d" % number)


def _simulate_gpus(count: int) -> None:
    sys.path.append(str(Path(__file__).parents[1] / "gpu" / "simulator"))
    import simulated_gpu

    simulated_gpu.install(count)
    os.environ["TF_SYNCDIST_OWN_GPUS"] = "1"


def _prepare_worker(request: dict[str, Any], streams: list[int]) -> None:
    """Gives a fork of the server the state of a new process."""
    import numpy as np

    os.setsid()
    for target, fd in enumerate(streams):
        os.dup2(fd, target)
        os.close(fd)
    os.chdir(request["directory"])
    os.environ.update(request["environment"])
    tempfile.tempdir = None
    sys.dont_write_bytecode = bool(os.environ.get("PYTHONDONTWRITEBYTECODE"))
    if count := int(os.environ.get("TF_SYNCDIST_TEST_GPUS", 0)):
        _simulate_gpus(count)
    # Python reseeds only its own generator after a fork.
    np.random.seed()
    if common_seed := sys.modules.get("tf_syncdist.cluster.common_seed"):
        common_seed.begin()  # As an import of the package would.


def _run_program(arguments: list[str]) -> None:
    """Does what `python ARGUMENTS` would."""
    sys.orig_argv = [sys.executable, *arguments]
    if os.environ.get("TF_SYNCDIST_TEST_HIDES_SERVER"):
        # The package ignores the frames of the standard library when it inspects the stack.
        globals()["__name__"] = "runpy"
    # Through this variable, the workers of `tf_syncdist.run` find the caller's modules.
    python_path = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    sys.path += [entry for entry in python_path if entry and entry not in sys.path]
    if arguments[0] == "-m":
        sys.argv = arguments[1:]
        sys.path[0] = os.getcwd()
        runpy.run_module(arguments[1], run_name="__main__", alter_sys=True)
    else:
        sys.argv = arguments
        script = os.path.abspath(arguments[0])
        sys.path[0] = os.path.dirname(script)
        runpy.run_path(script, run_name="__main__")


def main() -> None:
    quick_exit = _QuickExit()
    _import_libraries(imports_package=sys.argv[2] == "1")
    if accepted := _serve(socket.socket(fileno=int(sys.argv[1]))):
        request, streams = accepted
        _prepare_worker(request, streams)
        _run_program(request["arguments"])
        # A program that raises an exception, even `SystemExit`, always exits in the usual way.
        quick_exit.is_enabled = os.environ.get("TF_SYNCDIST_TEST_TEARDOWN") == "0"


if __name__ == "__main__":
    main()
