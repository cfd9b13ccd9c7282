"""Variables of a strategy: which there are, what they hold, and fingerprints of them."""

import concurrent.futures
import contextlib
import functools
import hashlib
import weakref
from collections.abc import Callable, Iterable
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.propagation.variable_matching import Spec
from tf_syncdist.tf_internals import layer_adapter, variable_adapter
from tf_syncdist.transport.session import state_transfer


def variables_sha256(variables: Iterable[Any]) -> str:
    """Returns a fingerprint of the values of variables.

    Args:
        variables: Keras or TensorFlow variables, such as `model.trainable_variables`. Their order
            matters, their names do not.

    Returns:
        64 hexadecimal digits; equal exactly if dtypes, shapes and all bits of the values are.

    Example:

    >>> import tensorflow as tf
    >>> a, b = tf.Variable([1.0, 2.0]), tf.Variable([1.0, 2.0])
    >>> variables_sha256([a]) == variables_sha256([b])
    True
    """
    digest = hashlib.sha256()
    for variable in variables:
        value = np.ascontiguousarray(np.asarray(variable.numpy()))
        digest.update(f"{value.dtype} {value.shape}\n".encode())
        digest.update(value.tobytes())
    return digest.hexdigest()


def fingerprint(variable: tf.Variable) -> int:
    """Returns 64 bits that differ if the value of a variable does."""
    if (variable.shape.num_elements() or 0) < _MIN_KERNEL_HASH_ELEMENTS:
        return state_transfer.fingerprint(_value(variable))
    tensor = _tensor(variable)
    with tf.device("/CPU:0"):
        shape, method = _fingerprint_arguments()
        row = tf.raw_ops.Reshape(tensor=tensor, shape=shape)
        digest = tf.raw_ops.Fingerprint(data=row, method=method)
    return int.from_bytes(digest.numpy().tobytes(), "little")


@functools.cache
def _fingerprint_arguments() -> tuple[tf.Tensor, tf.Tensor]:
    """Converting these for each variable would take as long as the hash."""
    return tf.constant([1, -1]), tf.constant("farmhash64")


# Names by which Keras' batch normalization and TensorFlow's and Keras' random generators call what
# they keep.
BATCH_STATISTICS = set(
    "moving_mean moving_stddev moving_variance renorm_mean renorm_stddev".split()
)
_RANDOM_STATES = {"StateVar", "seed_generator_state"}
# The name of the error buffers and bases of low-rank compression.
COMPRESSION_STATE = "tf_syncdist_compression_state"

# From this size on, TensorFlow's faster hash is worth the two operations that it needs.
_MIN_KERNEL_HASH_ELEMENTS = 2**16
# Larger values are assigned in blocks of this size.
_ASSIGNED_BYTES = 64 * 2**20


def is_random_state(variable: tf.Variable) -> bool:
    return _last_name(variable) in _RANDOM_STATES


def is_own_random_state(variable: tf.Variable) -> bool:
    """Returns whether each replica has another state of a generator, unlike in undivided steps."""
    return is_random_state(variable) and not getattr(variable, "is_shared", False)


def is_weight(variable: tf.Variable) -> bool:
    """Returns whether an optimizer can train a variable."""
    return bool(variable.trainable and (variable.dtype.is_floating or variable.dtype.is_complex))


def is_accumulator(variable: tf.Variable) -> bool:
    return _last_name(variable).endswith("gradient_accumulator")


def is_compression_state(variable: tf.Variable) -> bool:
    return _last_name(variable) == COMPRESSION_STATE


def is_loss_scale(variable: tf.Variable) -> bool:
    return _last_name(variable) == "dynamic_scale" and not variable.trainable


def is_kept(variable: tf.Variable) -> bool:
    """Returns whether a variable may be state that a layer or a program keeps in training.

    Those that no optimizer updates are; they are combined after an epoch.
    """
    return (
        not is_weight(variable)
        and bool(synchronized([variable]))
        and not is_loss_scale(variable)
        and not is_recurrent_state(variable)
    )


def is_recurrent_state(variable: tf.Variable) -> bool:
    """Returns whether a variable holds where a stateful recurrent layer is in each row."""
    return _last_name(variable) == "rnn_state"


def is_batch_statistic(variable: tf.Variable) -> bool:
    return _last_name(variable) in BATCH_STATISTICS and not variable.trainable


def is_local(variable: tf.Variable) -> bool:
    """Returns whether workers may hold a variable differently while an epoch runs.

    These are metrics, batch statistics, and the states of random generators and of compression.
    """
    return (
        variable_adapter.is_sync_on_read(variable)
        or is_own_random_state(variable)
        or is_batch_statistic(variable)
        or is_compression_state(variable)
    )


def _last_name(variable: tf.Variable) -> str:
    return variable.name.split(":")[0].rstrip("/").split("/")[-1]


class VariableRegistry:
    """Remembers weakly which variables were made under a strategy's scope."""

    def __init__(self) -> None:
        self._containers = weakref.WeakValueDictionary[int, tf.Variable]()

    def add(self, variable: tf.Variable) -> None:
        for component in variable_adapter.components(variable):
            self._containers[id(component)] = variable

    def knows(self, variable: tf.Variable) -> bool:
        return id(variable_adapter.components(variable)[0]) in self._containers

    def check(self, variable: tf.Variable, name: str) -> None:
        if not self.knows(variable):
            raise ValueError(
                "The model and its optimizer must be created under the strategy's scope, because "
                f"other variables are not synchronized across workers. Received: {name!r}, which "
                "was created outside of the scope. Build and compile the model within "
                "`with strategy.scope():`."
            )

    def containers(self, captured: Iterable[tf.Variable]) -> list[tf.Variable]:
        """Returns the distributed variables that captured ones belong to.

        They are in the order of their creation, which is the same on every worker that runs the
        same program.
        """
        ids = {id(v) for v in captured}
        return [
            v for v in self.alive() if any(id(c) in ids for c in variable_adapter.components(v))
        ]

    def alive(self) -> list[tf.Variable]:
        return list({id(v): v for v in self._containers.values()}.values())

    def reset_compression(self) -> None:
        """Clears the error buffers, whose gradients do not apply to restored weights."""
        for variable in filter(is_compression_state, self.alive()):
            variable.assign(tf.zeros_like(variable))


def synchronized(
    variables: Iterable[tf.Variable],
    accumulators: bool = False,
) -> list[tf.Variable]:
    """Selects the variables that must be identical on all workers.

    These are all numeric and Boolean variables, except metrics, which are local until they are
    read, the states of random generators and of compression, and accumulated gradients unless
    `accumulators` is set.
    """
    return [
        v
        for v in variables
        if not variable_adapter.is_sync_on_read(v)
        and (accumulators or not is_accumulator(v))
        and not is_own_random_state(v)
        and not is_compression_state(v)
        and v.dtype not in (tf.string, tf.variant, tf.resource)
    ]


def specs(variables: Iterable[tf.Variable], names: dict[int, str]) -> list[Spec]:
    return [
        (names.get(id(v), v.name.split(":")[0]), v.dtype.name, tuple(v.shape.as_list()))
        for v in variables
    ]


def read(variables: Iterable[tf.Variable]) -> list[np.ndarray]:
    """Returns the values of this worker's first copies, which stay as they are.

    A GPU's variables are copied to the host. On a CPU nothing is copied here: TensorFlow copies a
    variable that is written while its value is held.
    """
    return [_value(v) for v in variables]


def read_copies(variable: tf.Variable) -> list[np.ndarray]:
    """Returns the value on each of this worker's devices."""
    return [_tensor(copy).numpy() for copy in variable_adapter.components(variable)]


def _tensor(variable: tf.Variable) -> tf.Tensor:
    # `read_value` takes four times as long.
    copy = variable_adapter.components(variable)[0]
    return tf.raw_ops.ReadVariableOp(resource=copy.handle, dtype=copy.dtype)


def _value(variable: tf.Variable) -> np.ndarray:
    tensor = _tensor(variable)
    if tensor.device.endswith("CPU:0"):
        with contextlib.suppress(ValueError):
            # NumPy knows no buffers of bfloat16.
            return np.asarray(memoryview(tensor))
    return tensor.numpy()


def assign(variables: Iterable[tf.Variable], values: Iterable[np.ndarray]) -> None:
    for variable, value in zip(variables, values, strict=True):
        for component in variable_adapter.components(variable):
            if isinstance(value, np.ndarray) and value.nbytes > _ASSIGNED_BYTES:
                _assign_in_blocks(component, value)
            else:
                component.assign(value)


def _assign_in_blocks(variable: tf.Variable, value: np.ndarray) -> None:
    """Overwrites a variable in place. `assign` would first copy the whole array into a tensor."""
    variable.shape.assert_is_compatible_with(value.shape)
    rows = max(1, len(value) * _ASSIGNED_BYTES // value.nbytes)
    for start in range(0, len(value), rows):
        block = tf.convert_to_tensor(value[start : start + rows], variable.dtype)
        tf.raw_ops.ResourceStridedSliceAssign(
            ref=variable.handle, begin=[start], end=[start + rows], strides=[1], value=block
        )
    # After a partial write, every read would copy the variable.
    tf.raw_ops.DisableCopyOnRead(resource=variable.handle)


def variables_in_training(model: Any) -> list[tuple[tf.Variable, str]]:
    """Returns what a model's optimizer holds and trains, with names; of any Keras."""
    held = (*variables_of(model.optimizer), *model.trainable_variables)
    is_legacy = not isinstance(model, keras.Model)
    return [(v, v.name) if is_legacy else (v.value, v.path) for v in held]


def refresh_normalizations(*roots: Any) -> None:
    """Call it after assigning weights, because `Normalization` computes with copies of its own."""
    for root in roots:
        for layer in layer_adapter.all_layers(root) if isinstance(root, keras.Layer) else ():
            if isinstance(layer, keras.layers.Normalization) and layer.built:
                layer.finalize_state()


def recurrent_states(model: Any) -> list[tf.Variable]:
    """Returns the states of stateful recurrent layers, which `model.variables` leaves out."""
    layers = (
        layer for layer in layer_adapter.all_layers(model) if isinstance(layer, keras.layers.RNN)
    )
    return [s.value for rnn in layers if rnn.stateful for s in tf.nest.flatten(rnn.states or ())]


def optimizers_of(model: Any) -> dict[str, keras.optimizers.Optimizer]:
    """Returns the optimizers among a model's attributes, by name."""
    return {
        name.strip("_"): value
        for name, value in vars(model).items()
        if isinstance(value, keras.optimizers.Optimizer)
    }


def learning_rates(model: Any) -> list[tf.Variable]:
    """Returns the learning rates of a model's optimizers, except for schedules."""
    optimizers = optimizers_of(model).values()
    return [v.value for o in optimizers for v in o.variables if v.name == "learning_rate"]


def variables_of(optimizer: Any) -> list[tf.Variable]:
    found = getattr(optimizer, "variables", ())
    return list(found() if callable(found) else found)


def untraced(fn: Callable[[], Any]) -> Any:
    """Calls a function as if nothing were being traced, and returns what it returns.

    `tf.init_scope` leaves a graph, but not the scopes in which variables are made: a tf.function
    that is traced a second time refuses variables, and a strategy's scope distributes them. Both
    belong to a thread, so another one is free of them.
    """
    with concurrent.futures.ThreadPoolExecutor(1, "tf_syncdist_untraced") as outside:
        # As if it were called here: it takes as long as it takes.
        return outside.submit(fn).result()
