"""Traces steps as on a host with two GPUs, and counts their operations without executing them."""

import collections

import keras
import task
import tensorflow as tf

from tf_syncdist.tf_internals import subgraphs

strategy = task.sync_replicas(bucket_bytes=None, timeout_seconds=800)


def counts(build, optimizer):
    with strategy.scope():
        model, optimizer = build(), optimizer()
        optimizer.build(model.trainable_variables)

    def step():
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(model(tf.zeros((2, *model.input_shape[1:]))))
        optimizer.apply(tape.gradient(loss, model.trainable_variables))

    graph = tf.function(lambda: strategy.run(step), autograph=False).get_concrete_function().graph
    operations = set(subgraphs.operations_in(graph))
    python_calls = [op for op in operations if op.type == "PyFunc"]
    (update,) = {op.graph for op in operations if op.graph.name == "apply"}
    return {
        "variables": len(model.trainable_variables),
        "weights": sum(v.value.shape.num_elements() for v in model.trainable_variables),
        "python calls": len(python_calls),
        "dense values to the host": sum(
            t.shape.num_elements() or 0 for op in python_calls for t in op.inputs
        ),
        "update": collections.Counter(op.type for op in subgraphs.operations_in(update)),
    }


def convolutional():
    """Has about as many weights as ResNet-50, in 48 variables."""
    x = inputs = keras.Input((4, 4, 3))
    for _ in range(12):
        x = keras.layers.BatchNormalization()(keras.layers.Conv2D(512, 3, padding="same")(x))
    return keras.Model(inputs, x)


def table():
    return keras.Sequential(
        [keras.Input((3,)), keras.layers.Embedding(10_000, 128), keras.layers.Dense(256)]
    )


results = {}
if strategy.is_chief:
    results = {
        "convolutional": counts(convolutional, keras.optimizers.Adam),
        "table": counts(table, keras.optimizers.Adagrad),
    }
strategy.barrier()
task.write(strategy.worker_index, results)
