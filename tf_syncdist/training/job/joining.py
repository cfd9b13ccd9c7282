"""How a process finds its part in a job, also in one whose cluster does not name it."""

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
from tf_syncdist.cluster.own_place import check_index
from tf_syncdist.cluster.ports import ANY_HOST, STATUS_PORT_VARIABLE, check_free, machine_of
from tf_syncdist.cluster.roles import JOIN_VARIABLE, ClusterRole
from tf_syncdist.cluster.service_process import ChildAggregator, become_aggregator, command
from tf_syncdist.errors import ClusterConfigError
from tf_syncdist.training.job.membership import Membership, say
from tf_syncdist.training.job.options import ConnectionOptions
from tf_syncdist.training.tf_internals import adapter, devices
from tf_syncdist.transport.connection.seat_request import ask_for_seat
from tf_syncdist.transport.wire.credentials import Credentials


def resolve(
    cluster_resolver: object | None,
    connection: ConnectionOptions,
    elastic: bool,
    max_workers: int | None,
) -> ClusterRole:
    """Returns the role of this process, which may have to ask a running job for one.

    There can be `max_workers`; `None` stands for those that the cluster names.
    """
    text = os.environ.get(JOIN_VARIABLE, "").strip()
    if not elastic and (text or max_workers is not None):
        given = f"{JOIN_VARIABLE}={text}" if text else f"max_workers={max_workers}"
        raise ValueError(
            "Expected elastic=True for a job to which workers come that its cluster does not name. "
            f"Received: {given}. Give `elastic` to all workers, or leave that out."
        )
    if not text:
        role = roles.resolve(cluster_resolver, may_grow=bool(max_workers))
        if max_workers and not role.workers:
            say(
                f"this program trains alone, although max_workers={max_workers}: without TF_CONFIG "
                "or Slurm there is no address at which other workers could join it"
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
            f"Expected TF_CONFIG or {JOIN_VARIABLE}, because a worker that the cluster names need "
            f"not ask for a place. Received: both, with {JOIN_VARIABLE}={text}. Unset one of them."
        )
    addresses = [address.strip() for address in text.split(",")]
    if not all(map(roles.is_address, addresses)):
        raise ClusterConfigError(
            f"Expected host:port[,host:port] in {JOIN_VARIABLE}. Received: {text!r}. Name worker 0 "
            "or a `ps` task of a running job."
        )
    with _ended_by_sigterm():
        wait = connection.connect_timeout_seconds
        found = ask_for_seat(addresses, connection.credentials, wait)
    workers, ps = tuple(found.workers), tuple(found.ps)
    return ClusterRole("worker", found.seat, workers, ps, found.num_workers)


@contextlib.contextmanager
def _ended_by_sigterm() -> Iterator[None]:
    """Lets SIGTERM end this process, also where it is the first one of a container.

    The system has such a process ignore every signal that it does not handle.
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
    """Prepares a worker for its job; a `ps` task serves here, and does not return."""
    given, port = connection.credentials, connection.status_port
    devices.keep_to_quota()
    if not role.is_aggregator:
        tell_of_unused_gpus(role)
    if role.num_workers == 1 and not role.is_aggregator:
        if port:
            _answer_probes(port, given)
        return
    given.check(serves=role.address in role.service_addresses, connects=not role.is_aggregator)
    if not role.is_aggregator:
        check_index(role)
        if role.is_named and not role.aggregators:
            # What worker 0 is refused is said to all, and not that it never came.
            command(role.address, given.insecure, given.uses_tls, role.addresses)
    if role.is_aggregator:
        before = {machine_of(address) for address in role.aggregators[: role.task_index]}
        # One page for each machine.
        port = 0 if machine_of(role.address) in before else port
        become_aggregator(
            role,
            given.insecure,
            tls=given.uses_tls,
            variables={**given.variables(), STATUS_PORT_VARIABLE: str(port)},
            record_trace=record_trace,
        )
    Membership.close_former(role)
    if port and role.task_index == 0 and not role.aggregators:
        check_free(port)
    if len(role.neighbours) > 1:
        # They take time from the other workers and the service.
        adapter.let_threads_sleep()
        take_own_gpus(role)


@functools.cache
def _answer_probes(port: int, given: Credentials) -> ChildAggregator:
    """Starts a service that has nothing to do but to answer, until this process ends.

    A job that is scaled down to one worker has the same probes as before.
    """
    host = ANY_HOST if given.uses_tls or given.insecure else "127.0.0.1"
    variables = {**given.variables(), STATUS_PORT_VARIABLE: str(port)}
    return ChildAggregator(
        f"{host}:0", given.insecure, tls=given.uses_tls, variables=variables, on_event=say
    )


def tell_of_unused_gpus(role: ClusterRole) -> None:
    """Says so if this machine has GPUs and TensorFlow cannot use them, for which it needs CUDA."""
    is_first_here = role.neighbours[:1] in ((), (role.task_index,))
    if not is_first_here or tf.config.list_physical_devices("GPU"):
        return
    if count := machine_gpus.unused(os.environ):
        say(
            "training uses the CPU, because TensorFlow finds none of this machine's "
            f"{count} GPU(s). Install what it needs for them: pip install "
            f"'tensorflow[and-cuda]'. If you want no GPU, set {machine_gpus.VISIBLE_VARIABLE}=-1"
        )


def take_own_gpus(role: ClusterRole) -> None:
    """Leaves the GPUs of other workers on this machine alone.

    What the program has chosen by `tf.config.set_visible_devices` stays.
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
            # The program may have given each a limit of memory, which does as well.
            with contextlib.suppress(ValueError):
                for gpu in own:
                    tf.config.experimental.set_memory_growth(gpu, True)
    except RuntimeError:
        if share.is_shared or len(own) < len(gpus):
            say(
                f"worker {role.task_index} takes all memory of all {len(gpus)} GPUs that it sees, "
                f"and so do the others of the {workers} workers on this machine, because "
                "TensorFlow had begun before the strategy was made. Make the strategy first, or "
                f"set {machine_gpus.VISIBLE_VARIABLE} for each worker"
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
