"""The input of the analysis: the graph of a step, and what only Python knew while tracing it."""

import dataclasses
from collections.abc import Hashable, Mapping, Sequence
from typing import NamedTuple

import tensorflow as tf

from tf_syncdist.loss_weighting.analysis.plan import StepPosition
from tf_syncdist.loss_weighting.analysis.values import TensorValue


class GivenValue(NamedTuple):
    """Declares a tensor whose classification is known in advance, such as a part of the batch."""

    value: TensorValue


class LayerOutput(NamedTuple):
    """An output of a layer, its mask, or a loss that it adds.

    Attributes:
        layer: Identifies the layer; see `Boundary`.
        inputs: The tensors that the layer was called with.
        is_builtin: Whether Keras' own code computed it, which is not analyzed.
        is_ragged: Whether the tensor holds the values of a ragged or sparse output.
        reads_ragged: Whether the layer was called with a ragged or sparse tensor.
    """

    layer: Hashable
    inputs: Sequence[tf.Tensor]
    is_builtin: bool
    is_ragged: bool = False
    reads_ragged: bool = False


class PerExampleResult(NamedTuple):
    """The result of a function of TensorFlow that is known to treat each example separately.

    Attributes:
        inputs: Its tensor arguments, each with the batch axis that it requires. The axis is `None`
            for an argument that must not depend on the examples.
    """

    inputs: Sequence[tuple[tf.Tensor, int | None]]


class UpdateGradient(NamedTuple):
    """A gradient with respect to a variable, from the `tape.gradient` call at `position`."""

    position: StepPosition


class InnerGradient(NamedTuple):
    """A gradient that is part of the loss, as in a gradient penalty."""

    targets: Sequence[tf.Tensor]
    source: tf.Tensor | None


class Jacobian(NamedTuple):
    """The result of `tape.jacobian`, or of `tape.batch_jacobian` if `is_batched` is set.

    `source` is `None` for a variable.
    """

    target: tf.Tensor
    source: tf.Tensor | None
    is_batched: bool


class MappedGradient(NamedTuple):
    """A gradient with respect to a variable, computed in `tf.map_fn` or `tf.vectorized_map`."""


class UpstreamGradient(NamedTuple):
    """The argument of a custom gradient's function, for one of its outputs."""

    output: tf.Tensor


class AllReduceResult(NamedTuple):
    """The result of an all-reduce that the step makes itself."""

    given: tf.Tensor
    is_sum: bool


class GatheredRows(NamedTuple):
    """The result of `gather_batch`."""

    given: tf.Tensor


Declaration = (
    GivenValue
    | LayerOutput
    | PerExampleResult
    | UpdateGradient
    | InnerGradient
    | Jacobian
    | MappedGradient
    | UpstreamGradient
    | AllReduceResult
    | GatheredRows
)


@dataclasses.dataclass
class StepTrace:
    """One probe trace of a step. Tensors and operations are keyed by their `id`.

    Attributes:
        graph: Its graph, which keeps them alive.
        batch: The placeholders of the batch.
        outputs: What the model returns.
        positions: The position of each operation outside of built-in layers.
        backward: The operations of custom gradients, which are analyzed but cannot be edited.
        declarations: What Python knew about some tensors, from the innermost call outwards.
        targets: What the step differentiates for an update, with the output gradient if any.
        logged: The numbers that it returns or passes to a `keras.metrics.Mean`.
        other_logs: The other tensors that it returns, by their keys.
        updates: The gradients that it passes to each `optimizer.apply`; of sparse ones, the values.
        all_reduces: What it passes to each of its own all-reduces.
        counts: See `LossPlan`; for all signatures.
        custom_gradients: The operation of each of the script's `tf.custom_gradient`s, with the
            gradients that its function returns for the operation's inputs.
        predictions: What a `predict_step` returns.
        doubts: Why the step is not exact, as far as Python could tell; see `doubts.py`.
        knows_positions: Whether it calls `gather_batch` itself, and so knows that row numbers
            are those of a replica.
        counts_replicas: Whether it uses the number of replicas.
        has_custom_optimizer: Whether an update may read other tensors than its gradients.
        accumulates: Whether an optimizer accumulates the gradients of several steps.
    """

    graph: tf.Graph
    batch: list[tf.Tensor] = dataclasses.field(default_factory=list)
    outputs: list[tf.Tensor] = dataclasses.field(default_factory=list)
    positions: dict[int, StepPosition] = dataclasses.field(default_factory=dict)
    backward: set[int] = dataclasses.field(default_factory=set)
    declarations: dict[int, list[Declaration]] = dataclasses.field(default_factory=dict)
    targets: dict[StepPosition, tuple[tf.Tensor, tf.Tensor | None]] = dataclasses.field(
        default_factory=dict
    )
    logged: dict[StepPosition, tf.Tensor] = dataclasses.field(default_factory=dict)
    other_logs: dict[str, tf.Tensor] = dataclasses.field(default_factory=dict)
    updates: dict[StepPosition, list[tf.Tensor]] = dataclasses.field(default_factory=dict)
    all_reduces: dict[StepPosition, list[tf.Tensor]] = dataclasses.field(default_factory=dict)
    counts: dict[StepPosition, Mapping[tuple, int]] = dataclasses.field(default_factory=dict)
    custom_gradients: list[tuple[tf.Operation, list]] = dataclasses.field(default_factory=list)
    predictions: list[tf.Tensor] = dataclasses.field(default_factory=list)
    doubts: list[str] = dataclasses.field(default_factory=list)
    knows_positions: bool = False
    counts_replicas: bool = False
    has_custom_optimizer: bool = False
    accumulates: bool = False

    def declare(self, tensor: tf.Tensor, declaration: Declaration) -> None:
        self.declarations.setdefault(id(tensor), []).append(declaration)
