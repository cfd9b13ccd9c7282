"""Gives the package the world's time, threads and network while a simulated job runs."""

import contextlib
import functools
import types
from collections.abc import Iterator, Sequence
from unittest import mock

from tf_syncdist.aggregation import leadership, server, shards, streams, voucher
from tf_syncdist.aggregation.adaptive_cutoff import planner_thread
from tf_syncdist.aggregation.reduce import slice_sums
from tf_syncdist.aggregation.workers import job_lock, outbox, part
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime import input_passes, step_exchanges
from tf_syncdist.transport.connection import discovery, heartbeat, scout, slot_request
from tf_syncdist.transport.session import (
    exchanges,
    excluded_shards,
    link,
    reconnection,
    result_transfer,
    scatter,
    session,
    state_transfer,
)
from tf_syncdist.worker import failures, sync_lifecycle

from .network import Network
from .world import Pool, World

_WITH_TIME = (
    sync_lifecycle,
    *(exchanges, link, reconnection, session, excluded_shards, state_transfer, heartbeat, scout),
    *(slot_request, outbox, server, leadership, shards, slice_sums, input_passes, result_transfer),
    *(discovery, voucher, step_exchanges, scatter),
)
_WITH_THREADS = (
    failures,
    leadership,
    job_lock,
    planner_thread,
    link,
    reconnection,
    excluded_shards,
    heartbeat,
    streams,
    voucher,
)
_WITH_QUEUES = (outbox, streams)
_WITH_DICE = (part, link)


@contextlib.contextmanager
def inside(world: World, network: Network, scatters: bool = False) -> Iterator[None]:
    """Lets the package run in a world."""
    pool = types.SimpleNamespace(ThreadPoolExecutor=lambda most: Pool(world))
    dice = types.SimpleNamespace(SystemRandom=lambda: world.random)
    system = types.SimpleNamespace(getpid=world.getpid)
    names = [
        *((module, "time", world.time) for module in _WITH_TIME),
        *((module, "threading", world.threading) for module in _WITH_THREADS),
        *((module, "queue", world.queue) for module in _WITH_QUEUES),
        *((module, "random", dice) for module in _WITH_DICE),
        (scatter, "_MIN_BYTES", 0 if scatters else scatter._MIN_BYTES),
        (slot_request, "_DICE", world.random),
        (scout, "concurrent", types.SimpleNamespace(futures=pool)),
        *((module, "os", system) for module in (heartbeat, voucher)),
        *((module, "host_id", lambda: "simulated") for module in (heartbeat, voucher)),
        (voucher, "cpu_seconds_of", world.cpu_seconds_of),
        (voucher, "end_process", functools.partial(_end_process, network)),
        (heartbeat, "answers", network.answers),
        (heartbeat, "endpoint_of", network.endpoint_of),
        (reconnection, "reach", network.reach),
        (reconnection, "Connection", network.connect),
        (slot_request, "_ask_all", _ask_all),
    ]
    with contextlib.ExitStack() as stack:
        for module, name, value in names:
            stack.enter_context(mock.patch.object(module, name, value))
        yield


def _end_process(network: Network, pid: int) -> None:
    """Kills the worker on the calling aggregator's host."""
    world = network.world
    for host in network.hosts.values():
        if host.service is world.process:
            world.say(host.worker.name, "is ended by its aggregator")
            world.at(0.0, host.kill_worker)


def _ask_all(
    addresses: Sequence[str], network: Network, request: pb.BeatRequest
) -> Iterator[tuple[str, pb.BeatReply]]:
    """Asks one after the other; each name stands for one machine."""
    for address in addresses:
        found = slot_request._ask(address, address, network, request)
        if found is not None:
            yield address, found
