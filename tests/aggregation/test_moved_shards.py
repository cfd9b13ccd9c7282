"""What is left at a service of shards that have moved away: nothing."""

import gc
import os
import threading

import pytest

from tf_syncdist import cutoff
from tf_syncdist.aggregation.job import Job
from tf_syncdist.aggregation.shards import Shards
from tf_syncdist.aggregation.workers.outbox import Refused
from tf_syncdist.aggregation.workers.part import Shard
from tf_syncdist.cluster.roles import Standby
from tf_syncdist.cutoff.policies.registry import serialize
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection.config import SessionConfig

_MEGABYTE = 2**20


def segments() -> dict[int, int]:
    """Returns the size of each shared memory segment of this process, by its inode."""
    found: dict[int, int] = {}
    for name in os.listdir("/proc/self/fd"):
        path = f"/proc/self/fd/{name}"
        try:
            if "memfd:tf_syncdist" in os.readlink(path):
                status = os.stat(path)
                found[status.st_ino] = status.st_size
        except OSError:
            pass  # It was closed meanwhile.
    return found


def bytes_since(earlier):
    """Ignores the segments of earlier tests, whose threads may release them at any time."""
    return sum(size for inode, size in segments().items() if inode not in earlier)


def count_jobs():
    return sum(isinstance(one, Job) for one in gc.get_objects())


def test_memory_threads_and_jobs_go_with_a_shard() -> None:
    standbys = tuple(Standby(f"machine{i}:1", (i,)) for i in range(2))
    policy = serialize(cutoff.OrderStatistics())
    config = SessionConfig(("machine0:1",), 0, 2, policy, standbys=standbys)
    shards = Shards(lambda hello: Job(Shard(hello)))
    gc.collect()
    before, threads = segments(), set(threading.enumerate())
    earlier_jobs = count_jobs()
    for life in range(4):
        for worker in range(2):
            hello = config._replace(worker=worker).hello(0, 100 * life + worker + 1)
            shards.join(hello)
        job = shards.first
        with job.shard.lock:
            assert job.all_reduce._memory.take(8 * _MEGABYTE)
            with pytest.raises(Refused):
                job.leadership.apply(job.lifecycle.on_job_state(pb.JobState(term=1)))
    del job
    gc.collect()
    assert 8 * _MEGABYTE <= bytes_since(before) < 10 * _MEGABYTE
    for left in shards:
        left.close()
    for thread in threading.enumerate():
        if thread.name == "tf_syncdist_plans":
            thread.join(10)
    assert set(threading.enumerate()) <= threads
    del left
    gc.collect()
    assert bytes_since(before) == 0
    assert count_jobs() <= earlier_jobs + 1
