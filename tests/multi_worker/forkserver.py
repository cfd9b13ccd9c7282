"""Forks the workers of tests from one process that has already imported TensorFlow.

Importing TensorFlow takes several CPU seconds, and the tests start hundreds of workers. The server
computes nothing, so a worker finds TensorFlow in the same state as after its own import.

`python forkserver.py FD` serves on a listening Unix socket, with one connection per worker. The
client (forked.py) sends a JSON request with the worker's stdout and stderr. The server answers with
the worker's PID, and later with its exit status. It kills a worker whose client disconnects, and
all workers when its own stdin closes.
"""

import contextlib
import gc
import json
import os
import runpy
import select
import signal
import socket
import sys
from pathlib import Path
from typing import Any

_POLL_SECONDS = 0.02
_REQUEST_SECONDS = 60.0
_MAX_REQUEST_BYTES = 2**20


def _import_libraries() -> None:
    gc.disable()  # The imports create a million objects and hardly any garbage.
    import tensorflow as tf

    import tf_syncdist

    # These are imported at their first use. gRPC starts no thread yet.
    tf.keras.Model, tf_syncdist.SyncReplicasStrategy, tf_syncdist.callbacks  # noqa: B018
    # Otherwise, each worker's garbage collector would scan those objects, and thereby copy them.
    gc.freeze()
    gc.enable()


def _serve(listener: socket.socket) -> tuple[dict[str, Any], list[int]] | None:
    """Returns the request and its descriptors in each worker, and finally `None` in the server."""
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
        request, outputs, _, _ = socket.recv_fds(client, _MAX_REQUEST_BYTES, 2)
        pid = os.fork()
        if pid == 0:
            for inherited in (listener, client, *clients.values()):
                inherited.close()
            return json.loads(request), outputs
        for fd in outputs:
            os.close(fd)
        clients[pid] = client
        _answer(client, pid)


def _report_exits(clients: dict[int, socket.socket]) -> None:
    for pid in list(clients):
        has_exited, status = os.waitpid(pid, os.WNOHANG)
        if has_exited:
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


def _run_script(request: dict[str, Any], outputs: list[int]) -> None:
    """Turns a fork of the server into what `python SCRIPT ARGUMENTS` would be."""
    import numpy as np

    from tf_syncdist.cluster import common_seed

    os.setsid()
    for target, fd in enumerate([os.open(os.devnull, os.O_RDONLY), *outputs]):
        os.dup2(fd, target)
        os.close(fd)
    os.chdir(request["directory"])
    os.environ.update(request["environment"])
    if count := int(os.environ.get("TF_SYNCDIST_TEST_GPUS", 0)):
        _simulate_gpus(count)
    # Python reseeds only its own generator after a fork.
    np.random.seed()
    common_seed.begin()  # As an import of the package would.
    sys.argv = request["arguments"]
    sys.path[0] = str(Path(sys.argv[0]).parent)
    runpy.run_path(sys.argv[0], run_name="__main__")


if __name__ == "__main__":
    _import_libraries()
    if accepted := _serve(socket.socket(fileno=int(sys.argv[1]))):
        _run_script(*accepted)
