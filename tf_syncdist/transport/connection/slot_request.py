"""Requests a worker slot in a running elastic job, for a worker outside the cluster spec."""

import random
import time
from collections.abc import Iterator, Sequence
from concurrent import futures

import grpc

from tf_syncdist.cluster.ports import addresses_of, host_of
from tf_syncdist.cluster.socket_owners import ForeignPortError
from tf_syncdist.errors import AggregatorUnreachableError, CredentialsError, ServiceError
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection.heartbeat import beat
from tf_syncdist.transport.wire.credentials import Credentials

_ANSWER_SECONDS = 3.0
_PAUSE_SECONDS = 0.5
_MOST_CALLS = 16

# Retry jitter must not use the global generator, which is seeded identically on all workers.
_DICE = random.SystemRandom()


def request_worker_slot(
    addresses: Sequence[str], credentials: Credentials, timeout_seconds: float
) -> pb.Cluster:
    """Requests a free worker slot from a running job; returns its cluster and the slot.

    Args:
        addresses: "host:port" of some of the job's services. A name may resolve to several hosts.
        timeout_seconds: How long to wait for a job that is still starting.

    Raises:
        AggregatorUnreachableError: If no job offers a slot in time.
        CredentialsError: If the job rejects this worker's token, or belongs to another account.
        ServiceError: If the job has ended or is not elastic.
    """
    deadline = time.monotonic() + timeout_seconds
    known = dict.fromkeys(addresses)
    while True:
        count = len(known)
        for address, reply in _ask_all(
            list(known), credentials, pb.BeatRequest(wants_worker_slot=True)
        ):
            found = reply.cluster
            if found.HasField("worker_slot") and (found.has_begun or _is_free(found, credentials)):
                return found
            _check(found, address)
            # Another service of the job may be the coordinator, which assigns the slots.
            known.update(dict.fromkeys([*found.ps, *found.workers]))
        if len(known) > count:
            continue
        if time.monotonic() > deadline:
            raise AggregatorUnreachableError(
                f"Could not join a running job at {', '.join(addresses)}: no worker slot was "
                f"offered within {timeout_seconds:g} s. The job may have ended or reached "
                "`max_workers`. Check that TF_SYNCDIST_JOIN is the address of worker 0 or a `ps` "
                "task."
            )
        time.sleep(_DICE.uniform(0.5, 1.5) * _PAUSE_SECONDS)


def _is_free(found: pb.Cluster, credentials: Credentials) -> bool:
    """Returns whether no aggregator receives heartbeats from the offered worker slot."""
    replies = _ask_all(
        [*found.ps, *found.workers], credentials, pb.BeatRequest(worker=found.worker_slot)
    )
    return not any(reply.refusal for _, reply in replies)


def _check(found: pb.Cluster, address: str) -> None:
    """Raises a `ServiceError` if the job cannot be joined: it has ended or is not elastic."""
    if found.is_over:
        raise ServiceError(f"Cannot join the job at {address}: it has ended. Start a new job.")
    if found.num_workers and not found.elastic:
        raise ServiceError(
            f"Cannot join the job at {address}: it is not elastic. Start it with "
            "SyncReplicasStrategy(elastic=True, max_workers=...)."
        )


def _ask_all(
    addresses: Sequence[str], credentials: Credentials, request: pb.BeatRequest
) -> Iterator[tuple[str, pb.BeatReply]]:
    """Sends `request` to every host that `addresses` resolve to; yields replies as they arrive.

    The calls run in parallel, because DNS may still list a host that is down.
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
    """Resolves "host:port" to a list of "ip:port" addresses; empty if resolution fails."""
    hosts, port = dict.fromkeys(addresses_of(host_of(address))), address.rpartition(":")[2]
    return [f"[{host}]:{port}" if ":" in host else f"{host}:{port}" for host in hosts]


def _ask(
    machine: str, address: str, credentials: Credentials, request: pb.BeatRequest
) -> pb.BeatReply | None:
    """Sends `request` to the aggregator at `machine`; returns its reply, or `None` on failure.

    The aggregator's certificate is verified against the host name in `address`.
    """
    try:
        with credentials.channel(machine, name=host_of(address)) as channel:
            reply = beat(channel, credentials, request, _ANSWER_SECONDS)
            # The reply decides where this worker will send its gradients.
            credentials.check_server(machine)
            return reply
    except ForeignPortError as e:
        raise CredentialsError(f"Cannot join the job at {address}. {e}") from None
    except grpc.RpcError as e:
        if e.code() == grpc.StatusCode.PERMISSION_DENIED:
            raise CredentialsError(f"Cannot join the job at {address}. {e.details()}") from None
        if e.code() == grpc.StatusCode.UNAUTHENTICATED:
            raise CredentialsError(
                f"The job at {address} rejected this worker because its token is missing or wrong. "
                "Set TF_SYNCDIST_TOKEN to the same value as on the other workers. For a job of the "
                "launcher, set it before you launch the job."
            ) from None
        return None
