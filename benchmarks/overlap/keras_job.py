"""Trains with `fit` on TensorFlow, with Keras 3 or legacy Keras."""

import tensorflow as tf

from benchmarks.overlap import models
from benchmarks.overlap.models import keras
from benchmarks.overlap.turn_timer import UNTIMED_STEPS, TurnTimer

_FOREVER = 10**9


def _strategy(options: set[str], pack_mb: float) -> tf.distribute.Strategy:
    if "mwms" in options:
        packs = tf.distribute.experimental.CommunicationOptions(round(pack_mb * 2**20))
        return tf.distribute.MultiWorkerMirroredStrategy(communication_options=packs)
    if "ours" not in options:
        return tf.distribute.get_strategy()
    import tf_syncdist
    from tf_syncdist import propagation

    policies = {
        "fifo": propagation.FifoPropagation(),
        "serial": propagation.FifoPropagation(overlap=False),
        "priority": propagation.PriorityPropagation(),
    }
    return tf_syncdist.SyncReplicasStrategy(
        # The peers do not synchronize it either.
        synchronize_batch_norm=False,
        propagation=next((policies[name] for name in options & policies.keys()), None),
        insecure="insecure" in options,
        print_report=False,
        connect_timeout_seconds=600,
    )


def _optimizer(name: str, options: set[str]) -> keras.optimizers.Optimizer:
    # Legacy Keras has fused kernels only in its older optimizers.
    classes = keras.optimizers.legacy if models.IS_LEGACY else keras.optimizers
    kind = classes.SGD if models.uses_sgd(name) else classes.Adam
    optimizer = kind(1e-3, global_clipnorm=1.0 if "clipnorm" in options else None)
    return keras.optimizers.LossScaleOptimizer(optimizer) if "scaled" in options else optimizer


def train(name: str, options: set[str], steps: int, pack_mb: float) -> None:
    """Trains for one epoch in each turn. `options` has the parts of the system's name."""
    if "devices" in options:
        (cpu,) = tf.config.list_physical_devices("CPU")
        tf.config.set_logical_device_configuration(
            cpu, [tf.config.LogicalDeviceConfiguration()] * 2
        )
    strategy = _strategy(options, pack_mb)
    with strategy.scope():
        model, x, y = models.build(name, strategy.num_replicas_in_sync)
        loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True)
        model.compile(_optimizer(name, options), loss, jit_compile="xla" in options)
    data = tf.data.Dataset.from_tensors((x, y)).repeat(UNTIMED_STEPS + steps)
    if "unknown" in options:
        data = data.filter(lambda *_: True)
    data_options = tf.data.Options()
    # On one core, the autotuning thread can delay the end of an epoch by many seconds.
    data_options.autotune.enabled = False
    timer = TurnTimer(model)
    callback = keras.callbacks.LambdaCallback(
        on_epoch_begin=timer.begin, on_epoch_end=timer.end, on_train_batch_end=timer.end_step
    )
    data = data.with_options(data_options)
    model.fit(data, epochs=_FOREVER, shuffle=False, verbose=0, callbacks=[callback])
