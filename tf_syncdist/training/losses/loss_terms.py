"""Finds out by experiment how the losses of the parts of a batch combine to that of the whole.

A step is traced for any number of rows or, if it asks how many there are, for a few, as one of
several replicas sees them, and for twice as many. Without Keras' layers there is little in it:
reductions and arithmetic. They are computed from some rows, from others, and from both together: a
mean gives the mean of the two, and a sum their sum. Nothing else that the step does is executed.
"""

import collections
import contextlib
import functools
import itertools
import re
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np
import tensorflow as tf

from tf_syncdist.training.losses.loss_trial import REPLICAS, ROWS, Trial

# What is drawn for examples, in turn: values that every loss takes; others of both signs; and those
# by which labels are left out, which a loss may refuse.
_POSITIVE, _SIGNED, _MARKS = range(3)
_DRAWS = (_POSITIVE, _POSITIVE, _SIGNED, _SIGNED, _MARKS, _MARKS)


class Term(NamedTuple):
    """What is added up in a value.

    Attributes:
        path: Which input of which operation leads to it from that value on; empty if it is that.
        degree: The whole's term is the mean of those of N parts times N ** degree: 0 for a mean or
            a regularizer, 1 for a sum over examples, -1 for a regularizer that was divided by the
            number of examples.
        is_exact: Whether it follows from the parts. If not, as with Dice, the degree is how it
            grows with more of the same examples.
        divided: How often a mean is divided by the number of replicas, as in a program for
            `tf.distribute`. Where parts differ in size, that is not the same as a sum.
    """

    path: "Path"
    degree: int
    is_exact: bool
    divided: int = 0

    @property
    def kind(self) -> tuple[int, int]:
        return self.degree, self.divided

    @property
    def is_mean(self) -> bool:
        return self.kind == (0, 0)


class Found(NamedTuple):
    """What is known of a step.

    Attributes:
        terms: Of each value that it differentiates or shows, in the order in which it does.
        reduces: Of each of its own exchanges, whether gradients are reduced there.
        gathers: Whether the losses of `compile` are given the whole batch.
        is_exact: Whether all losses follow from the parts.
        divides_sum: Whether it divides a sum over examples by the number of replicas.
    """

    terms: list[list[Term]]
    reduces: list[bool]
    gathers: bool
    is_exact: bool
    divides_sum: bool


def find(
    step: Callable,
    batch: Any,
    count: int,
    gathers: bool,
    outputs: dict[int, Any],
    within: Callable[[Trial], contextlib.AbstractContextManager],
) -> Found:
    """Returns what is known of a step.

    `within` lets a trace see that it is a replica's. In an update there are `count` of them. For
    `outputs`, see `Trial`.

    Raises:
        Exception: Whatever the step objects to, or if it depends on the number of rows.
    """

    def traced(rows: int | None, replicas: int | None) -> Trial:
        trial = Trial(rows, replicas, count, gathers, outputs)
        with trial.graph.as_default(), within(trial):
            trial.trace(step, batch)
        return trial

    try:
        # Mostly, one graph will do for any number of rows.
        part = whole = traced(None, None)
        terms = _Experiment(part, whole).found()
    except Exception:  # noqa: BLE001 - whatever a program says where it finds no number
        part, whole = traced(ROWS, REPLICAS), traced(2 * ROWS, REPLICAS // 2)
        terms = _Experiment(part, whole).found()
    divides_sum = False
    if part.has_counted:
        more_rows = _Experiment(part, traced(2 * ROWS, REPLICAS))
        by_rows = more_rows.terms([[term.path for term in each] for each in terms])
        pairs = zip(itertools.chain(*terms), itertools.chain(*by_rows), strict=True)
        divides_sum = not part.has_batch_size and any(a.degree > b.degree > 0 for a, b in pairs)
        terms = [list(map(_apart, *pair)) for pair in zip(terms, by_rows, strict=True)]
    terms = [t if len({k[1:] for k in t}) > 1 else [t[0]._replace(path=())] for t in terms]
    learnt = (t for v, t in zip(part.seen, terms, strict=True) if id(v) in part.losses)
    is_exact = all(term.is_exact for each in learnt for term in each)
    # A step that asks for the whole batch itself knows which rows are its own; a trial does not.
    is_exact |= part.has_gathered and not gathers
    return Found(terms, part.reduces, gathers, is_exact, divides_sum)


def _apart(term: Term, by_rows: Term) -> Term:
    """Tells apart how a term grows with the rows, and with fewer replicas.

    A sum over examples that is divided by a multiple of the replicas is one that is divided by the
    size of the whole batch. So it is a sum like any other.
    """
    if by_rows.degree >= term.degree:
        return term
    divided = term.degree - by_rows.degree - max(0, by_rows.degree)
    return term._replace(degree=by_rows.degree, divided=max(0, divided))


Pair = tuple[tf.Tensor, tf.Tensor]
# Types of operations, and the numbers of their inputs.
Path = tuple[tuple[str, int], ...]

_RANDOM = re.compile("Random|TruncatedNormal|Multinomial")


class _Experiment:
    """Compares what a step makes of a part with what it makes of the whole."""

    def __init__(self, part: Trial, whole: Trial) -> None:
        self._part, self._whole = part, whole
        # Behind what was given, and those of them that have no rows any more.
        self._inner: set[int] = set()
        self._numbers: set[int] = set()
        self._given: list[Pair] = []
        ends = {id(p) for p in part.given}
        left, known = list(zip(part.seen, whole.seen, strict=True)), set()
        if any(v.graph is not trial.graph for trial in (part, whole) for v in trial.seen):
            raise ValueError("it is differentiated in a loop")
        while left:
            p, w = left.pop()
            if id(p) in known or p.dtype == tf.resource:
                continue
            known.add(id(p))
            if p.op.type != w.op.type:
                raise ValueError(f"it depends on the number of rows: {p.op.type}, {w.op.type}")
            is_read = p.op.type == "ReadVariableOp" and p.dtype.is_floating
            if p.op.type.endswith("PyFunc"):
                # Python could count its calls. What it makes of rows stands for rows.
                if p.shape.rank is None or (p.op.inputs and _row_axis(p, w) is None):
                    raise ValueError("Python computes a part of it")
                self._given.append((p, w))
            elif id(p) in ends or is_read or (_RANDOM.search(p.op.type) and "Get" not in p.op.type):
                self._given.append((p, w))
            else:
                self._inner.add(id(p))
                if _row_axis(p, w) is None:
                    self._numbers.add(id(p))
                left += zip(p.op.inputs, w.op.inputs, strict=True)

    def found(self) -> list[list[Term]]:
        # Numbers are taken apart first; values for each example only if that explains more.
        seen = self._part.seen
        found = self.terms([list(self._paths(v, self._numbers)) for v in seen])
        left = [n for n, terms in enumerate(found) if not all(t.is_exact for t in terms)]
        paths = [list(self._paths(v, self._inner)) if n in left else [] for n, v in enumerate(seen)]
        if any(len(p) > 1 for p in paths):
            finer = self.terms(paths)
            for n in left:
                if all(t.is_exact for t in finer[n]):
                    found[n] = finer[n]
        return found

    def terms(self, paths: list[list[Path]]) -> list[list[Term]]:
        """Returns the terms of each value, given the paths to them; without any, it is one."""
        paths = [ways or [()] for ways in paths]
        of_part = self._compute(self._part, 0, paths)
        of_whole = of_part
        if self._whole is not self._part:
            of_whole = self._compute(self._whole, 1, paths)
        kinds: list[list] = [[] for ways in paths for _ in ways]
        for seed, draw in enumerate(_DRAWS):
            random = np.random.default_rng(seed)
            drawn = [_drawn(random, draw, *pair) for pair in self._given]
            try:
                one, other = (of_part([d[n] for d in drawn]) for n in range(2))
                twice, both = (
                    of_whole([_joined(d[0], d[n], d[2]) for d in drawn]) for n in range(2)
                )
            except tf.errors.InvalidArgumentError:
                if draw == _POSITIVE:
                    raise
                continue
            for n, kind in enumerate(kinds):
                values = [result[2 * n] for result in (one, other, twice, both)]
                kind.append(_kind(values, _close(one[2 * n + 1], other[2 * n + 1])))
        # The first draw that finds a term not to be exact counts, or else the first that tells.
        found = iter([min(filter(None, k), key=lambda k: k[1], default=(0, True)) for k in kinds])
        return [[Term(way, *next(found)) for way in ways] for ways in paths]

    def _compute(self, trial: Trial, which: int, paths: list[list[Path]]) -> Callable:
        """Returns a function of what is given that computes terms, and the gradients in them."""
        fetches: list[tf.Tensor] = []
        with trial.graph.as_default():
            for value, ways in zip(trial.seen, paths, strict=True):
                start = tf.constant(1, value.dtype) if ways == [()] else tf.ones_like(value)
                for _, term, weight in follow(value, ways, start):
                    fetches += [tf.reduce_sum(term * weight), weight]
        return trial.compute([pair[which] for pair in self._given], fetches)

    def _paths(self, value: tf.Tensor, within: set[int]) -> Iterator[Path]:
        """Yields the ways to what is added up in a value; there are none if it is no such sum."""
        kind = value.op.type
        if kind not in _LINEAR or id(value) not in within:
            return
        inputs = [
            (n, list(self._paths(v, within)))
            for n, v in enumerate(value.op.inputs)
            if n in _LINEAR[kind] and v.dtype.is_floating
        ]
        if kind in _ADDS:
            for n, paths in inputs:
                # Python's `sum` begins with a zero.
                added = value.op.inputs[n]
                if added.op.type != "Const" or np.any(tf.get_static_value(added)):
                    yield from (((kind, n), *path) for path in paths or [()])
        elif sum(bool(paths) for _, paths in inputs) == 1:
            yield from (((kind, n), *path) for n, paths in inputs for path in paths)


# Of which inputs an operation is a linear function, as long as the others stay.
_ADDS = {"Add", "AddV2", "AddN", "Sub", "Pack", "ConcatV2"}
_LINEAR: dict[str, Sequence[int]] = dict.fromkeys(_ADDS, range(1000))
_LINEAR |= {"Mul": (0, 1), "SelectV2": (1, 2)}
_LINEAR |= dict.fromkeys(
    "Cast DivNoNan ExpandDims Identity Mean Neg RealDiv Reshape Squeeze Sum".split(), (0,)
)


def follow(
    value: tf.Tensor, paths: Sequence[Path], start: tf.Tensor
) -> list[tuple[Path, tf.Tensor, tf.Tensor]]:
    """Returns how far each path goes as in the trial, to which term, and the weight of that.

    A weight is the gradient along its path alone. A term may be in the value in other ways, too:
    w is in `exp(-w) * loss + w` once as a term, and once in the weight of another one.
    """

    @functools.cache
    def below(path: Path) -> dict[int, tuple[tf.Tensor, tf.Tensor]]:
        term, weight = below(path[:-1])[path[-1][1]] if path else (value, start)
        inputs = list(term.op.inputs)
        floats = {n: v for n, v in enumerate(inputs) if v.dtype.is_floating}
        weights = tf.gradients(term, [*floats.values()], weight, stop_gradients=inputs)
        counts = collections.Counter(map(id, inputs))
        pairs = zip(floats.items(), weights, strict=True)
        return {n: (v, w / counts[id(v)] if counts[id(v)] > 1 else w) for (n, v), w in pairs}

    found = []
    for path in paths:
        gone, term, weight = 0, value, start
        while gone < len(path) and term.op.type == path[gone][0]:
            term, weight = below(path[:gone])[path[gone][1]]
            gone += 1
        found.append((path[:gone], term, weight))
    return found


def _kind(numbers: list[np.ndarray], has_same_weight: bool) -> tuple[int, bool] | None:
    """Returns a term's degree and whether it is exact; `None` if these values do not tell.

    They are those of a part, of another one, of the first one twice, and of both.
    """
    one, other, twice, both = numbers
    if not np.any(numbers) or not np.all(np.isfinite(numbers)):
        return None
    for degree in (0, 1, 2, -1, -2):
        if has_same_weight and _close(both, (one + other) / 2 * 2.0**degree, one, other):
            # Parts that cancel each other out fit any degree.
            return None if _close(one, -other) else (degree, True)
    growth = float(twice) / float(one) if one else 0.0
    return (round(np.log2(growth)) if 0 < growth < np.inf else 0), False


def _row_axis(part: tf.Tensor, whole: tf.Tensor) -> int | None:
    """Returns the axis whose length depends on the number of rows, if there is one."""
    if part.shape.rank is None:
        return 0
    sizes = zip(part.shape, whole.shape, strict=True)
    return next((n for n, (p, w) in enumerate(sizes) if p is None or p != w), None)


def _drawn(random: np.random.Generator, draw: int, part: tf.Tensor, whole: tf.Tensor) -> tuple:
    """Returns values of a part, those of another, and the axis on which their rows are."""
    axis, dtype = _row_axis(part, whole), part.dtype
    shape = [ROWS if d is None else d for d in part.shape]
    if part.op.type == "ReadVariableOp":
        value = np.full(shape, 0.5, dtype.as_numpy_dtype)
        return value, value, axis
    is_given = not _RANDOM.search(part.op.type)
    values = []
    for _ in range(2 if is_given and axis is not None else 1):
        # Rows may be in another order in the whole, so random numbers are the same for all.
        size = [1 if n == axis and not is_given else d for n, d in enumerate(shape)]
        if dtype == tf.string:
            value = random.integers(97, 123, size).astype(np.uint8).view("S1").astype(object)
        elif draw == _MARKS and is_given and not (dtype.is_unsigned or dtype.is_bool):
            value = random.integers(-1, 2, size)
        elif dtype.is_floating:
            value = random.uniform(-0.9 if draw == _SIGNED and is_given else 0.1, 0.9, size)
        else:
            value = random.integers(0, 2, size)
        found = np.broadcast_to(value, shape)
        values.append(found if dtype == tf.string else found.astype(dtype.as_numpy_dtype))
    return values[0], values[-1], axis


def _joined(one: np.ndarray, other: np.ndarray, axis: int | None) -> np.ndarray:
    return one if axis is None else np.concatenate([one, other], axis)


def _close(one: np.ndarray, other: np.ndarray, *parts: np.ndarray) -> bool:
    """Returns whether two values are equal, but for the rounding of them and of their parts."""
    if np.shape(one) != np.shape(other):
        return False
    # Half precision rounds at 1e-3 and adds up with less.
    tolerance = 1e-4 if np.asarray(one).dtype.itemsize > 2 else 2e-2
    one, other = (np.asarray(v, "float64") for v in (one, other))
    size = max(np.abs(v).max(initial=0) for v in (one, *parts))
    return bool(np.abs(one - other).max(initial=0) <= tolerance * size)
