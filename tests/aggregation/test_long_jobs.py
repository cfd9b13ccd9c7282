"""An aggregator neither exits nor keeps the garbage of faults because its job is old."""

import gc
import time
import types
import weakref

from tf_syncdist import cutoff
from tf_syncdist.aggregation import shards as shards_module
from tf_syncdist.aggregation.job import Job
from tf_syncdist.aggregation.memory_release import MemoryRelease
from tf_syncdist.aggregation.workers.part import Shard
from tf_syncdist.cutoff.policies.registry import serialize
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.connection.config import SessionConfig

DAY = 24 * 3600.0
HELLO = SessionConfig(("host:1",), 0, 2, serialize(cutoff.FullSync())).hello(0, 1)


def test_only_days_without_heartbeats_count_toward_the_exit(monkeypatch):
    clock = types.SimpleNamespace(monotonic=lambda: 0.0, time=time.time)
    monkeypatch.setattr(shards_module, "time", clock)
    shards = shards_module.Shards(lambda hello: Job(Shard(hello)))
    clock.monotonic = lambda: 29 * DAY
    shards.beat(pb.BeatRequest(worker=0, incarnation=1))
    assert not shards.is_abandoned(58 * DAY)
    assert shards.is_abandoned(60 * DAY)


def test_a_replaced_shard_is_freed_without_an_automatic_collection():
    gc.disable()
    try:
        memory, job = MemoryRelease(), Job(Shard(HELLO))
        memory.poll([job], now=0.0)
        job.close()
        replaced, job = weakref.ref(job), Job(Shard(HELLO))
        memory.poll([job], now=1.0)
        memory.poll([job], now=10.0)
        assert replaced() is None
    finally:
        gc.unfreeze()
        gc.enable()
