"""Applies a `LossPlan` to the step of one replica, and weights replicas by their examples.

The gradient of an update is the mean of the replicas' gradients, weighted by their shares of the
global batch. The plan makes that mean equal the gradient of one process. Under a cutoff, the
denominators of a masked mean replace the shares.
"""

import contextlib
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import keras
import tensorflow as tf

from tf_syncdist.loss_weighting import derivatives, doubts, positions
from tf_syncdist.loss_weighting.all_gather import gather_rows
from tf_syncdist.loss_weighting.analysis.plan import UNSCALED, ScaleFactor, StepPosition
from tf_syncdist.loss_weighting.counts_ahead import CountsAhead
from tf_syncdist.loss_weighting.denominators import Denominators
from tf_syncdist.loss_weighting.input_edits import InputEditor
from tf_syncdist.loss_weighting.planning import StepPlan
from tf_syncdist.loss_weighting.probe import is_float_scalar, is_sum
from tf_syncdist.loss_weighting.weighting import times, with_gradient_times
from tf_syncdist.tf_internals import graph_adapter, op_hooks
from tf_syncdist.tf_internals.replacing import replaced_here
from tf_syncdist.tf_internals.replicas import current_tracer

# An eager step whose Python code adds or drops a term executes another number of these.
_REDUCTIONS = ("L2Loss", "Mean", "Sum")


class UnknownSize(NamedTuple):
    """Describes a trace with an unknown batch size.

    Attributes:
        first_size: The global batch size that is static in one process.
        is_for_all_sizes: Whether this trace is to serve batches of that size too.
    """

    first_size: int
    is_for_all_sizes: bool


class ReplicaWeighting:
    """How the losses and gradients of one `strategy.run` combine over the replicas.

    Args:
        replicas: The number of replicas that share a batch.
        in_update: The number of replicas in an update; an evaluation has fewer.
        planned: The plan of the step. By default, all losses are means.
        shares: The fraction of the global batch that each device of this worker has; empty if all
            replicas have the same. A device with the share 0 computes a copy of an example.
        unknown_size: Set if all workers trace the step with an unknown batch size.
        is_narrow: Whether the backward pass needs each example's gradient at the scale of one
            process: to fit float16 or float8, or for a custom gradient that is not linear.
        may_weight_loss: Whether the step passes its gradients straight to their all-reduce.
        copies: If the batch is not divided, the number of workers that compute all of it.

    Attributes:
        weights_loss: Whether the backward pass has started from the replica's share instead of 1.
            The gradients then need no pass of their own to be weighted.
        graph: The graph of the replica's step, once the step has begun.
        counts: If XLA compiles the step, the counts that are exchanged ahead of it.
        denominators: The weights of this worker's devices, if the plan has a denominator.
        examples: A tensor with one row for each of the replica's examples.
        static_batch_size: The global batch size of an elastic step, if its trace knows it.
        default_weight: The sample weight of a logged value for which none is given.
        uses: How often the step has read the share.
    """

    def __init__(
        self,
        replicas: int,
        in_update: int,
        planned: StepPlan | None = None,
        *,
        shares: Sequence[tf.Tensor] = (),
        unknown_size: UnknownSize | None = None,
        is_narrow: bool = False,
        may_weight_loss: bool = False,
        copies: int = 1,
    ) -> None:
        self.replicas, self.in_update, self.copies = replicas, in_update, copies
        self.planned = planned or StepPlan()
        self.shares, self.unknown_size = shares, unknown_size
        self.is_narrow, self.may_weight_loss = is_narrow, may_weight_loss
        self.graph: tf.Graph | None = None
        self.counts: CountsAhead | None = None
        self.denominators = Denominators()
        self.examples: tf.Tensor | None = None
        self.static_batch_size: int | None = None
        self.default_weight: tf.Tensor | int | None = None
        self.uses = 0
        self.weights_loss = False
        self._parent: ReplicaWeighting | None = None
        # The gradient of an all-reduce needs all replicas to start from the same output gradient.
        self._has_all_reduced = False
        self.gathers = self.planned.plan.gathers
        self._plan = self.planned.plan
        self._counter = positions.PositionCounter(self)
        self._editor = InputEditor(self)
        self._reached: set[StepPosition] = set()
        self._last_log: StepPosition | None = None
        self._follows_plan = True
        self._seed: tf.Tensor | None = None

    def for_replica(self) -> ReplicaWeighting:
        """Returns a copy for a replica that begins its step."""
        scale = ReplicaWeighting(
            self.replicas,
            self.in_update,
            self.planned,
            shares=self.shares,
            unknown_size=self.unknown_size,
            is_narrow=self.is_narrow,
            may_weight_loss=self.may_weight_loss,
            copies=self.copies,
        )
        scale.graph = tf.compat.v1.get_default_graph()
        scale.counts, scale._parent = self.counts, self
        scale.denominators = self.denominators
        scale.static_batch_size = self.static_batch_size
        return scale

    @contextlib.contextmanager
    def applying_plan(self) -> Iterator[None]:
        """Returns a context that applies the planned loss corrections to the replica's step."""
        planned, is_eager = self._plan.positions, tf.executing_eagerly()
        with contextlib.ExitStack() as stack:
            if self.replicas > 1:
                stack.enter_context(derivatives.intercepted(self.gradient, self._jacobian))
            if planned:
                stack.enter_context(self._counter.following())
                for optimizer in (keras.optimizers.Optimizer, keras.optimizers.LossScaleOptimizer):
                    stack.enter_context(replaced_here(optimizer, "apply", self._apply))
            if is_eager and self.replicas > 1:
                types = {position.signature[0] for position in self._plan.edits}.union(_REDUCTIONS)
                stack.enter_context(op_hooks.in_eager_execution(types, self._before_operation))
            elif self._plan.edits:
                stack.enter_context(op_hooks.in_graphs(self._create_operation))
            yield
        # Eager execution takes only one branch of each condition.
        if any(not (is_eager and position.branches) for position in planned - self._reached):
            self._report_change()

    def suspended(self) -> contextlib.AbstractContextManager:
        """Returns a context whose operations are exempt from loss corrections.

        Use it for operations that the probe trace does not have.
        """
        return self._counter.suspended()

    # Shares.

    @property
    def share(self) -> Any:
        """The fraction of the global batch that the current replica has."""
        self.uses += bool(self.shares)
        if len(self.shares) < 2:
            return self.shares[0] if self.shares else 1 / self.replicas
        replica = tf.get_static_value(tf.distribute.get_replica_context().replica_id_in_sync_group)
        return self.shares[replica % len(self.shares)]

    def parts(self, values: Any, share: Any = None) -> Any:
        """Scales values by the replica's batch fraction, so that they sum to the global mean."""
        if self.replicas < 2:
            return values if self.copies == 1 else times(values, 1 / self.copies)
        return times(values, self.share if share is None else share)

    def gradient_parts(self, gradients: Any) -> Any:
        """Scales gradients for an all-reduce in the context `summing_gradients`."""
        # A replay ignores its gradients, and cannot read a tensor of the computed step.
        is_weighted = self._plan.has_denominator and not current_tracer().is_replaying()
        weight = self.denominators.own if is_weighted else None
        return self.parts(gradients, None if weight is None else weight / int(self.replicas))

    def summing_gradients(self) -> contextlib.AbstractContextManager:
        """Returns the context for an all-reduce of `gradient_parts`, which sends their weight."""
        if not self._plan.has_denominator:
            return contextlib.nullcontext()
        return current_tracer().weighted_by(self.denominators)

    def weight_by(self, denominator: tf.Tensor) -> tf.Tensor:
        """Makes a denominator the weight of the replica's gradients; returns what to divide by."""
        return self.denominators.record(denominator, self.share)

    def part_of_static_size(self) -> tf.Tensor | int | None:
        """Returns the replica's number of examples, if one process would trace with their total."""
        with self.suspended():
            if self.static_batch_size is not None:
                return self.share * self.static_batch_size
            if self.examples is None:
                return None
            if self.unknown_size is None:
                return self.examples.shape[0]
            # The global batch has `count / share` examples. One process gives other sizes weight 1.
            count = tf.cast(tf.shape(self.examples)[0], tf.float32)
            excess = count - self.share * self.unknown_size.first_size
            return tf.where(tf.abs(excess) < self.share / 2, count, self.share)

    def weight(self, values: Any, given: Any) -> Any:
        """Returns the `sample_weight` for a `Mean` metric, adjusted for uneven replica batches."""
        if self._last_log in self._plan.weighted_logs and self.denominators.own is not None:
            return self.denominators.own
        given = self.default_weight if given is None else given
        if not self.shares:
            return given
        if given is None:
            if not isinstance(values, tf.Tensor) or values.shape.rank is None:
                return None
            if not values.shape.rank:
                return self.share
            given = tf.ones(tf.shape(values)[:1])
        return times(tf.cast(given, tf.float32), self.share > 0)

    def correction(self, factor: ScaleFactor) -> Any:
        """Returns the multiplier that rescales a replica's value to single-process scale."""
        by_replicas = float(self.replicas) ** -factor.replicas
        return self._num_parts() ** factor.rows * by_replicas if factor.rows else by_replicas

    def _num_parts(self) -> Any:
        """Returns how many parts of this replica's size the global batch has."""
        if not self.shares:
            return float(self.replicas)
        return 1 / tf.where(self.share > 0, self.share, 1.0)

    # The events of the step; `StepProbe` has the same methods.

    def gradient(
        self,
        original: Callable,
        tape: tf.GradientTape,
        target: Any,
        sources: Any,
        output_gradients: Any = None,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        """Differentiates so that the weighted mean over the replicas is the global gradient."""
        if self.replicas < 2 or not derivatives.is_update(tape, sources):
            with self.suspended():
                return original(tape, target, sources, output_gradients, *args, **kwargs)
        self._check_reductions()
        found = [self._checked_position(positions.GRADIENT) for _ in tf.nest.flatten(target)]
        self.weights_loss = self.may_weight_loss and not self._has_all_reduced
        if self._parent is not None:
            # An XLA-compiled step calls its optimizer with the scale that this one is a copy of.
            self._parent.weights_loss = self.weights_loss
        with self.suspended():
            starts = self._output_gradients(target, output_gradients, found)
            gradients = original(tape, target, sources, starts, *args, **kwargs)
            if self.is_narrow:
                gradients = self._widened(gradients, sources)
            if found[0] in self._plan.reduced_gradients:
                gradients = self._reduced(gradients, sources)
        return gradients

    def logged(self, value: Any) -> Any:
        """Rescales a value that the step logs, so that it matches single-process training."""
        self._last_log = position = self._position(positions.LOG)
        factor = self._plan.factors.get(position, UNSCALED)
        if factor == UNSCALED or not is_float_scalar(value):
            return value
        with self.suspended():
            return times(value, self.correction(factor))

    def returned(self, value: Any) -> Any:
        """Rescales a step's output, which Keras then averages over devices without weights."""
        value = self.logged(value)
        if len(self.shares) < 2 or not is_float_scalar(value):
            return value
        with self.suspended():
            weight = tf.math.divide_no_nan(self.share, tf.reduce_mean(self.shares))
            return tf.math.multiply_no_nan(value, tf.cast(weight, value.dtype))

    def all_reduced(self, reduce_op: Any, values: Any, reduce: Callable[[Any], Any]) -> Any:
        """Performs an all-reduce that the user's step calls explicitly."""
        if self.copies > 1:
            return values
        self.uses += 1
        self._has_all_reduced = True
        has_gradients = self._position(positions.ALL_REDUCE) in self._plan.gradient_all_reduces
        with self.suspended():
            if not has_gradients:
                return (self.summed if is_sum(reduce_op) else self._averaged)(values, reduce)
            weight = self.share if is_sum(reduce_op) else self.share * int(self.replicas)
            return reduce(self.parts(values, weight))

    def gathered(self, values: Sequence[Any], is_explicit: bool = False) -> list[tf.Tensor]:
        """All-gathers values from all replicas along the batch axis."""
        with self.suspended():
            tensors = [tf.convert_to_tensor(value) for value in values]
            if current_tracer().context.is_undivided:
                return tensors
            return gather_rows(tensors, self.summed, self.share > 0 if self.shares else None)

    # Communication.

    def summed(self, values: Any, reduce: Callable[[Any], Any]) -> Any:
        """Sums values over the replicas with a differentiable all-reduce.

        The objective is the mean of the replicas' losses, weighted by their shares. So each
        replica's gradient enters the backward all-reduce with that weight. The result is divided
        by the share, since the replica will multiply its gradients by it.
        """
        if not self.shares:
            return reduce(values)
        self._has_all_reduced = True

        def if_counted(value: Any) -> Any:
            if isinstance(value, tf.IndexedSlices):
                return times(value, self.share > 0)
            return tf.where(self.share > 0, value, tf.zeros_like(value))

        own = tf.nest.map_structure(if_counted, with_gradient_times(values, self._num_parts()))
        return with_gradient_times(reduce(own), self.share)

    def _averaged(self, values: Any, reduce: Callable[[Any], Any]) -> Any:
        """Averages values over the replicas, weighted by `worker_shares` if the job has them."""
        if current_tracer().capabilities.has_equal_parts:
            return reduce(values)
        weight = self.share * int(self.replicas)

        def weighted(value: Any) -> Any:
            value = tf.convert_to_tensor(value)
            return times(value, weight) if value.dtype.is_floating else value

        return self.summed(tf.nest.map_structure(weighted, values), reduce)

    def all_sum(self, values: list[tf.Tensor]) -> list[tf.Tensor]:
        """Returns the sums of float64 tensors over the replicas."""
        if self.counts is not None:
            totals = [self.counts.total_of(value) for value in values]
            if all(total is not None for total in totals):
                return totals
        if self.counts is not None or graph_adapter.is_compiled():
            current_tracer().report_doubt(doubts.COMPILED_ALL_REDUCE)
            return times(values, self._num_parts())
        with current_tracer().scaling(None):
            return self.summed(values, _all_reduce)

    def all_rows(self, rows: tf.Tensor) -> tf.Tensor:
        return self.gathered([rows])[0]

    def common_seed(self) -> tf.Tensor:
        """Returns a new seed that is the same on all replicas."""
        if self._seed is None:
            with current_tracer().scaling(None):
                self._seed = tf.bitcast(_all_reduce(_random_number()), tf.int32)[0]
        self._seed += tf.constant([0, 1])
        return self._seed

    # Gradients.

    def _output_gradients(self, target: Any, given: Any, found: list[StepPosition]) -> Any:
        factors = [self._plan.factors.get(position, UNSCALED) for position in found]
        if self.is_narrow:
            factors = [factor.times(self._narrowing) for factor in factors]
        if all(factor == UNSCALED for factor in factors) and not self.weights_loss:
            return given
        targets = tf.nest.flatten(target)
        starts = [None] * len(targets) if given is None else tf.nest.flatten(given)
        corrected = [
            times(tf.ones_like(tensor) if start is None else start, self.correction(factor))
            for tensor, start, factor in zip(targets, starts, factors, strict=True)
        ]
        return self.gradient_parts(corrected) if self.weights_loss else corrected

    @property
    def _narrowing(self) -> ScaleFactor:
        """The factor whose correction makes each example's gradient as small as in one process.

        Otherwise a float16 gradient would overflow where that of one process does not. The
        correction is the replica's share, or 1/N after an all-reduce, whose gradient needs the
        same correction on all replicas.
        """
        return ScaleFactor(replicas=1) if self._has_all_reduced else ScaleFactor(rows=-1)

    def _widened(self, gradients: Any, sources: Any) -> Any:
        """Undoes the scaling that keeps float16 and float8 gradients from overflowing."""
        pairs = zip(tf.nest.flatten(gradients), tf.nest.flatten(sources), strict=True)
        factor = self.correction(self._narrowing.power(-1))
        widened = [g if _is_no_gradient(g, v) else times(g, factor) for g, v in pairs]
        return tf.nest.pack_sequence_as(gradients, widened)

    def _reduced(self, gradients: Any, sources: Any) -> Any:
        """All-reduces this replica's gradients; returns the gradients of the global batch."""
        tracer, flat = current_tracer(), tf.nest.flatten(gradients)
        pairs = enumerate(zip(flat, tf.nest.flatten(sources), strict=True))
        indices = [index for index, pair in pairs if not _is_no_gradient(*pair)]
        with tracer.scaling(None):
            # One process has a row for each lookup, and a norm of these is not that of their sum.
            for index in list(indices):
                is_sparse = isinstance(flat[index], tf.IndexedSlices)
                if is_sparse and tracer.capabilities.all_reduces_in_loss:
                    flat[index] = self._all_slices(flat[index])
                    indices.remove(index)
            sent = [self.gradient_parts(flat[index]) for index in indices]
            needs_seed = self._plan.redraws and self._seed is None
            with self.summing_gradients():
                totals = _all_reduce([*sent, _random_number()] if needs_seed else sent)
        if needs_seed:
            self._seed = tf.bitcast(totals.pop(), tf.int32)[0]
        for index, total in zip(indices, totals, strict=True):
            flat[index] = total
        return tf.nest.pack_sequence_as(gradients, flat)

    def _all_slices(self, gradient: tf.IndexedSlices) -> tf.IndexedSlices:
        own = [self.parts(gradient.values), gradient.indices]
        rows = gather_rows(own, lambda padded, reduce: reduce(padded), self.share > 0)
        return tf.IndexedSlices(*rows, gradient.dense_shape)

    def _jacobian(self, differentiate: Callable[[], Any], *_: Any) -> Any:
        """Computes a Jacobian, whose own calls of `tape.gradient` are not for an update."""
        with current_tracer().scaling(None):
            return differentiate()

    def _apply(
        self, original: Callable, optimizer: Any, /, grads: Any, *args: Any, **kwargs: Any
    ) -> Any:
        """Replaces `Optimizer.apply`, and skips its all-reduce if the gradients have had one."""
        tracer, position = current_tracer(), self._checked_position(positions.UPDATE)
        is_reduced = position in self._plan.reduced_updates
        with contextlib.ExitStack() as stack:
            stack.enter_context(self.suspended())
            if position in self._plan.update_factors:
                grads = self._without_factors(grads, self._plan.update_factors[position])
            if is_reduced and self._follows_plan and tracer.can_skip_all_reduce(optimizer):
                stack.enter_context(tracer.applying_reduced_gradients())
            return original(optimizer, grads, *args, **kwargs)

    def _without_factors(self, gradients: Sequence[Any], factors: Sequence[ScaleFactor]) -> Any:
        if len(gradients) != len(factors):
            self._report_change()
            return gradients
        return [
            g if g is None or factor == UNSCALED else times(g, self.correction(factor))
            for g, factor in zip(gradients, factors, strict=True)
        ]

    # Positions.

    def _before_operation(self, op_type: str, inputs: list[tf.Tensor]) -> list[tf.Tensor]:
        position = self._counter.of_operation(op_type, inputs)
        if position is None or position not in self._plan.edits:
            return inputs
        self._reached.add(position)
        with self.suspended():
            return self._editor.apply(op_type, inputs, self._plan.edits[position])

    def _create_operation(self, op_type: str, inputs: list[tf.Tensor], create: Callable) -> Any:
        return create(self._before_operation(op_type, inputs))

    def _position(self, event: tuple) -> Any:
        position = self._counter.of_event(event)
        if position is not None:
            self._reached.add(position)
        return position

    def _checked_position(self, event: tuple) -> Any:
        """Returns an event's position in the step, checking it against the analyzed trace."""
        position = self._position(event)
        expected = self._plan.counts.get(position, {})
        if any(self._counter.counts[signature] != count for signature, count in expected.items()):
            self._report_change()
        return position

    def _check_reductions(self) -> None:
        """Reports a changed loss if the number of reduce ops varies between eager steps."""
        if not tf.executing_eagerly() or self._counter.counts[positions.GRADIENT]:
            return
        counts = self._counter.counts.items()
        reductions = sum(count for signature, count in counts if signature[0] in _REDUCTIONS)
        if self.planned.reductions is None:
            self.planned.reductions = reductions
        elif reductions != self.planned.reductions:
            self._report_change()

    def _report_change(self) -> None:
        self._follows_plan = False
        self.planned.has_changed = self.planned.is_stale = True

    def sum_of_counts(self, counts: tf.Tensor) -> tf.Tensor:
        """All-reduces counts, such as of unmasked tokens, before an XLA-compiled step runs."""
        with current_tracer().scaling(None):
            return self.summed(counts, _all_reduce)


def _all_reduce(values: Any) -> Any:
    return tf.distribute.get_replica_context().all_reduce("SUM", values)


def _random_number() -> tf.Tensor:
    return tf.random.uniform([1], dtype=tf.float64)


def _is_no_gradient(gradient: Any, variable: Any) -> bool:
    """Returns whether a gradient is `None`, or is really a new value, as for float8 scales."""
    return gradient is None or getattr(variable, "overwrite_with_gradient", False)


def current_scale() -> Any:
    """Returns the `ReplicaWeighting` or `StepProbe` of the step on this thread, or `None`."""
    tracer = current_tracer()
    return None if tracer is None else tracer.replica_weighting
