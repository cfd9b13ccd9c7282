"""What is different in the graph if workers share out the pieces of every batch.

A step is traced for one piece, which stands for a replica, and cut into stages (`stages.py`). Of
those that are for each piece, the graph has:

    until all pieces are there:   compute each piece of this worker's share
                                  exchange their sum, and who has computed what

Most stages have one exchange. There is another one if a worker is lost, or where a job begins.
"""

import contextlib
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.training.data.pieces import PiecesOfBatch
from tf_syncdist.training.elastic import staged_step
from tf_syncdist.training.elastic.elastic_controller import ElasticController
from tf_syncdist.training.elastic.staged_step import Known, PieceStage, StagedStep, Summand
from tf_syncdist.training.losses.loss_scale import LossScale
from tf_syncdist.training.step.common_variables import optimizer_variables
from tf_syncdist.training.step.step_tracing import StepTracer
from tf_syncdist.training.tf_internals import adapter, graph_effects, variables
from tf_syncdist.training.tf_internals.replacing import replaced_here


class _Trace(NamedTuple):
    """The trace of a step for one piece, while it is made."""

    graph: tf.Graph
    share: tf.Tensor
    sums: list[list[Summand]]


class _Nested(BaseException):
    """Unwinds a trace in which a function, condition or loop exchanges something."""


class ElasticTracer(StepTracer):
    """Turns training steps into runs of which each worker computes a share."""

    controller: ElasticController
    always_traces = True
    _trace: _Trace | None = None

    def in_pieces(
        self, fn: Callable, cut: Callable[[tuple], PiecesOfBatch], compiles: bool, owner: object
    ) -> Callable:
        """Returns a (converted) replica function that takes the batch of all workers.

        Args:
            cut: Is given the function's arguments.
            owner: A trace is good for as long as this is the same.
        """

        def emit(*args: Any, **kwargs: Any) -> Any:
            batch = cut((args, kwargs))
            traced, sums = self._traced(fn, batch)
            if not sums and self.loss_scale is None:
                return fn(*args, **kwargs)
            local = [v for v in self.registry.alive() if variables.is_local(v)]
            staged = StagedStep(traced, sums, local, optimizer_variables(self._site), compiles)
            self._site.pieces.append(staged)
            return self._emit_step(staged, batch, compiles)

        @adapter.own_code
        def step(*args: Any, **kwargs: Any) -> Any:
            site = self._site
            if site.is_probe or not tf.executing_eagerly():
                return (fn if site.is_probe else emit)(*args, **kwargs)
            if site.graph is None or site.graph[0] is not owner:
                site.graph = (owner, tf.function(emit, autograph=False, reduce_retracing=True))
            return site.graph[1](*args, **kwargs)

        return step

    # What a step does while it is traced for a piece.

    def all_reduce(self, reduce_op: tf.distribute.ReduceOp, values: list) -> list:
        if self._trace is None:
            return super().all_reduce(reduce_op, values)
        if reduce_op == tf.distribute.ReduceOp.MEAN:
            values = LossScale(2, 2).parts(values, self._trace.share)
        return self._add_up(values, [value.shape for value in values])

    def can_skip_all_reduce(self, optimizer: Any) -> bool:
        return True

    def combine_assigned(self, variables: Sequence[tf.Variable]) -> None:
        """Does nothing, since stages leave no weights apart."""

    def _apply(
        self, original: Callable, optimizer: Any, /, grads: Any, trainable_variables: Any = None
    ) -> Any:
        """Gives an optimizer the gradients of the whole batch, which it may clip or accumulate."""
        if self.updates.is_reduced:
            return original(optimizer, grads, trainable_variables)
        grads = list(grads)
        trained = list(trainable_variables or adapter.trained_by(optimizer))
        if len(trained) != len(grads):
            return original(optimizer, grads, trainable_variables)  # It says what is wrong.
        if any(getattr(variable, "overwrite_with_gradient", False) for variable in trained):
            raise ValueError(
                "Expected no float8 layers for elastic=True, because their scales are maxima over "
                "a batch, and the pieces of an elastic step are added up. Received: a variable "
                "with `overwrite_with_gradient=True`. Leave `elastic` out, or use 'mixed_bfloat16'."
            )
        places = [n for n, gradient in enumerate(grads) if gradient is not None]
        own, scale = [grads[n] for n in places], self.loss_scale
        shapes = [tf.TensorShape(trained[n].shape) for n in places]
        totals = self._add_up(own if scale is None else scale.parts(own), shapes)
        for place, total in zip(places, totals, strict=True):
            grads[place] = total
        with self.scaling(None), self.updates.of_reduced_gradients():
            return original(optimizer, grads, trainable_variables)

    def _add_up(self, values: Sequence[Any], shapes: Sequence[tf.TensorShape]) -> list[tf.Tensor]:
        assert self._trace is not None
        if tf.compat.v1.get_default_graph() is not self._trace.graph:
            raise _Nested
        summands, totals = staged_step.add_up(values, shapes)
        self._trace.sums.append(summands)
        return totals

    def _traced(self, fn: Callable, batch: PiecesOfBatch) -> tuple[Any, list[list[Summand]]]:
        """Returns a concrete function of a piece, and what it adds up."""
        sums: list[list[Summand]] = []
        seams = [
            (keras.optimizers.Optimizer, "apply", self._apply),
            (keras.optimizers.LossScaleOptimizer, "apply", self._apply),
        ]

        def of_piece(number: tf.Tensor, share: tf.Tensor, rows: list) -> Any:
            # TensorFlow traces again if variables were created.
            sums.clear()
            self._site.updates = []
            trace = _Trace(tf.compat.v1.get_default_graph(), share, sums)
            args, kwargs = batch.arguments(rows)
            with contextlib.ExitStack() as stack:
                stack.enter_context(adapter.changed(self, {"_trace": trace}))
                stack.enter_context(self.context.changed(piece=number))
                if self.loss_scale is not None:
                    stack.enter_context(adapter.changed(self.loss_scale, {"shares": [share]}))
                for seam in seams:
                    stack.enter_context(replaced_here(*seam))
                return fn(*args, **kwargs)

        for _ in range(2):
            with contextlib.suppress(_Nested):
                function = tf.function(of_piece, autograph=False)
                return function.get_concrete_function(*batch.spec), sums
            seams.append((adapter.FUNCTION, "__call__", adapter.call_in_place))
        raise staged_step.refusal("makes an update or an exchange in a condition or a loop")

    # The graph of a run.

    def _emit_step(self, step: StagedStep, batch: PiecesOfBatch, compiles: bool) -> Any:
        site, known = self._site, Known()
        loops = [stage for stage in step.stages if isinstance(stage, PieceStage)]
        # Who is behind has no pieces, and is given the stored sums.
        site.replay = lambda: None
        if any(not s.spec.shape.is_fully_defined() for stage in loops for s in stage.summands):
            site.unlike_replay = "the size of an exchange depends on the batch"
        states = [(v, v.read_value()) for v in step.local if variables.is_random_state(v)]
        after = batch.checks()
        for stage in step.stages:
            if not isinstance(stage, PieceStage):
                known |= stage(known)
                continue
            # What is computed again has the same dropout.
            for variable, value in states if stage is not loops[0] else ():
                variable.assign(value)
            with tf.control_dependencies(after):
                found, done = self._emit_stage(stage, batch, known, stage is loops[-1])
            known, after = known | found, [done]
        if compiles and not site.unlike_replay:
            likes = {name: tf.TensorSpec.from_tensor(value) for name, value in known.items()}
            site.warm_up = functools.partial(_rehearse, loops, likes, batch.again, step.local)
        with tf.control_dependencies(after):
            return step.results(known)

    def _emit_stage(
        self, stage: PieceStage, batch: PiecesOfBatch, known: Known, is_last: bool
    ) -> tuple[Known, tf.Tensor]:
        """Returns what a stage has made, and a tensor that is there when it is over."""
        sums = [tf.TensorSpec(s.spec.shape, _summed_as(s)) for s in stage.summands]
        is_sized = all(spec.shape.is_fully_defined() for spec in sums)
        likes = list(stage.results.values())
        # Zeros of which the size is not known are a single one, until something is added.
        loose = [s.shape if s.shape.is_fully_defined() else tf.TensorShape(None) for s in sums]
        shapes = (tf.TensorShape(()), loose, [tf.TensorShape(None)] * len(likes))

        def plus(own: list, piece: Any, found: list) -> list:
            triples = zip(own, stage.summands, found, strict=True)
            return [_plus(o, value, piece.share if s.is_mean else None) for o, s, value in triples]

        def exchange(_: tf.Tensor, __: list, results: list) -> tuple:
            (share,) = adapter.call_python(
                lambda count: [self.controller.take_share(int(count), is_last)],
                [batch.count],
                [tf.TensorSpec([None], tf.int32)],
            )

            def add(index: tf.Tensor, own: list, _: list) -> tuple:
                piece = batch.piece(share[index])
                found, results = stage.compute(piece, known)
                return index + 1, plus(own, piece, found), results

            def sized() -> list:
                piece = batch.piece(tf.constant(0))
                return [tf.zeros_like(s) for s in plus(zeros, piece, stage.values(piece, known)[0])]

            zeros = [_zeros(s if s.shape.is_fully_defined() else _single(s)) for s in sums]
            _, own, results = tf.while_loop(
                lambda index, *_: index < tf.size(share),
                add,
                (tf.constant(0), zeros, results),
                shape_invariants=shapes,
                parallel_iterations=1,
            )
            sent = own if is_sized else tf.cond(tf.size(share) > 0, lambda: own, sized)
            give = self._only_in_step(
                lambda arrays: [np.array(self.controller.exchange_share(arrays))]
            )
            (goes_on,) = adapter.call_python(
                give,
                [self._as_sent(value) for value in sent],
                [tf.TensorSpec((), tf.bool)],
                graph_effects.EXCHANGE_NAME,
            )
            return goes_on, [], results

        goes_on, _, results = tf.while_loop(
            lambda goes_on, *_: goes_on,
            exchange,
            (tf.constant(True), [], [_zeros(like) for like in likes]),
            shape_invariants=(shapes[0], [], shapes[2]),
            parallel_iterations=1,
        )
        done, *totals = adapter.call_python(
            lambda flag: [np.asarray(flag), *self.controller.take_total()],
            [goes_on],
            [goes_on, *sums],
        )
        found = dict(zip(stage.results, results, strict=True))
        for summand, total in zip(stage.summands, totals, strict=True):
            dtype = summand.spec.dtype
            found[summand.total] = tf.cast(total if dtype.is_floating else tf.round(total), dtype)
        for result, like in zip(results, likes, strict=True):
            result.set_shape(like.shape)
        return found, done


def _rehearse(
    stages: Sequence[PieceStage],
    known: dict[str, tf.TensorSpec],
    batch: Callable[[], PiecesOfBatch],
    local: Sequence[tf.Variable],
) -> None:
    """Computes the smallest and the largest piece for nothing, so that XLA has compiled both."""
    pieces, before = batch(), [variable.read_value() for variable in local]
    numbers = tf.stack([0, pieces.count - 1])
    piece_of, zeros = pieces.piece, tf.nest.map_structure(_zeros, known)
    found = [
        stage.compute(p, zeros) for p in map(piece_of, tf.unstack(numbers)) for stage in stages
    ]
    # What nobody uses would not be computed.
    adapter.call_python(lambda *_: [], tf.nest.flatten(found), [])
    for variable, value in zip(local, before, strict=True):
        variable.assign(value)


def _summed_as(summand: Summand) -> tf.DType:
    """Integers and logs are neither rounded on their way nor where the sum is scaled."""
    dtype = summand.spec.dtype
    is_exact = not dtype.is_floating or (summand.is_mean and summand.spec.shape.rank == 0)
    return tf.float64 if is_exact else graph_effects.SUM_DTYPES[dtype]


def _single(spec: tf.TensorSpec) -> tf.TensorSpec:
    return tf.TensorSpec((), spec.dtype)


def _zeros(spec: tf.TensorSpec) -> tf.Tensor:
    return tf.zeros([size or 0 for size in spec.shape] if spec.shape.rank else (), spec.dtype)


def _plus(total: tf.Tensor, given: Sequence[tf.Tensor], weight: tf.Tensor | None) -> tf.Tensor:
    """Adds a piece's value to a sum; some rows of a table are their values and numbers."""
    value = tf.cast(given[0], total.dtype)
    if len(given) > 1:
        return tf.tensor_scatter_nd_add(total, given[1][:, None], value)
    if total.shape.is_fully_defined() and total.shape.rank:
        value = tf.ensure_shape(value, total.shape)
    return total + (value if weight is None else value * tf.cast(weight, total.dtype))
