"""How a replica's tensor relates to the tensor that one process computes from the global batch."""

import dataclasses
import enum
from collections.abc import Hashable, Iterable
from typing import Any, NamedTuple

import numpy as np
import tensorflow as tf

from tf_syncdist.loss_weighting.analysis.plan import UNSCALED, InputEdit, ScaleFactor, StepPosition
from tf_syncdist.tf_internals.graph_analysis.constant_folding import folded


class Form(enum.Enum):
    """How a replica's tensor relates to the single-process tensor, apart from its `ScaleFactor`."""

    # The tensor equals that of one process.
    REPLICATED = enum.auto()
    # The mean over the replicas, weighted by their shares, equals the tensor of one process.
    PARTIAL = enum.auto()
    # The tensor has this replica's rows of the tensor of one process.
    ROWS = enum.auto()
    # The tensor is a shape, or a part of one, that contains this replica's number of rows.
    SIZES = enum.auto()


class RowLayout(NamedTuple):
    """Which rows a tensor has. The default is the examples of the batch, in their order.

    Attributes:
        parts: The layouts of the tensors that were concatenated along the batch axis.
        selection: Identifies the mask that has selected the rows.
    """

    parts: tuple[Any, ...] = ()
    selection: Hashable = None

    @property
    def is_selected(self) -> bool:
        """Whether the number of rows depends on the data, not only on the batch size."""
        return self.selection is not None or any(part.is_selected for part in self.parts)


class Obstacle(enum.Enum):
    """Why a tensor may differ from that of one process.

    Only `UNKNOWN_OPERATION` is dropped at the boundary of a layer, where an experiment can settle
    it; see `assumptions.py`.
    """

    UNKNOWN_OPERATION = enum.auto()
    MIXES_EXAMPLES = enum.auto()
    USES_ROW_NUMBERS = enum.auto()
    NEEDS_ALL_REDUCE = enum.auto()
    NEEDS_RESCALING = enum.auto()
    CONSTANT_SIZE = enum.auto()
    PADS_TO_LONGEST = enum.auto()
    UNKNOWN_DERIVATIVE = enum.auto()
    STORES_EXAMPLES = enum.auto()
    WRITES_RESOURCE = enum.auto()
    READS_METRIC = enum.auto()


class Doubt(NamedTuple):
    """The operation from which on the analysis only guesses.

    Attributes:
        edits: The edits that reach the operation. They are dropped if the doubt remains, because
            a global count could be out of range for the replica's rows.
    """

    obstacle: Obstacle
    op: tf.Operation
    edits: frozenset[InputEdit] = frozenset()


@dataclasses.dataclass(frozen=True)
class History:
    """What a tensor inherits from all tensors that it is computed from.

    Attributes:
        doubt: The most serious doubt among them.
        edits: The edits that they need.
        redraws: The edits that would make their random numbers the same on all replicas.
        gradients: The calls of `tape.gradient` whose results are among them.
        states: The `id`s of the handles of the non-trainable variables among them.
        is_local: Whether one of them may differ between workers in another way, as metrics do.
        is_random_key: Whether one of them is the state of a random generator.
    """

    doubt: Doubt | None = None
    edits: frozenset[InputEdit] = frozenset()
    redraws: frozenset[InputEdit] = frozenset()
    gradients: frozenset[StepPosition] = frozenset()
    states: frozenset[int] = frozenset()
    is_local: bool = False
    is_random_key: bool = False


CLEAN = History()


def merged(histories: Iterable[History]) -> History:
    """Merges the provenance of several inputs: planned corrections, doubts and dependencies."""
    given = list({id(history): history for history in histories if history is not CLEAN}.values())
    if len(given) < 2:
        return given[0] if given else CLEAN
    doubts = [history.doubt for history in given if history.doubt is not None]
    return History(
        min(doubts, key=lambda d: d.obstacle is Obstacle.UNKNOWN_OPERATION, default=None),
        frozenset().union(*(history.edits for history in given)),
        frozenset().union(*(history.redraws for history in given)),
        frozenset().union(*(history.gradients for history in given)),
        frozenset().union(*(history.states for history in given)),
        any(history.is_local for history in given),
        any(history.is_random_key for history in given),
    )


@dataclasses.dataclass(frozen=True, eq=False)
class TensorValue:
    """What the analysis knows of one tensor.

    Attributes:
        form: Its relation to the tensor of one process.
        factor: The factor by which it is off.
        history: What it has inherited.
        axis: For `ROWS`, the batch axis.
        layout: For `ROWS` and `SIZES`, which rows these are.
        repeats: For `ROWS`, a known divisor of the number of rows of one example.
        is_uniform: For `ROWS`, whether they are interchangeable, as constants and noise are.
        positions_in: For `ROWS`, the layout into which the first column holds row numbers.
        is_count: For `SIZES`, true at the entries that are proportional to the number of rows.
        is_zero: Whether it is a constant zero, which no factor changes.
        distribution: If it is the direct result of a random draw, the name of the distribution.
    """

    form: Form = Form.REPLICATED
    factor: ScaleFactor = UNSCALED
    history: History = CLEAN
    axis: int = 0
    layout: RowLayout = RowLayout()  # noqa: RUF009 - it is immutable
    repeats: int = 1
    is_uniform: bool = False
    positions_in: RowLayout | None = None
    is_count: np.ndarray | None = None
    is_zero: bool = False
    distribution: str = ""

    def but(self, **changes: Any) -> TensorValue:
        """Returns a copy with the given attributes replaced."""
        return dataclasses.replace(self, **changes)

    def inheriting(self, *histories: History) -> TensorValue:
        """Returns a copy that also carries the provenance (`History`) of other tensors."""
        history = merged([self.history, *histories])
        return self if history is self.history else self.but(history=history)

    def doubted(self, obstacle: Obstacle, op: tf.Operation) -> TensorValue:
        """Returns a copy that is marked as unproven, with the operation that caused the doubt."""
        return self.inheriting(History(Doubt(obstacle, op, self.history.edits)))

    @property
    def has_rows(self) -> bool:
        """Whether the tensor has a batch axis, or is a shape that contains the batch size."""
        return self.form in (Form.ROWS, Form.SIZES)

    @property
    def depends_on_part(self) -> bool:
        """Whether the tensor depends on the replica's part of the batch, or on that part's size."""
        return self.form is not Form.REPLICATED or self.factor.rows != 0


REPLICATED = TensorValue()


class NoRuleApplies(Exception):
    """No rule proves what an operation does to the rows of a batch."""

    def __init__(self, obstacle: Obstacle = Obstacle.UNKNOWN_OPERATION) -> None:
        super().__init__()
        self.obstacle = obstacle


def require(condition: object, obstacle: Obstacle = Obstacle.UNKNOWN_OPERATION) -> None:
    """Raises `NoRuleApplies` unless a condition holds."""
    if not condition:
        raise NoRuleApplies(obstacle)


def static_value(tensor: tf.Tensor) -> np.ndarray:
    """Returns the value of a tensor, which a rule requires to be known."""
    value = folded(tensor)
    require(value is not None)
    return np.asarray(value)


def static_rank(tensor: tf.Tensor) -> int:
    """Returns the rank of a tensor, which a rule requires to be known."""
    require(tensor.shape.rank is not None)
    return tensor.shape.rank
