"""The warnings about steps whose result may differ from that of one process."""

import os

import keras
import tensorflow as tf

import tf_syncdist
from tf_syncdist.training.loss_analysis.values import Doubt, Obstacle

_SEE = 'See "Losses" in docs/keras.md'

# Why a loss is not given the global batch.
NO_EXCHANGE = (
    "with backup workers, a cutoff or `partial`, a step cannot wait for the other workers. Use "
    "backup_workers=0"
)
NOT_COMPILED = (
    "only a loss that is passed to `compile` can be given the global batch automatically. Pass "
    "its inputs through tf_syncdist.gather_batch"
)
_NESTED = (
    "workers cannot communicate inside a tf.cond or a loop. Compute the reduction before it, or "
    "use tf_syncdist.gather_batch"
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
EXCHANGE_NOT_POSSIBLE = (
    "the loss needs a sum over the global batch inside a function that XLA compiles, so each "
    "replica uses its own part of the batch instead. Use jit_compile=False"
)
TOO_LARGE_TO_GATHER = f"each worker computes the loss from its own examples, because {TOO_LARGE}"

_OBSTACLES = {
    Obstacle.UNKNOWN_OPERATION: "is not known to treat each example separately",
    Obstacle.MIXES_EXAMPLES: "combines different examples",
    Obstacle.NEEDS_EXCHANGE: "needs an all-reduce over the global batch",
    Obstacle.PADS_TO_LONGEST: "pads to the longest example of each replica, not of the batch",
}
_FRAMEWORKS = tuple(
    os.path.dirname(package.__file__ or "") + os.sep for package in (tf, tf_syncdist)
)
_KERAS = os.path.dirname(keras.__file__) + os.sep


def inexact_loss(doubt: Doubt, why_not_gathered: str) -> str:
    if doubt.obstacle is Obstacle.NEEDS_EXCHANGE and why_not_gathered != NO_EXCHANGE:
        why_not_gathered = _NESTED
    return (
        f"the loss may differ from that of one process: {_describe(doubt)}. Each worker computes "
        f"that operation on its own examples, because {why_not_gathered}. {_SEE}"
    )


def local_padding(op: tf.Operation) -> str:
    return (
        "the loss may differ from that of one process unless the model ignores padding: "
        f"{_describe(Doubt(Obstacle.PADS_TO_LONGEST, op))}. Pad to a fixed length, with "
        f"`to_tensor(shape=...)` or `output_sequence_length`. {_SEE}"
    )


def inexact_log(doubt: Doubt) -> str:
    return (
        f"a value that the step logs may differ from that of one process: {_describe(doubt)}. "
        f"The weights are not affected. {_SEE}"
    )


def inexact_gradients(doubt: Doubt) -> str:
    return (
        "the step changes each worker's gradients before the all-reduce, instead of the aggregated "
        f"gradients: {_describe(doubt)}. Use the optimizer's clipping options, or remove "
        f"`partial`. {_SEE}"
    )


def inexact_own_gradients(doubt: Doubt) -> str:
    return (
        "the gradients that the step computes itself may differ from those of one process: "
        f"{_describe(doubt)}. They are assumed to be a mean over the examples. For per-example "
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


def _describe(doubt: Doubt) -> str:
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
