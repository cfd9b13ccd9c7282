"""What the tests of messages that no correct worker sends have in common."""

import contextlib
import threading
import time
import tracemalloc
from collections.abc import Iterator

import grpc

from tf_syncdist import cutoff
from tf_syncdist.aggregation.job import Job
from tf_syncdist.aggregation.workers.outbox import Outbox
from tf_syncdist.aggregation.workers.part import Shard
from tf_syncdist.cutoff.policies.registry import serialize
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire import messages


def hello(worker: int, num_workers: int, b: int, **changes: object) -> pb.Hello:
    """A worker's first message."""
    policy = serialize(cutoff.BackupWorkers(b))
    config = {
        "protocol": messages.PROTOCOL,
        "num_shards": 1,
        "cutoff": policy,
        "min_workers": 1,
        "detection_seconds": 3.0,
    }
    return pb.Hello(**{**config, "worker": worker, "num_workers": num_workers, **changes})


def joined(*hellos: pb.Hello, **config: object) -> tuple[Job, list[Outbox]]:
    """Returns a job that workers have joined, and what each of them is told."""
    job = Job(Shard(hellos[0], **config))
    return job, [job.join(one) for one in hellos]


def said(payload: bytes = b"", **body: object) -> bytes:
    """A message of a worker."""
    return messages.encode(pb.ToAggregator(**body), payload)


def talk(address: str, *sent: bytes, end: bool = True) -> tuple[grpc.StatusCode, str]:
    """Opens a stream, sends messages and returns the status with which the service ends it."""
    over = threading.Event()

    def outgoing() -> Iterator[bytes]:
        yield from sent
        if not end:
            over.wait(60)

    with grpc.insecure_channel(address) as channel:
        call = channel.stream_stream(messages.TRAIN)(outgoing(), timeout=30)
        try:
            for _ in call:
                pass
        except grpc.RpcError as e:
            return e.code(), e.details()
        finally:
            over.set()
        return call.code(), call.details()


@contextlib.contextmanager
def at_most(size: int = 4 * 2**20, seconds: float = 1.0) -> Iterator[None]:
    """Checks what something takes of memory and of this thread's time."""
    tracemalloc.start()
    before = time.thread_time()
    try:
        yield
    finally:
        took, (_, peak) = time.thread_time() - before, tracemalloc.get_traced_memory()
        tracemalloc.stop()
    assert peak < size and took < seconds
