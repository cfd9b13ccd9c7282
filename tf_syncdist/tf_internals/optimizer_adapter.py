"""The private parts of Keras' optimizers; see `private_names.py`."""

import contextlib
import inspect
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.tf_internals.early_adapter import private
from tf_syncdist.tf_internals.private_names import seam
from tf_syncdist.tf_internals.variable_adapter import recreate_in_scope

# Keras' optimizers say in no public way that they are about to update variables, or that they ask
# whether gradients are finite; the names of the methods that they hand to tf.distribute do.
UPDATE_STEP = seam(keras.optimizers.Optimizer, "_distributed_tf_update_step")
# A local function. Under another name, Keras would merely apply its own, slower weight decay.
DECAY_STEP = "distributed_apply_weight_decay"
CHECK_FINITE = seam(keras.optimizers.LossScaleOptimizer, "check_finite")
APPLY_FINITE = seam(keras.optimizers.LossScaleOptimizer, "_stateful_handle_finite_grads")

# An optimizer clips a replica's gradients by this, before it adds up those of all.
CLIP = seam(keras.optimizers.Optimizer, "_clip_gradients")
# Private methods that subclasses override, and that get no gradients. If one is renamed, such a
# subclass merely has its gradients all-reduced earlier.
OPTIMIZER_HOOKS_WITHOUT_GRADIENTS = (
    "_apply_weight_decay",
    "_get_current_learning_rate",
    "_use_weight_decay",
)


def strategy_of(optimizer: object) -> tf.distribute.Strategy:
    return private(optimizer, "_distribution_strategy")


def move_optimizer(optimizer: object, variables: Sequence[keras.Variable]) -> None:
    """Moves an optimizer to the current strategy, and recreates the given variables there."""
    setattr(optimizer, seam(optimizer, "_distribution_strategy"), tf.distribute.get_strategy())
    for variable in variables:
        recreate_in_scope(variable)


def with_wrapped(optimizers: Iterable[Any]) -> list[keras.optimizers.Optimizer]:
    """Returns optimizers and all that they wrap, each once, and a wrapper before its inner ones.

    Keras has no common interface for wrappers, so this searches attributes and their containers.
    """
    found: list[keras.optimizers.Optimizer] = []
    seen: set[int] = set()

    def visit(value: Any) -> None:
        if id(value) in seen:
            return
        seen.add(id(value))
        for member in _members_of(value):
            visit(member)
        if isinstance(value, keras.optimizers.Optimizer):
            found.append(value)

    for optimizer in optimizers:
        visit(optimizer)
    return found[::-1]


def _members_of(value: Any) -> Iterable[Any]:
    if isinstance(value, keras.optimizers.Optimizer):
        return vars(value).values()
    if isinstance(value, Mapping):
        return value.values()
    if inspect.isfunction(value):
        # A `MultiOptimizer` learns the optimizers that its function returns only when it is built.
        with contextlib.suppress(ValueError):  # A variable of the closure has no value yet.
            used = inspect.getclosurevars(value)
            return [*used.nonlocals.values(), *used.globals.values()]
    return value if isinstance(value, list | tuple | set) else ()


def _inner(optimizer: Any) -> Any:
    """Returns the optimizer that updates; the lists of one that scales losses may be empty."""
    scales = isinstance(optimizer, keras.optimizers.LossScaleOptimizer)
    return optimizer.inner_optimizer if scales else optimizer


def trained_by(optimizer: object) -> list:
    return list(private(_inner(optimizer), "_trainable_variables"))


def step_counter_of(optimizer: object) -> keras.Variable:
    """Returns the variable behind `iterations`, which is only a tensor with accumulation."""
    return private(_inner(optimizer), "_iterations")


def averages_of(optimizer: object) -> list:
    """Returns the Keras variables in which an optimizer averages what it trains over time."""
    inner = _inner(optimizer)
    uses = getattr(inner, "use_ema", False)
    return list(private(inner, "_model_variables_moving_average")) if uses else []


# Where Keras' optimizers keep their slots, which the public API distinguishes only by name.
_SLOT_LISTS = {
    "accumulator": "_accumulators",
    "average_gradient": "_average_gradients",
    "momentum": "_momentums",
    "sgd_momentum": "momentums",
    "velocity": "_velocities",
}


def slot_of(optimizer: Any, variable: tf.Variable, name: str) -> tf.Variable:
    """Returns one of the variables that an optimizer keeps for a trained variable."""
    index = private(optimizer, "_get_variable_index")(variable)
    return private(optimizer, _SLOT_LISTS[name])[index].value


def uses_weight_decay(optimizer: Any, variable: tf.Variable) -> bool:
    """Returns whether a variable is decayed; `exclude_from_weight_decay` has no public getter."""
    return private(optimizer, "_use_weight_decay")(variable)
