"""Finds Python conditions on the batch size that a replica and one process decide differently.

A graph shows only the branch that was taken, so this compares traces for several static sizes.
"""

from collections.abc import Callable

import tensorflow as tf

from tf_syncdist.training.loss_analysis.step_trace import StepTrace


def takes_other_branch(trace: Callable[[int], StepTrace], own_size: int, global_size: int) -> bool:
    """Returns whether a step treats examples differently in batches of the two sizes."""
    own_types, own_numbers = _applied_to_batch(trace(own_size))
    types, numbers = _applied_to_batch(trace(global_size))
    if own_types != types:
        return True
    changed = [key for key, number in numbers.items() if own_numbers.get(key, number) != number]
    if not changed:
        return False
    # A number that is computed from the size has a third value. The loss analysis handles those.
    _, third = _applied_to_batch(trace(2 * global_size))
    return any(third.get(key) in (own_numbers[key], numbers[key]) for key in changed)


def _applied_to_batch(trace: StepTrace) -> tuple[list[str], dict[tuple[int, int], bytes]]:
    """Returns the types of the operations that depend on the batch, and their float constants.

    Other operations may depend on sizes without any branch: a small `tf.zeros` is a constant.
    """
    operations = trace.graph.get_operations()
    # Placeholders stand for the batch, and for the outputs of built-in layers.
    dependent = {op for op in operations if op.type == "Placeholder" and op.outputs[0].shape.rank}
    types, numbers = [], {}
    for operation in operations:
        if not any(tensor.op in dependent for tensor in operation.inputs):
            continue
        dependent.add(operation)
        types.append(operation.type)
        for index, tensor in enumerate(operation.inputs):
            if tensor.op.type == "Const" and tensor.dtype.is_floating and tensor.shape.rank == 0:
                numbers[len(types), index] = tf.get_static_value(tensor).tobytes()
    return types, numbers
