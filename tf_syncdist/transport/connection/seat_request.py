"""Asks a running job for a seat, for a worker that no cluster names."""

import random
import socket
import time
from collections.abc import Iterator, Sequence
from concurrent import futures

import grpc

from tf_syncdist.cluster.ports import host_of
from tf_syncdist.errors import AggregatorUnreachableError, CredentialsError, ServiceError
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection.heartbeat import beat
from tf_syncdist.transport.wire.credentials import Credentials

_ANSWER_SECONDS = 3.0
_PAUSE_SECONDS = 0.5
_MOST_CALLS = 16
_REFUSED = (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED)

# The program's own generator is not drawn from: it gives all workers the same numbers.
_DICE = random.SystemRandom()


def ask_for_seat(
    addresses: Sequence[str], credentials: Credentials, timeout_seconds: float
) -> pb.Cluster:
    """Returns the cluster of a running job, with a seat in it.

    Args:
        addresses: "host:port" of some of its services. A name may stand for several machines.
        timeout_seconds: How long a job is waited for that is about to begin.

    Raises:
        AggregatorUnreachableError: If no job answers in time.
        CredentialsError: If it refuses this worker.
        ServiceError: If it takes in nobody.
    """
    deadline = time.monotonic() + timeout_seconds
    known = dict.fromkeys(addresses)
    while True:
        count = len(known)
        for address, reply in _ask_all(list(known), credentials, pb.BeatRequest(wants_seat=True)):
            found = reply.cluster
            if found.HasField("seat") and (found.has_begun or _is_free(found, credentials)):
                return found
            _check(found, address)
            # Another service of the job decides.
            known.update(dict.fromkeys([*found.ps, *found.workers]))
        if len(known) > count:
            continue
        if time.monotonic() > deadline:
            raise AggregatorUnreachableError(
                f"Expected a running job at {', '.join(addresses)} within {timeout_seconds:g} s. "
                "Received: no place in one. Is the job over, or as large as `max_workers` allows? "
                "Name worker 0 or a `ps` task in TF_SYNCDIST_JOIN."
            )
        time.sleep(_DICE.uniform(0.5, 1.5) * _PAUSE_SECONDS)


def _is_free(found: pb.Cluster, credentials: Credentials) -> bool:
    """Returns whether no service hears of a process that has the seat."""
    replies = _ask_all([*found.ps, *found.workers], credentials, pb.BeatRequest(worker=found.seat))
    return not any(reply.refusal for _, reply in replies)


def _check(found: pb.Cluster, address: str) -> None:
    """Raises a `ServiceError` if a job is never going to have a seat."""
    if found.is_over:
        raise ServiceError(
            f"Expected a running job at {address}. Received: one that is over. Start a new one."
        )
    if found.num_workers and not found.elastic:
        raise ServiceError(
            f"Expected a job at {address} that takes in workers. Received: one that does not. "
            "Start it with SyncReplicasStrategy(elastic=True, max_workers=...)."
        )


def _ask_all(
    addresses: Sequence[str], credentials: Credentials, request: pb.BeatRequest
) -> Iterator[tuple[str, pb.BeatReply]]:
    """Asks all machines that some addresses stand for, and yields the answers as they come.

    A machine may be gone, and a name server may not know that yet.
    """
    pool = futures.ThreadPoolExecutor(_MOST_CALLS)
    try:
        calls = {
            pool.submit(_ask, machine, address, credentials, request): address
            for address in addresses
            for machine in _machines(address)
        }
        for call in futures.as_completed(calls):
            if (found := call.result()) is not None:
                yield calls[call], found
    finally:
        pool.shutdown(wait=False, cancel_futures=True)


def _machines(address: str) -> list[str]:
    """Returns the addresses of all machines that a name stands for."""
    host, _, port = address.rpartition(":")
    try:
        infos = socket.getaddrinfo(host.strip("[]"), int(port), type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):  # The latter for a name with an empty part, as in "a..b".
        return []
    hosts = dict.fromkeys(str(info[4][0]) for info in infos)
    return [f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host in hosts]


def _ask(
    machine: str, address: str, credentials: Credentials, request: pb.BeatRequest
) -> pb.BeatReply | None:
    """Returns what a machine's service says of its job; `None` if it does not answer.

    Its certificate is for the name in `address`.
    """
    try:
        with credentials.channel(machine, name=host_of(address)) as channel:
            return beat(channel, credentials, request, _ANSWER_SECONDS)
    except grpc.RpcError as e:
        if e.code() in _REFUSED:
            raise CredentialsError(
                f"Expected the token of the job at {address}. Received: another one, or none. Set "
                "TF_SYNCDIST_TOKEN to the same text as on the other workers."
            ) from None
        return None
