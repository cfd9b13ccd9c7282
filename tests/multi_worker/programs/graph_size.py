"""Counts the traces of a training step, and the operations that its update adds to the graph."""

import collections
from unittest import mock

import keras
import numpy as np
import task
import tensorflow as tf

from tf_syncdist.strategies import replica_options
from tf_syncdist.strategies.replica_input.share_follower import ShareFollower

if task.ARGUMENTS.get("hosts"):
    # Loopback addresses count as one host.
    replica_options.spans_hosts = lambda role: True
# The job's own choice depends on the machine's speed.
used_shares = set()


def shares_at(_, step):
    used_shares.add(shares := ((), (3, 1), (1, 3))[step % 3])
    return shares


if task.ARGUMENTS.get("options", {}).get("worker_shares"):
    mock.patch.object(ShareFollower, "_at", shares_at).start()
strategy = task.sync_replicas(**task.ARGUMENTS.get("options", {}), bucket_bytes=None)

LAST_LAYERS = {
    "static": lambda x: x * (1.0 if isinstance(keras.ops.shape(x)[0], int) else 0.5),
    "dynamic": lambda x: keras.ops.reshape(x, (keras.ops.shape(x)[0], 1)),
}
with strategy.scope():
    model = keras.Sequential([keras.Input((256,)), *map(keras.layers.Dense, [256] * 9 + [1])])
    if size := task.ARGUMENTS.get("size"):
        model.add(keras.layers.Lambda(LAST_LAYERS[size], output_shape=(1,)))
    model.compile(keras.optimizers.AdamW(), "mse", jit_compile=task.ARGUMENTS.get("xla", False))

traces, run = [], strategy.run
strategy.run = lambda *a, **k: traces.append(tf.compat.v1.get_default_graph()) or run(*a, **k)
x = np.random.default_rng(0).normal(size=(task.ARGUMENTS["examples"], 256)).astype("float32")
# The rate is in a variable, so changing it needs no retrace.
warm_up = keras.callbacks.LambdaCallback(
    on_train_batch_end=lambda _, logs: model.optimizer.learning_rate.assign_add(1e-6)
)
stop = keras.callbacks.LambdaCallback(
    on_epoch_end=lambda epoch, logs: setattr(model, "stop_training", epoch == 2)
)
data = {"x": x, "y": x[:, 0], "batch_size": task.ARGUMENTS.get("batch_size", 8)}
if task.ARGUMENTS.get("pipeline"):
    data = {"x": tf.data.Dataset.from_tensor_slices((x, x[:, 0])).batch(data["batch_size"])}
for _ in range(2):
    model.fit(**data, epochs=task.ARGUMENTS.get("epochs", 3), verbose=0, callbacks=[warm_up, stop])

definition = traces[0].as_graph_def()
functions = {f.signature.name: f for f in definition.library.function}
of_all_traces = {f.signature.name: f for g in traces for f in g.as_graph_def().library.function}
updates = [
    f for f in of_all_traces.values() if any(n.op == "ResourceApplyAdam" for n in f.node_def)
]
kinds = collections.Counter(node.op for f in updates for node in f.node_def)
task.write(
    strategy.worker_index,
    {
        **task.hashes(model),
        "static": [graph.inputs[0].shape.is_fully_defined() for graph in traces],
        "share_choices": len(used_shares),
        "variables": len(model.trainable_variables),
        "kernels": kinds["ResourceApplyAdam"],
        "decays": kinds["AssignSubVariableOp"],
        "update_functions": len(updates),
        "update_operations": kinds.total(),
        "inlined_updates": sum("_noinline" not in f.attr for f in updates),
        "operations": len(definition.node) + sum(len(f.node_def) for f in functions.values()),
    },
)
