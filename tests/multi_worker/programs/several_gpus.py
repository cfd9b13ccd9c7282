"""Trains models with 2.4 MB of gradients as on hosts with several GPUs, with Keras' default XLA."""

import os
import signal
import sys
from typing import Any

import keras
import numpy as np
import simulated_gpu
import task
import tensorflow as tf
from keras import layers

from tf_syncdist.control.job_state import JobState
from tf_syncdist.step import step_graph
from tf_syncdist.strategies import replica_options
from tf_syncdist.tf_internals import op_types

IS_PLAIN = "TF_CONFIG" not in os.environ
IS_LATE = task.ARGUMENTS.get("backup_workers", 0) > 0
BATCH_SIZE, STEPS, WORDS = 24, 10, 50
# Odd sizes need padding within a pack.
WIDTHS = (445, 450, 447, 451)

generator = np.random.default_rng(0)
# Plain Keras clips and squares each occurrence of a word separately, so a batch repeats none.
x = np.concatenate([generator.permutation(WORDS)[: 2 * BATCH_SIZE] for _ in range(STEPS)])
x = x.reshape(-1, 2).astype("int32")
y = (x[:, :1] / WORDS).astype("float32")

if IS_PLAIN:
    strategy = tf.distribute.get_strategy()
else:
    # The job's own choice depends on the machine's speed. A fixed sequence has all transitions.
    JobState.is_layered = lambda _, step: step % 5 > 0
    replica_options.spans_hosts = lambda role: True
    # The job must not pause when it loses a worker.
    options = {} if IS_LATE else {"min_workers": None}
    strategy = task.sync_replicas(
        bucket_bytes=None, transport="tcp", detection_seconds=60.0, **options
    )

traces = []
emit_step = step_graph.emit_step
step_graph.emit_step = lambda *arguments: traces.append(arguments[2]) or emit_step(*arguments)


def build(optimizer, policy="float32") -> keras.Model:
    hidden = [layers.Dense(width, "tanh", dtype=policy) for width in WIDTHS[1:]]
    embedding = layers.Embedding(WORDS, WIDTHS[0], dtype=policy)
    head = [layers.GlobalAveragePooling1D(), layers.Dense(1)]
    model = keras.Sequential([keras.Input((2,), dtype="int32"), embedding, *hidden, *head])
    model.compile(optimizer, "mse")
    return model


def deferred() -> keras.Model:
    rate = keras.optimizers.schedules.CosineDecay(1e-3, STEPS)
    return build(keras.optimizers.SGD(rate, momentum=0.9, weight_decay=0.1, clipvalue=0.5))


def scaled() -> keras.Model:
    inner = keras.optimizers.SGD(1e-2, momentum=0.9, global_clipnorm=0.1)
    optimizer = keras.optimizers.LossScaleOptimizer(inner, initial_scale=2.0**10)
    return build(optimizer, "mixed_float16")


class Recorder(keras.callbacks.Callback):
    """Records each step's events, and makes the last worker late if the job has a backup."""

    def __init__(self) -> None:
        super().__init__()
        self.steps: list[dict[str, Any]] = []

    def on_train_batch_begin(self, batch, logs=None):
        if IS_LATE and strategy.worker_index == 1 and batch == 4:
            task.fall_behind(strategy)
        if hasattr(self.model.optimizer, "dynamic_scale"):
            # One step overflows by far, so that no rounding decides whether it does.
            self.model.optimizer.dynamic_scale.assign(2.0**40 if batch == 2 else 2.0**10)
        simulated_gpu.take_events()

    def on_train_batch_end(self, batch, logs=None):
        events = simulated_gpu.take_events()
        self.steps.append(
            {
                "collectives": [e.description.split() for e in events if e.kind == "collective"],
                "misplaced": [e.size for e in events if e.kind.startswith("not_on")],
                "is_deferred": not IS_PLAIN and strategy._controller.step.previous is not None,
            }
        )


def segments_before_collectives(graph: tf.Graph) -> list[int]:
    """Returns for each collective, in the order of the trace, how many XLA segments it awaits."""
    awaited: dict[tf.Operation, frozenset] = {}
    for op in graph.get_operations():
        sources = (*(tensor.op for tensor in op.inputs), *op.control_inputs)
        is_segment = op.type in op_types.CALLS and "_XlaMustCompile" in op.node_def.attr
        own = [op] if is_segment and op.get_attr("_XlaMustCompile") else []
        awaited[op] = frozenset(own).union(*(awaited.get(source, ()) for source in sources))
    on_first = (op for op in awaited if op.type.startswith("Collective") and "GPU:0" in op.device)
    return [len(awaited[op]) for op in on_first]


def train(create) -> dict[str, Any]:
    keras.utils.set_random_seed(0)
    with strategy.scope():
        model = create()
        model.optimizer.build(model.trainable_variables)
    before, recorder, counts = model.get_weights(), Recorder(), task.Counts(strategy)
    # A short last batch needs a second compilation, which one job and case can cover.
    count = len(x) - 4 * (create is deferred and not IS_LATE)
    data = tf.data.Dataset.from_tensor_slices((x[:count], y[:count])).batch(BATCH_SIZE)
    model.fit(data, shuffle=False, verbose=0, callbacks=[recorder])
    changes = [new - old for new, old in zip(model.get_weights(), before, strict=True)]
    result = {
        "changes": [np.ravel(change)[:20].tolist() for change in changes],
        "updates": int(model.optimizer.iterations.numpy()),
    }
    if IS_PLAIN:
        return result
    variables = (v.value for v in (*model.variables, *model.optimizer.variables))
    return result | {
        **task.hashes(model),
        **counts.read(),
        "steps": recorder.steps,
        "segments": segments_before_collectives(traces[-1].graph),
        "table_bytes": before[0].nbytes,
        "all_reduces": len(strategy._controller.all_reduces.last_plans),
        "devices_agree": all(
            len({copy.numpy().tobytes() for copy in variable.values}) == 1 for variable in variables
        ),
    }


def collectives_when_a_peer_dies() -> list[list[str]]:
    """Returns the device and key of each collective in a `fit` that loses the other worker."""
    with strategy.scope():
        # The update of so small a model is not deferred.
        model = keras.Sequential([keras.Input((1,)), layers.Dense(1)])
        model.compile("sgd", "mse", jit_compile=False)

    def begin(batch, logs):
        if batch == 2 and strategy.worker_index == 1:
            os.kill(os.getpid(), signal.SIGKILL)

    simulated_gpu.take_events()
    fault = keras.callbacks.LambdaCallback(on_train_batch_begin=begin)
    model.fit(y[:32], y[:32], batch_size=8, verbose=0, callbacks=[fault])
    return [e.description.split() for e in simulated_gpu.take_events() if e.kind == "collective"]


results = {}
for case in (deferred, scaled):
    print(f"begins: {case.__name__}", file=sys.stderr, flush=True)
    results[case.__name__] = train(case)
if not IS_PLAIN:
    task.meet(strategy, "end")
task.write(0 if IS_PLAIN else strategy.worker_index, results)
if not (IS_PLAIN or IS_LATE):
    task.write(0, results | {"lost_peer": collectives_when_a_peer_dies()})
