"""Compiles the steps of validation, `evaluate` and `predict` on a worker with one device.

Keras does not, because `compiled_steps.py` has turned `model.jit_compile` off. These steps do not
communicate, so XLA compiles them whole.
"""

from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tf_syncdist.keras_hooks import compiled_steps
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.tf_internals import graph_adapter, layer_adapter
from tf_syncdist.worker.worker import Worker


def compile_if_requested(
    call: KerasCall | None, fn: Callable, step: Callable, worker: Worker
) -> Callable:
    """Returns `step`, compiled if it is Keras' inference step of a model that asks for XLA.

    Args:
        call: The Keras method that takes the step, if any.
        fn: The function that was passed to `strategy.run`.
        step: The replica function that the strategy has made of `fn`.
        worker: Logs why XLA cannot compile the step.
    """
    if call is None or call.trains or tf.executing_eagerly() or graph_adapter.is_compiled():
        return step
    model = call.model
    is_of_keras = (
        fn == model.test_step or getattr(fn, "__name__", "") == layer_adapter.STEP_FUNCTION
    )
    device, *others = model.distribute_strategy.extended.worker_devices
    # Keras does not compile for several devices either; their losses need each other's values.
    if others or not (is_of_keras and compiled_steps.was_requested(model)):
        return step
    converted = graph_adapter.convert(step)

    @graph_adapter.own_code
    def compiled_step(data: Any) -> Any:
        try:
            function = tf.function(
                lambda batch: converted(batch), autograph=False, jit_compile=True
            )
            traced = function.get_concrete_function(data)
            # TensorFlow would otherwise fail only when it executes the step.
            with tf.init_scope():
                compiled_steps.try_compiling(lambda batch: traced(batch), data, device)
        except Exception as error:  # noqa: BLE001 - the uncompiled step raises a user's error again
            outputs = converted(data)
            # Otherwise `fit` has logged that it runs without XLA.
            if compiled_steps.compiles(model) and worker.is_chief:
                compiled_steps.log_uncompiled(
                    worker, f"the steps of `{call.method}`", compiled_steps.reason_of(error)
                )
            return outputs
        return traced(data)

    return compiled_step
