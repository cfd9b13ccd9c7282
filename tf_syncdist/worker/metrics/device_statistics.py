"""Makes the copies of variables on a worker's devices equal again."""

import tensorflow as tf

from tf_syncdist.tf_internals import variable_adapter, variables


def average(registry: variables.VariableRegistry) -> None:
    """Assigns each moving statistic its mean over the devices of a job's only worker.

    With several workers, `EpochState` does this as a part of its reduction.
    Moving averages are linear, so the result does not depend on how often this is called.
    """
    for variable in filter(variables.is_batch_statistic, registry.alive()):
        copies = [copy.read_value() for copy in variable_adapter.components(variable)]
        variables.assign([variable], [tf.reduce_mean(copies, 0)])


def copy_from_first(registry: variables.VariableRegistry, has_trained: bool) -> None:
    """Gives the other devices the values that undivided steps have written on the first one."""
    for variable in variables.synchronized(registry.alive(), accumulators=True):
        first, *others = variable_adapter.components(variable)
        for copy in others if has_trained or not variable.trainable else ():
            copy.assign(first.read_value())
