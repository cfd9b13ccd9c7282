"""The warnings about steps whose result may differ from that of one process."""

import os
from collections.abc import Sequence

import keras
import tensorflow as tf

import tf_syncdist
from tf_syncdist.loss_weighting.analysis.linearity import QUOTIENTS
from tf_syncdist.loss_weighting.analysis.values import Doubt, Obstacle

_SEE = 'See "Losses" in docs/keras.md'

# Why a loss is not given the global batch.
NOT_COMPILED = (
    "only a loss that is passed to `compile` can be given the global batch automatically. Pass "
    "its inputs through tf_syncdist.gather_batch"
)
_NESTED = (
    "workers cannot communicate inside a tf.cond or a loop. Compute the reduction before it, or "
    "use tf_syncdist.gather_batch"
)
_NOT_RESCALED = (
    "a value cannot be rescaled to the global batch inside a loop or an operation without a rule. "
    "Unroll the loop with Python's `range`, or differentiate a sum instead of a mean in it"
)
_CONSTANT_SIZE = (
    "If the new shape contains the global batch size as a constant, use `keras.ops.shape(x)[0]` "
    "instead: each worker has only a part of the global batch"
)
_MASKED_MEAN = (
    "Under a cutoff, a masked mean is exact only with a single denominator without an epsilon, and "
    "without other per-example terms, gradient accumulation, low-rank compression or "
    '`tf.custom_gradient`. A summed loss is exact; see "Masking" in docs/keras.md'
)
OWN_SHAPES = (
    "with `whole_batches=True`, each worker pads its own batches, so their labels cannot be "
    "gathered. Give the labels a static shape, by padding to a fixed length or `tf.ensure_shape`"
)
TOO_LARGE = (
    "its inputs are ragged, strings, or larger than 1 MiB per example, so they are not sent to all "
    "workers"
)

ASSUMED_BATCH_SIZE = (
    "a sum over examples is divided by a multiple of num_replicas_in_sync, which is assumed to be "
    "the global batch size. If it is not, remove the division"
)
HIDDEN_REPLICA_COUNT = (
    "the loss of the custom step is treated as a mean over the examples. If it is multiplied by a "
    "number such as 1.0 / num_replicas_in_sync that was computed before the step, remove that "
    "factor, or write 1 instead of 1.0"
)
STEP_CHANGED = (
    "the step's operations have changed since its loss was analyzed, so this update may differ "
    "from that of one process. The next trace or eager step is analyzed again. Avoid Python "
    f"conditions in the loss that change from step to step. {_SEE}"
)
UNKNOWN_SIZE = (
    "the result may differ from that of one process, because the step computes something else "
    "without a static batch size, and this job cannot give it one. Replace a -1 beside the batch "
    "size in `reshape` with the real size, pass an axis to `squeeze`, and do not test whether "
    "`x.shape[0]` is known"
)
ALL_REDUCE_NOT_POSSIBLE = (
    "the loss needs a sum over the global batch inside a function that XLA compiles, so each "
    "replica uses its own part of the batch instead. Use jit_compile=False"
)
SCALED_OUTSIDE_STEP = (
    "a Keras loss that is called in `strategy.scope()`, outside of a step, returns its value "
    "divided by the number of replicas. Call it outside of the scope"
)
TOO_LARGE_TO_GATHER = f"each worker computes the loss from its own examples, because {TOO_LARGE}"

_OBSTACLES = {
    Obstacle.UNKNOWN_OPERATION: "is not known to treat each example separately",
    Obstacle.MIXES_EXAMPLES: "combines different examples",
    Obstacle.USES_ROW_NUMBERS: "computes with the positions of the examples in the batch",
    Obstacle.NEEDS_ALL_REDUCE: "needs an all-reduce over the global batch",
    Obstacle.NEEDS_RESCALING: "reads a value that depends on the number of examples",
    Obstacle.CONSTANT_SIZE: "fixes the batch size, which makes a mean look like a sum",
    Obstacle.PADS_TO_LONGEST: "pads to the longest example of each replica, not of the batch",
}
_FRAMEWORKS = tuple(
    os.path.dirname(package.__file__ or "") + os.sep for package in (tf, tf_syncdist)
)
_KERAS = os.path.dirname(keras.__file__) + os.sep


def inexact_loss(doubt: Doubt, why_not_gathered: str, may_all_reduce: bool) -> str:
    if doubt.obstacle is Obstacle.NEEDS_ALL_REDUCE and may_all_reduce:
        why_not_gathered = _NESTED
    elif doubt.obstacle is Obstacle.NEEDS_RESCALING:
        why_not_gathered = _NOT_RESCALED
    may_be_constant = doubt.op.type == "Reshape" and doubt.obstacle is Obstacle.MIXES_EXAMPLES
    advice = f"{_CONSTANT_SIZE}. {_SEE}" if may_be_constant else _SEE
    may_be_masked = doubt.op.type in QUOTIENTS and doubt.obstacle is Obstacle.NEEDS_ALL_REDUCE
    if may_be_masked and not may_all_reduce:
        advice = f"{_MASKED_MEAN}. {_SEE}"
    return (
        f"the loss may differ from that of one process: {describe(doubt)}. Each worker computes "
        f"that operation on its own examples, because {why_not_gathered}. {advice}"
    )


def local_padding(op: tf.Operation) -> str:
    return (
        "the loss may differ from that of one process unless the model ignores padding: "
        f"{describe(Doubt(Obstacle.PADS_TO_LONGEST, op))}. Pad to a fixed length, with "
        f"`to_tensor(shape=...)` or `output_sequence_length`. {_SEE}"
    )


def local_state(assignment: tf.Operation) -> str:
    return (
        "the update may differ from that of one process: it reads a variable that each replica "
        f"assigns for itself{_source_line(assignment)}. To keep that variable equal to one "
        f"process's, create it with a float dtype and without an `aggregation`. {_SEE}"
    )


def inexact_log(doubt: Doubt) -> str:
    return (
        f"a value that the step logs may differ from that of one process: {describe(doubt)}. "
        f"The weights are not affected. {_SEE}"
    )


def local_logs(keys: Sequence[str]) -> str:
    return (
        f"the log(s) {', '.join(map(repr, keys))} cover only worker 0's part of a batch, because "
        "they are not float scalars. The weights are not affected. Cast a count to a float, or "
        f"use a metric. {_SEE}"
    )


def inexact_gradients(doubt: Doubt) -> str:
    return (
        "the step changes each worker's gradients before the all-reduce, instead of the aggregated "
        f"gradients: {describe(doubt)}. Use the optimizer's clipping options, or remove "
        f"`partial`. {_SEE}"
    )


def inexact_own_gradients(doubt: Doubt) -> str:
    return (
        "the gradients that the step computes itself may differ from those of one process: "
        f"{describe(doubt)}. They are assumed to be a mean over the examples. For per-example "
        f"gradients, use `tape.jacobian` and `tf.reduce_mean`. {_SEE}"
    )


def untraceable(error: Exception, gathers: bool) -> str:
    lines = [line.strip() for line in str(error).splitlines() if line.strip()]
    cause = f"{type(error).__name__}: {lines[0] if lines else ''}"
    assumption = "every loss is assumed to be a mean over the examples"
    if gathers:
        assumption = (
            "the losses of `compile` are computed from the global batch, and all others are "
            "assumed to be means over the examples"
        )
    return (
        f"the step cannot be traced to analyze its loss ({cause}), so {assumption}. If the step "
        f"modifies gradients, it modifies each worker's local gradients. {_SEE}"
    )


def describe(doubt: Doubt) -> str:
    """Returns a clause that names the operation, its source line and what is wrong with it."""
    if doubt.obstacle is Obstacle.UNKNOWN_DERIVATIVE:
        return f"the derivative{_source_line(doubt.op)} is not known to keep the examples apart"
    return f"the operation {doubt.op.type}{_source_line(doubt.op)} {_OBSTACLES[doubt.obstacle]}"


def _source_line(op: tf.Operation) -> str:
    """Returns the innermost line of the program that created an operation, or else of Keras."""
    frames = list(op.traceback or ())
    # The frames above the probe are those of the call to `fit`.
    start = max((n for n, frame in enumerate(frames) if frame.name == "record"), default=0)
    outside = [frame for frame in frames[start:] if not frame.filename.startswith(_FRAMEWORKS)]
    of_program = [frame for frame in outside if not frame.filename.startswith(_KERAS)]
    candidates = of_program or outside
    return f" at {candidates[-1].filename}:{candidates[-1].lineno}" if candidates else ""


def size_branch(own_size: int, global_size: int) -> str:
    return (
        "the result may differ from that of one process, because the step's Python code takes "
        f"another branch for a replica's {own_size} example(s) than for the global batch of "
        f"{global_size}. Remove the condition on the batch size, or make it hold for both sizes"
    )


def python_counter(name: str, is_eager: bool) -> str:
    difference = "counts traces instead of steps, and workers do not trace as often as one process"
    if is_eager:
        difference = "also counts one call that only analyzes the step"
    return (
        f"the step changes the Python number `{name}`, which {difference}. The result may differ "
        "from that of one process if the step computes with that number. Use a `keras.Variable` or "
        "`optimizer.iterations` instead"
    )


def python_flag(name: str) -> str:
    return (
        f"the step has changed the Python flag `{name}` during the loss analysis, which calls "
        "the step without executing its tensor operations. If that flag guards the initialization "
        "of a variable, that initialization is lost, and the result differs from that of one "
        "process. Initialize the variable before `fit`, or in `build`"
    )
