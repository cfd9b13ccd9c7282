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
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection.config import SessionConfig

_MEGABYTE = 2**20


def shared_bytes() -> int:
    """Returns how much shared memory this process has made."""
    found: dict[int, int] = {}
    for name in os.listdir("/proc/self/fd"):
        path = f"/proc/self/fd/{name}"
        try:
            if "memfd:tf_syncdist" in os.readlink(path):
                status = os.stat(path)
                found[status.st_ino] = status.st_size
        except OSError:
            pass  # It was closed meanwhile.
    return sum(found.values())


def count_jobs():
    return sum(isinstance(one, Job) for one in gc.get_objects())


def test_memory_threads_and_jobs_go_with_a_shard() -> None:
    standbys = tuple(Standby(f"machine{i}:1", (i,)) for i in range(2))
    policy = cutoff.serialize(cutoff.OrderStatistics())
    config = SessionConfig(("machine0:1",), 0, 2, policy, standbys=standbys)
    shards = Shards(lambda hello: Job(Shard(hello)))
    # Segments that earlier tests have left as garbage must not count toward the baseline.
    gc.collect()
    before, threads = shared_bytes(), threading.active_count()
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
    assert shared_bytes() - before < 10 * _MEGABYTE
    for left in shards:
        left.close()
    for thread in threading.enumerate():
        if thread.name == "tf_syncdist_plans":
            thread.join(10)
    assert threading.active_count() <= threads
    del left
    gc.collect()
    assert shared_bytes() == before
    assert count_jobs() <= earlier_jobs + 1
