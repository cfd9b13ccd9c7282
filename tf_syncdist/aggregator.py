"""Runs the aggregation service, which sums the workers' gradients, until the job ends.

Most jobs do not need this command: workers start the service themselves, and so does a `ps` task
that runs the training script. Use it for a `ps` task without TensorFlow or without the script.

Example, for the `ps` task "10.0.0.1:5001" of TF_CONFIG on a network that you trust:

    python -m tf_syncdist.aggregator --host=0.0.0.0 --port=5001 --insecure
"""

import functools
import os
import select
import signal
import sys
import threading
import time
from collections.abc import Callable

from absl import app, flags

from tf_syncdist.aggregation.memory_release import MemoryRelease
from tf_syncdist.aggregation.server import AggregatorServer
from tf_syncdist.aggregation.workers.limits import Limits
from tf_syncdist.cluster.interrupts import exit_status
from tf_syncdist.cluster.job_secrets import is_printed, read_token
from tf_syncdist.cluster.operating_system import exit_unless_linux
from tf_syncdist.cluster.ports import port_of_page
from tf_syncdist.cluster.service_process import UNFINISHED_STATUS, restart_in_service_environment
from tf_syncdist.observability.lines import unfailing
from tf_syncdist.transport.wire.credentials import Credentials
from tf_syncdist.transport.wire.helper_threads import fixed_connections
from tf_syncdist.transport.wire.malloc import keep_freed_memory

_PORT = flags.DEFINE_integer("port", 0, "Port to listen on; 0 picks a free one and prints it.")
_HOST = flags.DEFINE_string("host", "127.0.0.1", "Address to listen on.")
_INSECURE = flags.DEFINE_bool(
    "insecure", False, "Allow a non-loopback address without TLS. Use only on a trusted network."
)
_TLS_CERT = flags.DEFINE_string(
    "tls_cert", None, "PEM file with the aggregator's certificate. Default: TF_SYNCDIST_TLS_CERT."
)
_TLS_KEY = flags.DEFINE_string(
    "tls_key", None, "PEM file with the private key of --tls_cert. Default: TF_SYNCDIST_TLS_KEY."
)
_TLS_CA = flags.DEFINE_string(
    "tls_ca",
    None,
    "PEM file with the CA that must have signed the certificate of every client. "
    "Default: TF_SYNCDIST_TLS_CA.",
)
_TOKEN_FILE = flags.DEFINE_string(
    "token_file",
    None,
    "File that contains the job's token. The token cannot be passed as a flag, because other "
    "users of the machine can read command lines. Default: the token in TF_SYNCDIST_TOKEN. "
    "Without a token or a CA, an aggregator on a loopback address admits only your account.",
)
_MAX_WORKER_BYTES = flags.DEFINE_integer(
    "max_worker_bytes",
    0,
    "Maximum number of bytes that the aggregator buffers for one worker. Default: half of the "
    "memory available at startup. Increase it if the aggregator rejects a worker although the "
    "machine has enough memory.",
    lower_bound=0,
)
_MAX_SECONDS = flags.DEFINE_float(
    "max_seconds",
    None,
    "Exit after this many seconds, even while a job runs. By default, the aggregator gives up "
    "only after 30 days without contact with any worker.",
)
_RECORD_TRACE = flags.DEFINE_string(
    "record_trace",
    "",
    "File in which to record each worker's step time in every round. With several aggregators, set "
    "it on the first one (the coordinator), which takes part in every all-reduce. Default: none.",
)
_STATUS_PORT = flags.DEFINE_integer(
    "status_port",
    None,
    "Port of the status page and its /healthz endpoint; 0 disables the page. It is served at "
    "--host, with the aggregator's certificates and token. Default: TF_SYNCDIST_STATUS_PORT, "
    "otherwise disabled.",
)
_PARENT_FD = flags.DEFINE_integer(
    "parent_fd",
    -1,
    "Internal: the file descriptor of a pipe that the parent holds open.",
)
_QUIET = flags.DEFINE_bool("quiet", False, "Do not log events such as workers joining and leaving.")


@unfailing
def _say(text: str) -> None:
    print(f"tf_syncdist aggregator: {text}", flush=True)


def main(argv: list[str]) -> int:
    """Serves until the job is over.

    Returns:
        The exit status: 0 unless this process has to be started again for the job to go on.
    """
    if len(argv) > 1:
        raise app.UsageError(f"Expected flags only. Received: {argv[1:]}.")
    keep_freed_memory(one_arena=True)
    received: list[int] = []
    for signum in (signal.SIGTERM, signal.SIGINT):
        signal.signal(signum, lambda number, _: received.append(number))
    if signal.getsignal(signal.SIGHUP) is signal.SIG_DFL:
        # A shutdown may send SIGHUP as well, while workers still need to save a checkpoint.
        signal.signal(signal.SIGHUP, lambda *_: received.append(signal.SIGTERM))
    try:
        # An invalid value would otherwise show only in the first large sum.
        fixed_connections()
        page_port = port_of_page(_STATUS_PORT.value)
        credentials = Credentials.from_environment(
            tls_cert=_TLS_CERT.value,
            tls_key=_TLS_KEY.value,
            tls_ca=_TLS_CA.value,
            token=None if _TOKEN_FILE.value is None else read_token(_TOKEN_FILE.value),
            insecure=_INSECURE.value,
        )
        on_event = (lambda _: None) if _QUIET.value else _say
        serve = functools.partial(
            AggregatorServer,
            _HOST.value,
            _PORT.value,
            credentials,
            limits=Limits(_MAX_WORKER_BYTES.value),
            record_trace=_RECORD_TRACE.value,
        )
        if page_port:
            server = _serve_with_page(serve, on_event, page_port, credentials)
        else:
            server = serve(on_event=on_event)
    except (ValueError, OSError) as e:
        sys.exit(f"tf_syncdist aggregator: {e}")
    with server:
        print(f"tf_syncdist aggregator listening on {_HOST.value}:{server.port}", flush=True)
        is_child = _PARENT_FD.value >= 0
        if is_child:
            server.before_loss = functools.partial(_exit_with_worker_0, _PARENT_FD.value, server)
            threading.Thread(target=_watch, args=(_PARENT_FD.value, server), daemon=True).start()
        started_at, memory = time.monotonic(), MemoryRelease()
        while not received and not server.shards.failure and not server.shards.wait(0.2):
            now = time.monotonic()
            memory.poll(server.shards, now)
            # A child exits with its worker.
            if not is_child and server.shards.is_abandoned(now):
                _say("exiting after 30 days without contact with any worker")
                break
            if _MAX_SECONDS.value is not None and now - started_at >= _MAX_SECONDS.value:
                _say(f"exiting after --max_seconds={_MAX_SECONDS.value:g}")
                break
        _serve_checkpoint(server, received)
        if server.shards.failure:
            # Whoever has started this process starts it again, and workers may go on elsewhere.
            print(f"tf_syncdist aggregator: exiting after {server.shards.failure}", file=sys.stderr)
            return UNFINISHED_STATUS
        return 0 if server.shards.is_over else _exit_status(server, received, is_child)


def _serve_checkpoint(server: AggregatorServer, received: list[int]) -> None:
    """After SIGTERM, keeps serving while workers need the service for a last checkpoint."""
    began = time.monotonic()
    while {*received} == {signal.SIGTERM}:
        grace = max((job.grace_seconds for job in server.shards), default=0.0)
        if time.monotonic() - began >= grace or server.shards.wait(0.2):
            return


def _serve_with_page(
    serve: Callable[..., AggregatorServer],
    on_event: Callable[[str], None],
    port: int,
    credentials: Credentials,
) -> AggregatorServer:
    # Whoever wants no page does not pay for it.
    from tf_syncdist.aggregation.rounds.recorded_rounds import RecordedRounds
    from tf_syncdist.status import job_page

    events = job_page.Events(on_event)
    server = serve(on_event=events, new_rounds=RecordedRounds)
    try:
        url = job_page.serve(server, events, _HOST.value, port, credentials)
        if _PARENT_FD.value >= 0 or is_printed(url):
            # Worker 0 prints its child's link, with the name that TF_CONFIG has for its machine.
            return server
        said = f"the status page is at {url}"
    except OSError as e:
        if _PARENT_FD.value < 0:
            raise
        # Worker 0 has looked whether the port is free, and the job has begun since.
        said = f"continuing without the status page: {e}"
    # Nobody reads what a child prints to stdout after its first line.
    print(f"tf_syncdist aggregator: {said}", file=sys.stderr, flush=True)
    return server


def _exit_status(server: AggregatorServer, received: list[int], is_child: bool) -> int:
    is_unfinished = any(job.is_unfinished for job in server.shards)
    is_done = server.job is not None and all(job.done.is_set() for job in server.shards)
    # Worker 0 needs its child from the start, and ends it in another way.
    if received and (is_unfinished or (is_child and not is_done)):
        return exit_status(received[0])
    return UNFINISHED_STATUS if is_unfinished and not is_child else 0


def _exit_with_worker_0(fd: int, server: AggregatorServer, worker: int) -> None:
    """Does not wait for `_watch`, which may notice a kill only after a round has closed."""
    if worker == 0 and any(job.in_progress for job in server.shards):
        hangup = select.poll()
        hangup.register(fd, select.POLLHUP)
        # The kernel closes the sockets and the pipe of a dead process one after the other.
        if hangup.poll(100) and any(job.in_progress for job in server.shards):
            os._exit(1)


def _watch(fd: int, server: AggregatorServer) -> None:
    while os.read(fd, 1):
        pass
    if any(job.in_progress for job in server.shards):
        # Worker 0 is dead, and the job ends with it: no round may be closed without it now.
        os._exit(1)
    os.kill(os.getpid(), signal.SIGTERM)


if __name__ == "__main__":
    exit_unless_linux("aggregator")
    restart_in_service_environment()
    app.run(main)
