"""Averages batch normalization statistics over the devices of a job's only worker.

With several workers, `EpochState` does this as a part of its reduction.
"""

import tensorflow as tf

from tf_syncdist.tf_internals import adapter, variables


def average(registry: variables.VariableRegistry) -> None:
    """Assigns each moving statistic its mean over the devices.

    Moving averages are linear, so the result does not depend on how often this is called.
    """
    for variable in filter(variables.is_batch_statistic, registry.alive()):
        copies = [copy.read_value() for copy in adapter.components(variable)]
        variables.assign([variable], [tf.reduce_mean(copies, 0)])
