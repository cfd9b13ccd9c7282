"""Trains on changing shapes with `LearnedCutoff` and two devices, and records what is announced."""

from collections.abc import Callable
from typing import Any

import keras
import task
import tensorflow as tf

import tf_syncdist
from tf_syncdist.proto import tf_syncdist_pb2 as pb

(cpu,) = tf.config.list_physical_devices("CPU")
tf.config.set_logical_device_configuration(cpu, [tf.config.LogicalDeviceConfiguration()] * 2)

STEPS_PER_SHAPE = 8

strategy = tf_syncdist.SyncReplicasStrategy(
    cutoff=tf_syncdist.cutoff.LearnedCutoff(), detection_seconds=30.0, **task.PATIENCE
)
controller = strategy._controller
session = controller._session
reports: list[pb.StepFinished] = []
after_announcement: list[Callable[[], None]] = []
finish, announce = session.finish, session.exchanges.send_compiling


def record_finish(report: pb.StepFinished) -> None:
    reports.append(report)
    finish(report)


def record_announcement(*args: Any) -> None:
    announce(*args)
    while after_announcement:
        after_announcement.pop()()


session.finish, session.exchanges.send_compiling = record_finish, record_announcement


def new_model() -> keras.Model:
    layers = [keras.layers.Dense(4), keras.layers.GlobalAveragePooling1D(), keras.layers.Dense(1)]
    return keras.Sequential([keras.Input((None, 2)), *layers])


class Together(keras.callbacks.Callback):
    """Keeps a worker from replaying all steps with one shape."""

    def __init__(self, name: str) -> None:
        super().__init__()
        self._name = name

    def on_train_batch_begin(self, batch: int, logs: dict | None = None) -> None:
        task.meet(strategy, f"{self._name}_{batch}")


def fit(jit_compile: bool) -> None:
    """Trains on three shapes, of which the last differs from the first in its batch size."""
    shapes = tf.repeat([[8, 3], [8, 5], [8, 3], [4, 3]], STEPS_PER_SHAPE, axis=0)
    data = tf.data.Dataset.from_tensor_slices(shapes)
    data = data.map(lambda s: (tf.ones([s[0], s[1], 2]), tf.ones([s[0], 1])))
    with strategy.scope():
        model = new_model()
        model.compile("sgd", "mse", jit_compile=jit_compile, steps_per_execution=2)
    model.fit(data, verbose=0, shuffle=False, callbacks=[Together(f"fit_{jit_compile}")])


def loop(retraces: bool) -> None:
    """Gives only the devices of worker 1 other lengths, and at last a new pair of known ones."""
    with strategy.scope():
        model, optimizer = new_model(), keras.optimizers.SGD(0.01)
        optimizer.build(model.trainable_variables)

    @tf.function(jit_compile=not retraces)
    def gradients_of(x: tf.Tensor) -> Any:
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(model(x) ** 2) / 8
        return tape.gradient(loss, model.trainable_variables)

    def replica_step(x: tf.Tensor) -> None:
        optimizer.apply(gradients_of(x), model.trainable_variables)

    @tf.function
    def step(lengths: Any) -> None:
        batch = strategy.experimental_distribute_values_from_function(
            lambda context: tf.ones([2, lengths[context.replica_id_in_sync_group % 2], 2])
        )
        strategy.run(replica_step, args=(batch,))

    phases = [(3, 3), (4, 3)] if retraces else [(3, 3), (4, 3), (3, 5), (4, 5)]
    for phase, lengths in enumerate(phases):
        name = f"loop_{retraces}_{phase}"
        if strategy.worker_index and phase in (1, 2):
            # However slow this machine is, worker 0 begins its step after the announcement.
            after_announcement.append(lambda name=name: task.meet(strategy, name))
        else:
            task.meet(strategy, name)
        own = lengths if strategy.worker_index else phases[0]
        for _ in range(STEPS_PER_SHAPE):
            step(own if retraces else tf.constant(own))


def recorded(train: Callable[[bool], None], argument: bool) -> dict[str, Any]:
    first = controller.run
    train(argument)
    controller.deferred.settle()
    compiled = [r for r in reports if r.has_compiled and r.step >= first]
    return {
        "compiled": [report.step - first for report in compiled],
        "used": [report.outcome == pb.CONTRIBUTED for report in compiled],
        "compile_seconds": controller.measurements.compilations.compile_seconds,
    }


results = {
    "fit": recorded(fit, False),
    "xla_fit": recorded(fit, True),
    "xla_loop": recorded(loop, False),
    "retraced_loop": recorded(loop, True),
}
task.write(strategy.worker_index, results)
