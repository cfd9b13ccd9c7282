"""Summarizes a pipeline, so that the aggregator can name the cause if workers' batches differ."""

import tensorflow as tf

from tf_syncdist.data.batches import fingerprints
from tf_syncdist.data.order.python_code import derive_seed
from tf_syncdist.data.order.shuffles import SHUFFLES
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.tf_internals.datasets import nodes

# The arguments of each transformation that decide which element ends up where.
_ARGUMENTS = {
    **dict.fromkeys(nodes.BATCHES, ("batch_size",)),
    **dict.fromkeys(nodes.INTERLEAVES, ("cycle_length", "block_length")),
    **dict.fromkeys(("Repeat", "Skip", "Take"), ("count",)),
    "Shard": ("num_shards", "index"),
    "Shuffle": ("buffer_size",),
    "Window": ("size", "shift", "stride"),
}


def summarize(dataset: tf.data.Dataset, is_per_worker: bool) -> pb.InputSummary:
    """Fingerprints a pipeline's seeds, data and arguments, for comparison across workers.

    `is_per_worker` says whether each worker reads its own data.
    """
    pipeline = list(nodes.walk(dataset))
    # The other shuffles take the seeds of worker 0.
    shuffles = [n for n in pipeline if nodes.kind(n) in SHUFFLES and not nodes.reshuffles(n)]
    data = [t for node in pipeline for t in nodes.source_tensors(node) if t.dtype != tf.variant]
    with tf.init_scope(), tf.device("/CPU:0"):
        samples = [(t.shape.as_list(), fingerprints.sample(t).numpy().tobytes()) for t in data]
    arguments = [
        (nodes.kind(node), [nodes.argument(node, name) for name in _ARGUMENTS[nodes.kind(node)]])
        for node in pipeline
        if nodes.kind(node) in _ARGUMENTS
    ]
    return pb.InputSummary(
        seeds=derive_seed([nodes.seeds(n) for n in shuffles if nodes.has_explicit_seed(n)]),
        sources=derive_seed(samples),
        arguments=derive_seed(arguments),
        has_cache=any(nodes.kind(node) in nodes.CACHES for node in pipeline),
        calls_python=any(f.python_calls for node in pipeline for f in nodes.functions(node)),
        is_per_worker=is_per_worker,
        is_endless=int(dataset.cardinality()) == tf.data.INFINITE_CARDINALITY,
    )
