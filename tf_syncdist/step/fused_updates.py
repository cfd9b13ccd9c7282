"""Fused optimizer updates: one in-place kernel per variable instead of a chain of operations.

Every worker updates all weights, however small its part of the batch is. TensorFlow's fused kernels
round differently from Keras' formulas, but identically on all workers, which a compiler would not
guarantee across machines.

Adam's kernel computes `1 - beta_2` in float32, which changes that factor by 1.3e-5 at the default.
"""

import functools
import math
from collections.abc import Callable, Iterable
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.tf_internals import graph_adapter, optimizer_adapter, variable_adapter
from tf_syncdist.tf_internals.devices import are_gpus, local_devices
from tf_syncdist.tf_internals.known_code.stock_optimizers import stock_class

# Some kernels need further operations around them. On a CPU, they gain nothing for smaller
# variables, which stay in the cache between the passes of Keras' own update.
_MIN_ELEMENTS = 2**14
# The largest ratio of Adagrad's epsilon to its initial accumulator; see `_adagrad`.
_MAX_EPSILON_RATIO = 2e-6

# Returns the handle of the optimizer's slot with a given name, for the variable being updated.
_Slots = Callable[[str], tf.Tensor]
# Takes the optimizer, its slots, and the inputs that all kernels have: `var`, `lr` and `grad`.
_Kernel = Callable[..., Any]


def update(
    strategy: tf.distribute.Strategy,
    optimizer: Any,
    pairs: Iterable[tuple[Any, tf.Variable]],
    learning_rate: Any,
) -> list[tuple[Any, tf.Variable]]:
    """Applies the fused update where possible; returns the remaining gradient-variable pairs."""
    on_gpus = are_gpus(local_devices())
    kernel = _kernel_of(optimizer, on_gpus)
    is_wrapped = kernel is _adagrad or (kernel is _rmsprop and not optimizer.momentum)
    min_elements = _MIN_ELEMENTS if is_wrapped and not on_gpus else 1
    remaining = []
    for gradient, variable in pairs:
        # With several devices, each has its own copy of the gradient.
        if kernel and _can_fuse(
            strategy.experimental_local_results(gradient)[0], variable, min_elements
        ):
            slots = functools.partial(_slot_handle, optimizer, variable)
            apply = _update_function(functools.partial(kernel, optimizer, slots))
            strategy.extended.update(variable, apply, args=(gradient, learning_rate), group=False)
        else:
            remaining.append((gradient, variable))
    return remaining


def _kernel_of(optimizer: Any, on_gpus: bool) -> _Kernel | None:
    kind = stock_class(optimizer)
    if kind in (keras.optimizers.Adam, keras.optimizers.AdamW):
        return None if optimizer.amsgrad else functools.partial(_adam, {})
    if kind is keras.optimizers.SGD:
        return _sgd
    if kind is keras.optimizers.RMSprop:
        return _rmsprop
    # On a GPU, the host would have to wait for the condition in `_adagrad`.
    if kind is keras.optimizers.Adagrad and not on_gpus:
        limit = _MAX_EPSILON_RATIO * optimizer.initial_accumulator_value
        return _adagrad if 0 <= optimizer.epsilon <= limit else None
    return None


def _can_fuse(gradient: Any, variable: tf.Variable, min_elements: int) -> bool:
    return (
        not isinstance(gradient, tf.IndexedSlices)
        and variable.dtype == gradient.dtype == tf.float32
        and (gradient.shape.num_elements() or 0) >= min_elements
    )


def _update_function(kernel: _Kernel) -> Callable:
    @graph_adapter.own_code
    def apply(variable: tf.Variable, gradient: tf.Tensor, learning_rate: Any) -> Any:
        variable_adapter.mark_as_used(variable)
        return kernel(var=variable.handle, lr=_float(learning_rate), grad=gradient)

    return apply


def _slot_handle(optimizer: Any, variable: tf.Variable, name: str) -> tf.Tensor:
    slot = optimizer_adapter.slot_of(optimizer, variable, name)
    variable_adapter.mark_as_used(slot)
    return slot.handle


def _float(value: Any) -> tf.Tensor:
    return tf.cast(value, tf.float32)


def _adam(scalars: dict[str, dict], optimizer: Any, slots: _Slots, **inputs: tf.Tensor) -> Any:
    """Emits Adam's update. `scalars` caches, by device, the inputs that all variables share."""
    device = inputs["var"].device
    if device not in scalars:
        step = _float(optimizer.iterations + 1)
        beta_1, beta_2 = _float(optimizer.beta_1), _float(optimizer.beta_2)
        scalars[device] = {
            "beta1_power": tf.pow(beta_1, step),
            "beta2_power": tf.pow(beta_2, step),
            "beta1": beta_1,
            "beta2": beta_2,
            "epsilon": _float(optimizer.epsilon),
        }
    return tf.raw_ops.ResourceApplyAdam(
        m=slots("momentum"), v=slots("velocity"), **scalars[device], **inputs
    )


def _sgd(optimizer: Any, slots: _Slots, var: tf.Tensor, lr: tf.Tensor, grad: tf.Tensor) -> Any:
    if optimizer.momentum == 0:
        return tf.raw_ops.ResourceApplyGradientDescent(var=var, alpha=lr, delta=grad)
    return tf.raw_ops.ResourceApplyKerasMomentum(
        var=var,
        accum=slots("sgd_momentum"),
        lr=lr,
        grad=grad,
        momentum=_float(optimizer.momentum),
        use_nesterov=bool(optimizer.nesterov),
    )


def _adagrad(optimizer: Any, slots: _Slots, var: tf.Tensor, lr: tf.Tensor, grad: tf.Tensor) -> Any:
    # Keras divides by sqrt(a + epsilon), and the kernel by sqrt(a) + offset. With this offset they
    # agree at the initial accumulator. Above it, the relative difference stays below
    # epsilon / (8 * initial), which `_MAX_EPSILON_RATIO` limits to float32's rounding error.
    initial, accumulator = optimizer.initial_accumulator_value, slots("accumulator")
    offset = math.sqrt(initial + optimizer.epsilon) - math.sqrt(initial)
    read = functools.partial(tf.raw_ops.ReadVariableOp, resource=accumulator, dtype=tf.float32)

    def fused() -> None:
        tf.raw_ops.ResourceApplyAdagradV2(
            var=var, accum=accumulator, lr=lr, epsilon=_float(offset), grad=grad
        )

    def unfused() -> None:
        tf.raw_ops.AssignAddVariableOp(resource=accumulator, value=tf.square(grad))
        change = lr * grad / tf.sqrt(read() + optimizer.epsilon)
        tf.raw_ops.AssignSubVariableOp(resource=var, value=change)

    def choose() -> None:
        # Updates only increase the accumulator, but a program may reset it or load another one.
        tf.cond(tf.reduce_min(read()) >= initial, fused, unfused)

    return _as_one_operation(choose)


def _rmsprop(optimizer: Any, slots: _Slots, **inputs: tf.Tensor) -> Any:
    inputs.update(
        ms=slots("velocity"),
        rho=_float(optimizer.rho),
        momentum=_float(optimizer.momentum),
        epsilon=_float(optimizer.epsilon),
    )
    kernel = tf.raw_ops.ResourceApplyRMSProp
    if optimizer.centered:
        kernel = tf.raw_ops.ResourceApplyCenteredRMSProp
        inputs.update(mg=slots("average_gradient"))
    if optimizer.momentum > 0:
        return kernel(mom=slots("momentum"), **inputs)

    def with_temporary_momentum() -> None:
        # The kernel needs a momentum slot, which Keras omits. It multiplies the content by zero.
        kernel(mom=variable_adapter.temporary_slot(inputs["grad"]), **inputs)

    return _as_one_operation(with_temporary_momentum)


def _as_one_operation(emit: Callable[[], None]) -> Any:
    """Emits an update as one function call, which the analyses of a step do not take apart."""
    if tf.executing_eagerly():
        return emit()
    return tf.function(emit, autograph=False).get_concrete_function()()
