"""Describes why a divided step may differ from that of one process, and what follows from that.

A doubt is a clause that names the cause, followed by a sentence with its remedy. It has one of
three consequences: `undivided`, `inexact` or `refusal`.
"""

import os
from collections.abc import Sequence

import keras
import tensorflow as tf

import tf_syncdist
from tf_syncdist.loss_weighting.analysis.linearity import QUOTIENTS
from tf_syncdist.loss_weighting.analysis.values import Doubt, Obstacle
from tf_syncdist.tf_internals.graph_analysis import row_rules

_SEE = 'See "Steps that cannot be divided" in docs/keras.md'

# The remedies, and why a loss is not given the global batch.
GATHER = "Pass its inputs through tf_syncdist.gather_batch"
_NESTED = (
    "Workers cannot communicate inside a tf.cond or a loop. Compute the reduction before it, or "
    "use tf_syncdist.gather_batch"
)
_MASKED_MEAN = (
    "Under a cutoff, a masked mean is exact only with a single denominator without an epsilon, and "
    "without other per-example terms, gradient accumulation, low-rank compression or "
    '`tf.custom_gradient`. A summed loss is exact; see "Masking" in docs/keras.md'
)
_CONSTANT_SIZE = "Use `keras.ops.shape(x)[0]` instead of a constant batch size"
OWN_SHAPES = (
    "With `whole_batches=True`, each worker pads its own batches, so their labels cannot be "
    "gathered. Give the labels a static shape, by padding to a fixed length or `tf.ensure_shape`"
)
TOO_LARGE = "Its inputs cannot be gathered: they are ragged, strings, or exceed 1 MiB per example"

STEP_CHANGED = (
    "the step's operations have changed since it was analyzed. Replace Python conditions that "
    "change during a `fit` by `keras.ops.cond` and a variable"
)
UNKNOWN_SIZE = (
    "the step computes something else without a static batch size, which a divided batch lacks. "
    "Replace a -1 beside the batch size in `reshape` with the real size, pass an axis to "
    "`squeeze`, and do not test whether `x.shape[0]` is known"
)
COMPILED_ALL_REDUCE = (
    "the loss needs a sum over the global batch inside a function that XLA compiles. Use "
    "jit_compile=False"
)
SHARED_TENSOR = (
    "a tensor of the batch does not have one row for each example. If it is constant, make it an "
    "attribute of the model"
)
LOCAL_UPDATE = (
    "the optimizer's update reads a value that differs between workers, such as the loss of a "
    "worker's own examples or a random number. Average that value with "
    '`tf.distribute.get_replica_context().all_reduce("MEAN", value)` in the step, and derive the '
    "seed of random numbers from `optimizer.iterations`"
)

# For each obstacle, what the operation does and the remedy. Without one, it is to gather the batch.
_OBSTACLES = {
    Obstacle.UNKNOWN_OPERATION: ("is not known to treat each example separately", ""),
    Obstacle.MIXES_EXAMPLES: ("combines different examples", ""),
    Obstacle.USES_ROW_NUMBERS: ("computes with the positions of the examples in the batch", ""),
    Obstacle.NEEDS_ALL_REDUCE: ("needs an all-reduce over the global batch", ""),
    Obstacle.NEEDS_RESCALING: (
        "reads a value that depends on the number of examples, and cannot be rescaled there",
        "Unroll a loop with Python's `range`, or differentiate a sum instead of a mean in it",
    ),
    Obstacle.CONSTANT_SIZE: ("fixes the batch size", _CONSTANT_SIZE),
    Obstacle.PADS_TO_LONGEST: (
        "pads to the longest example of the batch",
        "Pad to a fixed length, with `to_tensor(shape=...)` or `output_sequence_length`",
    ),
    Obstacle.UNKNOWN_DERIVATIVE: (
        "is not known to keep the examples apart",
        "For per-example gradients, use `tape.jacobian` and `tf.reduce_mean`",
    ),
    Obstacle.STORES_EXAMPLES: ("stores values of single examples in a variable", GATHER),
    Obstacle.WRITES_RESOURCE: (
        "changes a lookup table or other state that the strategy does not replicate",
        "Keep that state in variables, and create them in the strategy's scope",
    ),
    Obstacle.READS_METRIC: (
        "reads a metric, which covers only one replica's examples during a step",
        "Keep that value in a non-trainable weight",
    ),
}
_FRAMEWORKS = tuple(
    os.path.dirname(package.__file__ or "") + os.sep for package in (tf, tf_syncdist)
)
_KERAS = os.path.dirname(keras.__file__) + os.sep


def undivided(doubt: str) -> str:
    return (
        f"every replica computes the whole batch, so more replicas gain no speed: {doubt}. "
        f"`exact=False` keeps the batch divided, which may change the result. {_SEE}"
    )


def inexact(doubt: str) -> str:
    return f"the result may differ from that of one process: {doubt}. {_SEE}"


def refusal(doubt: str, why_divided: str) -> str:
    return (
        f"The step needs the whole batch to give the result of one process: {doubt}. However, "
        f"{why_divided}, or pass `exact=False` to the strategy to accept another result. {_SEE}."
    )


def late_refusal(doubt: str) -> str:
    return refusal(doubt, "that has shown only after the batch was divided. Change the step")


def out_of_memory(doubt: str) -> str:
    return refusal(doubt, "it does not fit into a device's memory. Use a smaller batch size")


def of_operation(doubt: Doubt, remedy: str = GATHER) -> str:
    """Names an operation, its source line and what is wrong with it.

    `remedy` applies unless the obstacle has its own.
    """
    is_constant = doubt.obstacle is Obstacle.UNKNOWN_OPERATION and _fixes_batch_size(doubt.op)
    effect, own_remedy = _OBSTACLES[Obstacle.CONSTANT_SIZE if is_constant else doubt.obstacle]
    is_derivative = doubt.obstacle is Obstacle.UNKNOWN_DERIVATIVE
    subject = "the derivative" if is_derivative else f"the operation {doubt.op.type}"
    if doubt.op.type == "Reshape" and doubt.obstacle is Obstacle.MIXES_EXAMPLES:
        remedy = f"{_CONSTANT_SIZE}. Otherwise: {remedy}"
    return f"{subject}{_source_line(doubt.op)} {effect}. {own_remedy or remedy}"


def of_loss(doubt: Doubt, remedy: str, may_all_reduce: bool) -> str:
    if doubt.obstacle is Obstacle.NEEDS_ALL_REDUCE and may_all_reduce:
        remedy = _NESTED
    elif doubt.obstacle is Obstacle.NEEDS_ALL_REDUCE and doubt.op.type in QUOTIENTS:
        remedy = f"{remedy}. {_MASKED_MEAN}"
    return of_operation(doubt, remedy)


def of_gradients(doubt: Doubt) -> str:
    return of_operation(doubt, "Use the optimizer's clipping options, or remove `partial`")


def local_logs(keys: Sequence[str]) -> str:
    return (
        f"the log(s) {', '.join(map(repr, keys))} depend on the examples, but are not float "
        "scalars. Cast a count to a float, or use a metric"
    )


def mixed_log(key: str) -> str:
    return f"the log {key!r} combines a metric's result with another value. Log the two separately"


def overwritten(path: str) -> str:
    return (
        f"{path} has `overwrite_with_gradient=True`, and the replicas' values could only be "
        "combined by their maximum. Assign it in the step instead"
    )


def untraceable(error: Exception) -> str:
    lines = [line.strip() for line in str(error).splitlines() if line.strip()]
    cause = f"{type(error).__name__}: {lines[0][:200] if lines else ''}"
    return (
        f"the step cannot be traced for a part of the batch ({cause}). Avoid `.numpy()`, Python "
        "conditions on tensors and a constant batch size"
    )


def size_branch(own_size: int, global_size: int) -> str:
    return (
        f"the step's Python code takes another branch for a replica's {own_size} example(s) than "
        f"for the global batch of {global_size}. Remove the condition on the batch size, or make "
        "it hold for both sizes"
    )


def _fixes_batch_size(op: tf.Operation) -> bool:
    """Returns whether an operation combines examples with a constant number of rows."""
    if not (row_rules.is_elementwise(op) and op.outputs[0].shape.rank):
        return False
    sizes = {t.shape[0] for t in op.inputs if t.shape.rank == op.outputs[0].shape.rank}
    return None in sizes and bool(sizes - {None, 1})


def _source_line(op: tf.Operation) -> str:
    """Returns the innermost line of the program that created an operation, or else of Keras."""
    frames = list(op.traceback or ())
    # The frames above the probe are those of the call to `fit`.
    start = max((n for n, frame in enumerate(frames) if frame.name == "record"), default=0)
    outside = [frame for frame in frames[start:] if not frame.filename.startswith(_FRAMEWORKS)]
    of_program = [frame for frame in outside if not frame.filename.startswith(_KERAS)]
    candidates = of_program or outside
    return f" at {candidates[-1].filename}:{candidates[-1].lineno}" if candidates else ""
