"""Resolves this process's role in a job and prepares it to join, also as a new elastic worker."""

import contextlib
import functools
import os
import signal
import sys
import threading
from collections.abc import Iterator

import tensorflow as tf

from tf_syncdist.cluster import machine_gpus, roles
from tf_syncdist.cluster.interrupts import exit_status
from tf_syncdist.cluster.operating_system import require_linux
from tf_syncdist.cluster.own_place import check_index
from tf_syncdist.cluster.ports import ANY_HOST, STATUS_PORT_VARIABLE, check_free, machine_of
from tf_syncdist.cluster.roles import JOIN_VARIABLE, ClusterRole
from tf_syncdist.cluster.service_process import ChildAggregator, become_aggregator, command
from tf_syncdist.errors import ClusterConfigError
from tf_syncdist.tf_internals import devices, graph_adapter
from tf_syncdist.transport.connection.slot_request import request_worker_slot
from tf_syncdist.transport.wire.credentials import Credentials
from tf_syncdist.transport.wire.helper_threads import fixed_connections
from tf_syncdist.worker import launched_cluster
from tf_syncdist.worker.membership import Membership, say
from tf_syncdist.worker.options import ConnectionOptions
from tf_syncdist.worker.own_aggregator import starts_coordinator


def resolve(
    cluster_resolver: object | None,
    connection: ConnectionOptions,
    elastic: bool,
    max_workers: int | None,
) -> ClusterRole:
    """Returns this process's role, from the cluster spec or by asking a running job for a slot.

    `max_workers` limits the size of an elastic job; `None` means the size of the cluster spec.
    """
    # The aggregator would reject an invalid value too, but that looks like a failed start.
    fixed_connections()
    if roles.is_child_of_worker():
        return roles.resolve()
    text = os.environ.get(JOIN_VARIABLE, "").strip()
    if not elastic and (text or max_workers is not None):
        given = f"{JOIN_VARIABLE}={text}" if text else f"max_workers={max_workers}"
        raise ValueError(
            "Adding workers that are not in the cluster spec requires `elastic=True`. Received: "
            f"{given} with elastic=False. Pass `elastic=True` on all workers, or remove {given}."
        )
    if not text:
        role = roles.resolve(cluster_resolver, may_grow=bool(max_workers))
        if max_workers and not role.workers:
            say(
                f"training with a single worker although max_workers={max_workers}: without "
                "TF_CONFIG or Slurm, the job has no address at which other workers could join"
            )
            return role
        if max_workers is not None and max_workers < role.num_workers:
            raise ValueError(
                "`max_workers` must be at least the number of workers in the cluster, "
                f"{role.num_workers}. Received: max_workers={max_workers}."
            )
        return role._replace(most_workers=max_workers or 0)
    if os.environ.get("TF_CONFIG", "").strip() or cluster_resolver is not None:
        raise ClusterConfigError(
            f"Set either TF_CONFIG or {JOIN_VARIABLE}, which is only for workers that are not in "
            f"the cluster spec. Received: both a cluster spec and {JOIN_VARIABLE}={text}. Unset "
            "one of them."
        )
    addresses = [address.strip() for address in text.split(",")]
    if not all(map(roles.is_address, addresses)):
        raise ClusterConfigError(
            f"Expected host:port[,host:port] in {JOIN_VARIABLE}. Received: {text!r}. Use the "
            "address of worker 0 or of a `ps` task of a running job."
        )
    require_linux("Joining a running job")
    _complete_environment()
    with _ended_by_sigterm():
        wait = connection.connect_timeout_seconds
        found = request_worker_slot(addresses, connection.credentials_for(addresses), wait)
    workers, ps = tuple(found.workers), tuple(found.ps)
    return ClusterRole("worker", found.worker_slot, workers, ps, found.num_workers)


def _complete_environment() -> None:
    """Adds this process's environment variables, which is unsafe once gRPC's threads run."""
    devices.keep_to_quota()
    roles.reserve_worker_mark()


@contextlib.contextmanager
def _ended_by_sigterm() -> Iterator[None]:
    """Makes SIGTERM terminate this process, even if it is PID 1 in a container.

    The kernel ignores signals to PID 1 for which the process has no handler.
    """
    is_free = signal.getsignal(signal.SIGTERM) is signal.SIG_DFL
    if not is_free or threading.current_thread() is not threading.main_thread():
        yield
        return
    signal.signal(signal.SIGTERM, lambda number, _: sys.exit(exit_status(signal.Signals(number))))
    try:
        yield
    finally:
        signal.signal(signal.SIGTERM, signal.SIG_DFL)


def join_or_serve(role: ClusterRole, connection: ConnectionOptions, record_trace: str = "") -> None:
    """Checks and configures a worker before it joins. A `ps` task becomes the aggregator here.

    In a `ps` task, the function does not return.
    """
    launched_cluster.check(role)
    given, port = connection.credentials, connection.status_port
    _complete_environment()
    if not role.is_aggregator:
        tell_of_unused_gpus(role)
    if role.num_workers == 1 and not role.is_aggregator:
        if port:
            require_linux("A status port")
            _answer_probes(port, given)
        return
    require_linux("A job of several processes")
    given.check(serves=role.address in role.service_addresses, connects=not role.is_aggregator)
    if not role.is_aggregator:
        check_index(role)
        if role.is_named and not role.aggregators:
            # Validate the aggregator's options on every worker, so that all workers report the
            # actual error instead of timing out while they wait for worker 0.
            command(role.address, given.insecure, given.uses_tls, role.addresses)
    if role.is_aggregator:
        before = {machine_of(address) for address in role.aggregators[: role.task_index]}
        # One status page per machine.
        port = 0 if machine_of(role.address) in before else port
        become_aggregator(
            role,
            given.insecure,
            tls=given.uses_tls,
            variables={**given.variables(), STATUS_PORT_VARIABLE: str(port)},
            record_trace=record_trace,
        )
    Membership.close_former(role)
    if port and starts_coordinator(role):
        check_free(port)
    if len(role.neighbours) > 1:
        # Spinning threads would take CPU time from the other workers and the aggregator.
        graph_adapter.let_threads_sleep()
        take_own_gpus(role)


@functools.cache
def _answer_probes(port: int, given: Credentials) -> ChildAggregator:
    """Starts an idle aggregator that answers health probes until this process exits.

    This keeps the probes of a job working when it is scaled down to one worker.
    """
    host = ANY_HOST if given.uses_tls or given.insecure else "127.0.0.1"
    variables = {**given.variables(), STATUS_PORT_VARIABLE: str(port)}
    return ChildAggregator(
        f"{host}:0", given.insecure, tls=given.uses_tls, variables=variables, on_event=say
    )


def tell_of_unused_gpus(role: ClusterRole) -> None:
    """Warns if this machine has GPUs that TensorFlow cannot use, for example without CUDA."""
    is_first_here = role.neighbours[:1] in ((), (role.task_index,))
    if not is_first_here or tf.config.list_physical_devices("GPU"):
        return
    if count := machine_gpus.unused(os.environ):
        say(
            f"training uses the CPU, because TensorFlow finds none of this machine's {count} "
            "GPU(s). Install the CUDA libraries: pip install 'tensorflow[and-cuda]'. To train on "
            f"the CPU without this warning, set {machine_gpus.VISIBLE_VARIABLE}=-1"
        )


def take_own_gpus(role: ClusterRole) -> None:
    """Restricts TensorFlow to this worker's share of the machine's GPUs.

    Does nothing if the user's script has selected GPUs with `tf.config.set_visible_devices`.
    """
    gpus = tf.config.list_physical_devices("GPU")
    if not gpus or tf.config.get_visible_devices("GPU") != gpus:
        return
    place, workers = role.neighbours.index(role.task_index), len(role.neighbours)
    on_machine = machine_gpus.on_machine(os.environ)
    share = machine_gpus.own_share(len(gpus), place, workers, on_machine, os.environ)
    own = [gpus[number] for number in share.gpus]
    try:
        tf.config.set_visible_devices(own, "GPU")
        if share.is_shared is not False:
            # This fails if the script has set memory limits, which serve the same purpose.
            with contextlib.suppress(ValueError):
                for gpu in own:
                    tf.config.experimental.set_memory_growth(gpu, True)
    except RuntimeError:
        if share.is_shared or len(own) < len(gpus):
            say(
                f"worker {role.task_index} could not configure its GPUs, because TensorFlow was "
                f"initialized before the strategy was created. All {workers} workers on this "
                f"machine will try to reserve all memory of all {len(gpus)} GPUs. Create the "
                f"strategy first, or set {machine_gpus.VISIBLE_VARIABLE} for each worker"
            )
        return
    if share.is_shared or len(own) < len(gpus):
        numbers = ", ".join(map(str, share.gpus))
        say(
            f"worker {role.task_index} uses GPU {numbers} of {len(gpus)}"
            + " and shares its memory" * bool(share.is_shared)
            + f", as this machine has {workers} workers. If it sees only GPUs of its own, set "
            f"{machine_gpus.OWN_GPUS_VARIABLE}=1"
        )
