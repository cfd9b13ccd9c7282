"""Chooses the tracer and the controller that implement the options of a synchronous job."""

import functools
from collections.abc import Callable

from tf_syncdist.step.batch_statistics import (
    BatchStatistics,
)
from tf_syncdist.step.compression.low_rank_tracer import LowRankTracer
from tf_syncdist.step.compression.settings import LowRankCompression
from tf_syncdist.step.elastic.elastic_controller import ElasticController
from tf_syncdist.step.elastic.elastic_steps import ElasticTracer
from tf_syncdist.step.partial_steps import PartialController, PartialTracer
from tf_syncdist.step.runtime.controller import RunController
from tf_syncdist.step.step_tracing import StepTracer, TracerHost
from tf_syncdist.strategies.replica_options import ReplicaOptions
from tf_syncdist.worker import options


def make_tracer(host: TracerHost, chosen: ReplicaOptions, num_workers: int) -> StepTracer:
    capabilities = chosen.capabilities(num_workers)
    tracer: StepTracer
    if (low_rank := chosen.low_rank()) is not None:
        tracer = LowRankTracer(host, capabilities, low_rank.rank)
    else:
        assert not isinstance(chosen.compression, LowRankCompression)
        kind = PartialTracer if chosen.partial else ElasticTracer if chosen.pieces else StepTracer
        tracer = kind(host, capabilities, options.COMPRESSIONS[chosen.compression])
    synchronizes = chosen.synchronize_batch_norm
    tracer.batch_statistics = BatchStatistics(bool(synchronizes), warns=synchronizes is None)
    return tracer


def controller_factory(chosen: ReplicaOptions) -> Callable[..., RunController]:
    if chosen.partial:
        return PartialController
    if chosen.pieces:
        return functools.partial(ElasticController, pieces=chosen.pieces)
    return RunController
