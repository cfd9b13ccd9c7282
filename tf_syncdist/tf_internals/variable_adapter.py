"""The private parts of distributed variables and values; see `private_names.py`."""

from collections.abc import Iterable, Sequence
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.tf_internals.early_adapter import context, private
from tf_syncdist.tf_internals.private_names import seam

plain_variable = private("tensorflow.python.ops.resource_variable_ops", "ResourceVariable")

# tf.distribute.StrategyExtended is public, but an implementation with mirrored variables is not.
MirroredExtended = private("tensorflow.python.distribute.mirrored_strategy", "MirroredExtended")

# PerReplica values cannot be made in a public way, nor can nests of them be taken apart.
_regroup = private("tensorflow.python.distribute.distribute_utils", "regroup")
select_replica = private("tensorflow.python.distribute.distribute_utils", "select_replica")
PerReplicaSpec = private("tensorflow.python.distribute.values", "PerReplicaSpec")

# Sums over GPUs get numbers where a function is called, which fails in a condition, as in any step.
_Launcher = private("tensorflow.python.distribute.cross_device_utils", "CollectiveReplicaLauncher")

# How variables tell what they are; tf.VariableSynchronization is public, the classes are not.
SyncOnReadVariable = private("tensorflow.python.distribute.values", "SyncOnReadVariable")
MirroredVariable = private("tensorflow.python.distribute.values", "MirroredVariable")

# In this scope, Keras records assignments to weights instead of executing them.
_in_stateless_scope = private("keras.src.backend.common.stateless_scope", "in_stateless_scope")

# Each step reads several variables. The operation that reads them at once has no Python wrapper.
_execute = private("tensorflow.python.eager.execute", "execute")


class CopyReader:
    """Returns the values of some devices' copies of variables, without waiting for a device."""

    def __init__(self, copies: Sequence[tf.Variable]) -> None:
        self._count = len(copies)
        places: dict[str, list[int]] = {}
        for index, copy in enumerate(copies):
            places.setdefault(copy.handle.device, []).append(index)
        self._groups = [
            (
                indices,
                [copies[i].handle for i in indices],
                ("N", len(indices), "dtypes", [copies[i].dtype.as_datatype_enum for i in indices]),
            )
            for indices in places.values()
        ]

    def __call__(self) -> list[tf.Tensor]:
        values: dict[int, tf.Tensor] = {}
        for indices, handles, attributes in self._groups:
            read = _execute(b"_ReadVariablesOp", len(handles), handles, attributes, context())
            values.update(zip(indices, read, strict=True))
        return [values[index] for index in range(self._count)]


def variables_used_in(graph: tf.Graph) -> list[tf.Variable]:
    """Returns the variables that a graph uses; `graph.variables` is set only for a function."""
    return [copy for used in private(graph, "_watched_variables") for copy in components(used)]


def captured_by(
    graph: tf.Graph, variables: Iterable[tf.Variable]
) -> list[tuple[tf.Tensor, tf.Variable]]:
    """Returns each tensor through which a graph reaches one of `variables`, with that variable."""
    known = {id(copy.handle): v for v in variables for copy in components(v)}
    return [(inner, known[id(outer)]) for outer, inner in graph.captures if id(outer) in known]


def number_sums_over_gpus_while_tracing() -> None:
    """See `_Launcher`."""
    setattr(_Launcher, seam(_Launcher, "_prefer_unique_instance_key"), False)


def is_sync_on_read(value: object) -> bool:
    """Returns whether a value is a metric-like variable, local to replicas until it is read."""
    return isinstance(value, SyncOnReadVariable)


def components(variable: tf.Variable) -> tuple[tf.Variable, ...]:
    return tuple(getattr(variable, "values", None) or (variable,))


def written_variable(weight: keras.Variable) -> tf.Variable | None:
    """Returns the variable that `weight.assign` would write; `weight.value` may be a cast copy."""
    return None if _in_stateless_scope() else weight._value


def set_components(variable: tf.Variable, components: tuple[tf.Variable, ...]) -> None:
    variable._values = components


def per_replica(values: Sequence[Any]) -> Any:
    return _regroup(tuple(values), always_wrap=True)


def recreate_in_scope(variable: keras.Variable) -> None:
    """Replaces the storage of a Keras variable by an equal variable of the current strategy."""
    private(variable, "_initialize")(variable.numpy())


def temporary_slot(value: tf.Tensor) -> tf.Tensor:
    """Returns the handle of a variable that is freed after its last use.

    A `tf.Variable` would outlive the step, and a strategy would synchronize it.
    """
    name = private("tensorflow.python.eager.context", "anonymous_name")()
    handle = tf.raw_ops.VarHandleOp(dtype=value.dtype, shape=value.shape, shared_name=name)
    tf.raw_ops.AssignVariableOp(resource=handle, value=value)
    return handle


def mark_as_used(variable: tf.Variable) -> None:
    """Lets a graph list a variable of which it takes the handle only; reading it would do so."""
    for copy in components(variable):
        private("tensorflow.python.ops.resource_variable_ops", "variable_accessed")(copy)
