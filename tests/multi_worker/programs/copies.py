"""Counts what a step copies between the host and two devices, which stand in for GPUs."""

import collections
from typing import Any

import keras
import numpy as np
import task
import tensorflow as tf
from tensorflow.python.eager import context

import tf_syncdist
from tf_syncdist.strategies import sync_replicas
from tf_syncdist.tf_internals import devices as device_types
from tf_syncdist.tf_internals import graph_adapter

(cpu,) = tf.config.list_physical_devices("CPU")
tf.config.set_logical_device_configuration(cpu, [tf.config.LogicalDeviceConfiguration()] * 3)
host, *devices = [d.name for d in tf.config.list_logical_devices("CPU")]
sync_replicas.local_devices = lambda: devices[: task.ARGUMENTS["devices"]]
call_python = graph_adapter.call_python


def call_on_host(*args: Any, **kwargs: Any) -> Any:
    # As where the others are GPUs, which cannot call Python.
    with tf.device(host):
        return call_python(*args, **kwargs)


graph_adapter.call_python = call_on_host
if task.ARGUMENTS.get("as_gpus"):
    device_types.ACCELERATOR = "CPU"
strategy = tf_syncdist.SyncReplicasStrategy(**task.patience())

keras.utils.set_random_seed(1)
with strategy.scope():
    model = keras.Sequential([keras.Input((8,)), keras.layers.Dense(16), keras.layers.Dense(1)])
    model.compile(keras.optimizers.SGD(0.01, momentum=0.9), "mse", jit_compile=False)
x = np.random.RandomState(0).randn(64, 8).astype("float32")
context.context().enable_run_metadata()
model.fit(x, x[:, :1], batch_size=16, verbose=0, shuffle=False)
functions = context.context().export_run_metadata().function_graphs


def origin(name, by_name):
    node = by_name[name.partition(":")[0]]
    return origin(node.input[0], by_name) if node.op == "Identity" else node


copies: collections.Counter = collections.Counter()
for function in functions:
    nodes = [node for graph in function.partition_graphs for node in graph.node]
    by_name = {node.name: node for node in nodes}
    kinds = collections.Counter(node.op for node in nodes)
    # On some processors, oneDNN has operations of its own for products.
    if not kinds["PyFunc"] or not any("MatMul" in kind for kind in kinds):
        continue
    copies["all-reduces"] += kinds["CollectiveReduceV2"]
    # TensorFlow sends an empty constant for a control dependency between two devices.
    signals = {
        node.attr["tensor_name"].s.decode()
        for node in nodes
        if node.op == "_Send" and "/ctrl/" in node.input[0]
    }
    for node in nodes:
        name = node.attr["tensor_name"].s.decode()
        if node.op != "_Recv" or "control" in name.lower() or name in signals:
            continue
        sender, receiver = (
            node.attr[end].s.decode().split(":")[-1] for end in ("send_device", "recv_device")
        )
        if origin(name.split("_", 2)[2], by_name).op == "ReadVariableOp":
            continue  # The learning rate.
        if "tf_syncdist_exchange" in name:
            copies[f"results from {sender} to {receiver}"] += 1
        elif "sgd/" in name or "gradient_tape/" in name:
            copies[f"gradients from {sender} to {receiver}"] += 1
        elif "/input/" in name:
            copies[f"inputs from {sender} to {receiver}"] += 1
task.write(
    strategy.worker_index,
    {
        "copies": copies,
        "weights_sha256": tf_syncdist.variables_sha256(model.trainable_variables),
        "weights": [w.tolist() for w in model.get_weights()],
    },
)
