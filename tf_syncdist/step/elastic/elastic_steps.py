"""Builds the graph of an elastic step, in which a worker computes a varying part of the batch.

The step function is traced for one piece (per-replica batch) and split into stages (`stages/`).
Each per-piece stage becomes a loop that repeats until all pieces are aggregated:

1. Compute each piece that is assigned to this worker.
2. All-reduce their sum, together with a record of which pieces it contains.

One iteration is usually enough. Another is needed at the start of a job or after a worker failure.
"""

import contextlib
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.loss_weighting.replica_weighting import ReplicaWeighting
from tf_syncdist.step import sparse_updates
from tf_syncdist.step.common_variables import optimizer_variables
from tf_syncdist.step.elastic.elastic_controller import ElasticController
from tf_syncdist.step.elastic.pieces import PiecesOfBatch
from tf_syncdist.step.stages import staged_step
from tf_syncdist.step.stages.staged_step import PieceStage, StagedStep
from tf_syncdist.step.stages.step_cutter import Known
from tf_syncdist.step.stages.sum_markers import Summand, add_up
from tf_syncdist.step.step_tracing import StepTracer
from tf_syncdist.tf_internals import graph_adapter, optimizer_adapter, overriding, variables
from tf_syncdist.tf_internals.graph_analysis import graph_effects
from tf_syncdist.tf_internals.replacing import replaced_here


class _Trace(NamedTuple):
    """State that is collected while a step function is traced for one piece of a batch."""

    graph: tf.Graph
    share: tf.Tensor
    sums: list[list[Summand]]


class _Nested(BaseException):
    """Aborts tracing when an all-reduce occurs inside a nested function, conditional or loop."""


class ElasticTracer(StepTracer):
    """Traces training steps so that each worker computes only its assigned pieces of the batch."""

    controller: ElasticController
    _trace: _Trace | None = None

    def in_pieces(
        self, fn: Callable, cut: Callable[[tuple], PiecesOfBatch], compiles: bool, owner: object
    ) -> Callable:
        """Wraps a step function so that it takes the global batch and processes it piece by piece.

        Args:
            fn: The step function, already converted by AutoGraph.
            cut: Splits the function's `(args, kwargs)` into pieces.
            compiles: Whether to compile the per-piece stages with XLA.
            owner: Cache key for eager execution; the step is retraced when this object changes.
        """

        def emit(*args: Any, **kwargs: Any) -> Any:
            batch = cut((args, kwargs))
            traced, sums = self._traced(fn, batch)
            if not sums and self.replica_weighting is None:
                return fn(*args, **kwargs)
            local = [v for v in self.registry.alive() if variables.is_local(v)]
            staged = StagedStep(traced, sums, local, optimizer_variables(self._site), compiles)
            self._site.pieces.append(staged)
            return self._emit_step(staged, batch, compiles)

        @graph_adapter.own_code
        def step(*args: Any, **kwargs: Any) -> Any:
            traced_step = self._site
            if traced_step.is_probe or not tf.executing_eagerly():
                return (fn if traced_step.is_probe else emit)(*args, **kwargs)
            if traced_step.graph is None or traced_step.graph[0] is not owner:
                traced_step.graph = (
                    owner,
                    tf.function(emit, autograph=False, reduce_retracing=True),
                )
            return traced_step.graph[1](*args, **kwargs)

        return step

    # Hooks that the step function calls while it is traced for one piece.

    def all_reduce(self, reduce_op: tf.distribute.ReduceOp, values: list) -> list:
        if self._trace is None:
            return super().all_reduce(reduce_op, values)
        if reduce_op == tf.distribute.ReduceOp.MEAN:
            values = ReplicaWeighting(2, 2).parts(values, self._trace.share)
        return self._add_up(values, [value.shape for value in values])

    def can_skip_all_reduce(self, optimizer: Any) -> bool:
        return True

    def combine_assigned(self, variables: Sequence[tf.Variable]) -> None:
        """Does nothing: `StagedStep` already averages direct weight assignments over the batch."""

    def _apply(
        self, original: Callable, optimizer: Any, /, grads: Any, trainable_variables: Any = None
    ) -> Any:
        """Replaces `Optimizer.apply`: sums gradients over all pieces before they are applied.

        Clipping and accumulation therefore operate on the gradients of the global batch.
        """
        if self.updates.is_reduced:
            return original(optimizer, grads, trainable_variables)
        grads = list(grads)
        trained = list(trainable_variables or optimizer_adapter.trained_by(optimizer))
        if len(trained) != len(grads):
            return original(optimizer, grads, trainable_variables)  # Keras raises the error.
        if any(getattr(variable, "overwrite_with_gradient", False) for variable in trained):
            raise ValueError(
                "`elastic=True` does not support float8 layers, because their scales are maxima "
                "over the batch, and an elastic step can only sum over batch pieces. Received: a "
                "variable with `overwrite_with_gradient=True`. Remove `elastic=True`, or use "
                "'mixed_bfloat16'."
            )
        places = [n for n, gradient in enumerate(grads) if gradient is not None]
        own, scale = [grads[n] for n in places], self.replica_weighting
        shapes = [tf.TensorShape(trained[n].shape) for n in places]
        self.updates.explain_summed_rows(optimizer, own)
        keeps_sparse = sparse_updates.supports(optimizer)
        totals = self._add_up(own if scale is None else scale.parts(own), shapes, keeps_sparse)
        for place, total in zip(places, totals, strict=True):
            grads[place] = total
        with self.scaling(None), self.updates.of_reduced_gradients(unique_rows=True):
            return original(optimizer, grads, trainable_variables)

    def _add_up(
        self, values: Sequence[Any], shapes: Sequence[tf.TensorShape], keeps_sparse: bool = False
    ) -> list[Any]:
        assert self._trace is not None
        if tf.compat.v1.get_default_graph() is not self._trace.graph:
            raise _Nested
        if any(value.dtype.is_complex for value in values):
            raise staged_step.refusal("has complex gradients")
        summands, totals = add_up(values, shapes, keeps_sparse)
        self._trace.sums.append(summands)
        return totals

    def _traced(self, fn: Callable, batch: PiecesOfBatch) -> tuple[Any, list[list[Summand]]]:
        """Traces `fn` for one per-replica batch; returns the function and the tensors to sum."""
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
                stack.enter_context(overriding.changed(self, {"_trace": trace}))
                stack.enter_context(self.context.changed(piece=number))
                if self.replica_weighting is not None:
                    of_batch = {"shares": [share], "static_batch_size": batch.static_size}
                    stack.enter_context(overriding.changed(self.replica_weighting, of_batch))
                for seam in seams:
                    stack.enter_context(replaced_here(*seam))
                return fn(*args, **kwargs)

        for _ in range(2):
            with contextlib.suppress(_Nested):
                function = tf.function(of_piece, autograph=False)
                return function.get_concrete_function(*batch.spec), sums
            seams.append((graph_adapter.FUNCTION, "__call__", graph_adapter.call_in_place))
        raise staged_step.refusal(
            "runs an optimizer update or an all-reduce in a condition or a loop"
        )

    # Graph construction.

    def _emit_step(self, step: StagedStep, batch: PiecesOfBatch, compiles: bool) -> Any:
        traced_step, known = self._site, Known()
        loops = [stage for stage in step.stages if isinstance(stage, PieceStage)]
        # A lagging worker needs no replay function: it gets no pieces and receives the stored sums.
        traced_step.replay = lambda: None
        if any(not s.is_sized for stage in loops for s in stage.summands):
            traced_step.unlike_replay = "the size of an all-reduce depends on the batch"
        states = [(v, v.read_value()) for v in step.local if variables.is_random_state(v)]
        after = batch.checks()
        for stage in step.stages:
            if not isinstance(stage, PieceStage):
                known |= stage(known)
                continue
            # Rewind the random generators, so that a recomputed forward pass has the same dropout.
            for variable, value in states if stage is not loops[0] else ():
                variable.assign(value)
            with tf.control_dependencies(after):
                found, done = self._emit_stage(stage, batch, known, stage is loops[-1])
            known, after = known | found, [done]
        if compiles and not traced_step.unlike_replay:
            likes = {name: tf.TensorSpec.from_tensor(value) for name, value in known.items()}
            traced_step.warm_up = functools.partial(
                _rehearse, loops, likes, batch.again, step.local
            )
        with tf.control_dependencies(after):
            return step.results(known)

    def _emit_stage(
        self, stage: PieceStage, batch: PiecesOfBatch, known: Known, is_last: bool
    ) -> tuple[Known, tf.Tensor]:
        """Builds a loop that runs `stage` on this worker's batch parts and all-reduces the sums.

        Returns the stage's outputs, and a tensor that is computed once the stage is done.
        """
        sums = [tf.TensorSpec(s.spec.shape, _summed_as(s)) for s in stage.summands]
        is_sized = all(summand.is_sized for summand in stage.summands)
        tables = {n: s.table_rows for n, s in enumerate(stage.summands) if s.is_indices}
        likes = list(stage.results.values())
        # An accumulator of unknown shape starts as a scalar zero, which the first sum broadcasts.
        starts = [
            spec if summand.is_sized else _single(spec)
            for summand, spec in zip(stage.summands, sums, strict=True)
        ]
        loose = [s.spec.shape if s.is_sized else tf.TensorShape(None) for s in stage.summands]
        shapes = (tf.TensorShape(()), loose, [tf.TensorShape(None)] * len(likes))

        def plus(own: list, piece: Any, found: list) -> list:
            triples = zip(own, stage.summands, found, strict=True)
            return [_plus(total, summand, value, piece.share) for total, summand, value in triples]

        def exchange(_: tf.Tensor, __: list, results: list) -> tuple:
            (share,) = graph_adapter.call_python(
                lambda count: [self.controller.take_share(int(count), is_last)],
                [batch.count],
                [tf.TensorSpec([None, 2], tf.int32)],
            )

            def add(index: tf.Tensor, own: list, _: list) -> tuple:
                piece = batch.piece(share[index, 0], share[index, 1])
                found, results = stage.compute(piece, known)
                return index + 1, plus(own, piece, found), results

            def sized() -> list:
                piece = batch.piece(tf.constant(0))
                return [tf.zeros_like(s) for s in plus(zeros, piece, stage.values(piece, known)[0])]

            zeros = [_zeros(spec) for spec in starts]
            _, own, results = tf.while_loop(
                lambda index, *_: index < tf.shape(share)[0],
                add,
                (tf.constant(0), zeros, results),
                shape_invariants=shapes,
                parallel_iterations=1,
            )
            sent = own if is_sized else tf.cond(tf.size(share) > 0, lambda: own, sized)
            give = self.ops.only_in_step(
                lambda arrays: [np.array(self.controller.all_reduce_share(arrays, tables))]
            )
            (goes_on,) = graph_adapter.call_python(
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
        done, *totals = graph_adapter.call_python(
            lambda flag: [np.asarray(flag), *self.controller.take_total()],
            [goes_on],
            [goes_on, *sums],
        )
        found = dict(zip(stage.results, results, strict=True))
        for summand, total in zip(stage.summands, totals, strict=True):
            dtype = summand.spec.dtype
            is_rounded = total.dtype.is_floating and not dtype.is_floating
            found[summand.total] = tf.cast(tf.round(total) if is_rounded else total, dtype)
        for result, like in zip(results, likes, strict=True):
            result.set_shape(like.shape)
        return found, done


def _rehearse(
    stages: Sequence[PieceStage],
    known: dict[str, tf.TensorSpec],
    batch: Callable[[], PiecesOfBatch],
    local: Sequence[tf.Variable],
) -> None:
    """Warms up XLA on the smallest and the largest piece, then restores the local variables."""
    pieces, before = batch(), [variable.read_value() for variable in local]
    numbers = tf.stack([0, pieces.count - 1])
    piece_of, zeros = pieces.piece, tf.nest.map_structure(_zeros, known)
    found = [
        stage.compute(p, zeros) for p in map(piece_of, tf.unstack(numbers)) for stage in stages
    ]
    # Consume the outputs, or TensorFlow would prune the computation.
    graph_adapter.call_python(lambda *_: [], tf.nest.flatten(found), [])
    for variable, value in zip(local, before, strict=True):
        variable.assign(value)


def _summed_as(summand: Summand) -> tf.DType:
    """Returns the dtype of a sum: float64 for integers and scalar means, to avoid rounding."""
    dtype = summand.spec.dtype
    if summand.is_indices:
        return dtype
    is_exact = not dtype.is_floating or (summand.is_mean and summand.spec.shape.rank == 0)
    return tf.float64 if is_exact else graph_effects.SUM_DTYPES[dtype]


def _single(spec: tf.TensorSpec) -> tf.TensorSpec:
    return tf.TensorSpec((), spec.dtype)


def _zeros(spec: tf.TensorSpec) -> tf.Tensor:
    return tf.zeros([size or 0 for size in spec.shape] if spec.shape.rank else (), spec.dtype)


def _plus(
    total: tf.Tensor, summand: Summand, given: Sequence[tf.Tensor], share: tf.Tensor
) -> tf.Tensor:
    """Adds one piece's value to `total`; `given` is `(dense,)` or sparse `(values, indices)`."""
    value = tf.cast(given[0], total.dtype)
    if summand.table_rows:
        return tf.concat([total, tf.ensure_shape(value, summand.spec.shape)], 0)
    if len(given) > 1:
        return tf.tensor_scatter_nd_add(total, given[1][:, None], value)
    if total.shape.is_fully_defined() and total.shape.rank:
        value = tf.ensure_shape(value, total.shape)
    return total + (value * tf.cast(share, total.dtype) if summand.is_mean else value)
