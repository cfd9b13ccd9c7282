"""Recognizes the optimizers whose update is known, because it is Keras' own.

A *stock* optimizer has one of the classes below, not a subclass, and none of its methods was
replaced. Any other optimizer is *custom*, and takes no shortcut.
"""

import numbers
from collections.abc import Iterator
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.tf_internals import optimizer_adapter, versions
from tf_syncdist.tf_internals.known_code import keras_code

# Each updates a variable from its gradient, its slots, the learning rate, the iteration number and
# the optimizer's public attributes. Nadam also reads a variable that it writes before the update.
_NAMES = """Adadelta Adafactor Adagrad Adam AdamW Adamax Ftrl Lamb Lion Muon Nadam RMSprop SGD
    ScheduleFreeAdamW""".split()
_APPLY_METHODS = {"apply", "apply_gradients"}
# Keras calls these either without gradients, or after its all-reduce.
_AFTER_ALL_REDUCE = {
    *"__init__ build get_config from_config learning_rate variables set_weights".split(),
    *"add_variable add_variable_from_reference exclude_from_weight_decay scale_loss".split(),
    *"load_own_variables save_own_variables finalize_variable_values".split(),
    *"update_step assign assign_add assign_sub".split(),
    *optimizer_adapter.OPTIMIZER_HOOKS_WITHOUT_GRADIENTS,
}


def is_stock(optimizer: Any) -> bool:
    """Returns whether an optimizer runs only Keras' code, and has no setting from a trace."""
    kind = type(optimizer)
    return (
        keras_code.is_keras_class(kind)
        and kind.__name__ in _NAMES
        # `build` only creates the slots, and is no part of an update.
        and keras_code.overridden_methods(optimizer) <= {"build"}
        and all(_is_constant(value) or _is_variable(value) for _, value in _settings(optimizer))
    )


def stock_class(optimizer: Any) -> type | None:
    """Returns the class of a stock optimizer whose settings are constant; otherwise `None`.

    The update of such an optimizer may be computed by other operations, or at a later time.
    """
    return None if why_not_constant(optimizer) else type(optimizer)


def why_not_constant(optimizer: Any) -> str:
    """Returns why `stock_class` is `None`, as a clause that can follow "because"."""
    if not is_stock(optimizer):
        return describe_custom(optimizer)
    if not versions.has_tested_optimizers():
        return "the optimizers of this Keras version have not been tested"
    for name, value in _settings(optimizer):
        if not _is_constant(value):
            return f"the optimizer's `{name}` is a variable, which may change after a step"
    return ""


def describe_custom(optimizer: Any) -> str:
    return f"the optimizer {type(optimizer).__name__} is not an unmodified optimizer of Keras"


def overrides_apply(optimizer: Any) -> bool:
    """Returns whether custom code gets the gradients before Keras' `apply` does."""
    return bool(keras_code.overridden_methods(optimizer) & _APPLY_METHODS)


def may_read_local_gradients(optimizer: Any) -> bool:
    """Returns whether Keras' `apply` may pass gradients to custom code before its all-reduce."""
    return not keras_code.overridden_methods(optimizer) <= _AFTER_ALL_REDUCE | _APPLY_METHODS


def _settings(optimizer: Any) -> Iterator[tuple[str, Any]]:
    """Yields an optimizer's public attributes, except for its slots and a replaced `build`."""
    for name, value in vars(optimizer).items():
        if not (name.startswith("_") or name == "build" or tf.nest.is_nested(value)):
            yield name, value


def _is_constant(value: Any) -> bool:
    return value is None or isinstance(value, numbers.Number | str)


def _is_variable(value: Any) -> bool:
    return isinstance(value, keras.Variable | tf.Variable)
