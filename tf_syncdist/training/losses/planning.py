"""Chooses the plan for a model's step, and warns if no plan is exact."""

import contextlib
import dataclasses
import weakref
from collections.abc import Callable, Iterator
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.training.loss_analysis.plan import LossPlan
from tf_syncdist.training.loss_analysis.planner import PlannedStep, StepConditions, plan_step
from tf_syncdist.training.loss_analysis.step_trace import StepTrace
from tf_syncdist.training.loss_analysis.values import Doubt, Obstacle
from tf_syncdist.training.loss_analysis.varying_constants import VaryingConstants
from tf_syncdist.training.losses import loss_warnings
from tf_syncdist.training.losses.probe import StepProbe, TooLargeToGather
from tf_syncdist.training.tf_internals import adapter
from tf_syncdist.training.tf_internals.variables import optimizers_of

# The batch sizes for a step that needs a static one.
_STATIC_SIZES = (5, 7)

# For each train or test function of Keras, the plans by the signature of the batch.
_plans: weakref.WeakKeyDictionary[Any, dict[str, "StepPlan"]] = weakref.WeakKeyDictionary()


@dataclasses.dataclass
class StepPlan:
    """The plan of a step, and how to apply it.

    Attributes:
        plan: The plan.
        hides_batch_size: Whether the real step has to be traced with an unknown batch size.
        needs_static_size: Whether the plan was made from a trace with a static batch size.
        is_analyzed: Whether the step could be traced for the analysis.
        reductions: In eager execution, how many reductions the first step has executed.
        is_stale: Whether the step has changed since it was analyzed.
    """

    plan: LossPlan = dataclasses.field(default_factory=LossPlan)
    hides_batch_size: bool = False
    needs_static_size: bool = False
    is_analyzed: bool = True
    reductions: int | None = None
    is_stale: bool = False


def plan_of(
    tracer: Any, model: keras.Model, kind: str, step: Callable, batch: Any, replicas: int
) -> StepPlan:
    """Returns the loss corrections that make a step match one process; cached by batch spec.

    Args:
        tracer: The strategy's `StepTracer`.
        model: The model.
        kind: "train" or "test".
        step: The model's step of that kind.
        batch: Tensors or specs like one replica's batch.
        replicas: The number of replicas that share a batch.
    """
    is_eager = tf.executing_eagerly() and not tracer.always_traces
    arrays = [value for value in tf.nest.flatten(batch) if hasattr(value, "shape")]
    shapes = [(tf.TensorShape(value.shape), value.dtype) for value in arrays]
    is_static = is_eager or all(shape[:1].is_fully_defined() for shape, _ in shapes)
    key = str([is_eager, *((shape[1:], dtype) for shape, dtype in shapes if shape)])
    known = _plans.setdefault(getattr(model, f"{kind}_function"), {})
    plan = known.get(key)
    if plan is None or plan.is_stale or (plan.needs_static_size and not is_static):
        planner = _Planner(tracer, model, kind, step, batch, replicas, is_eager, is_static)
        with tf.init_scope(), tracer.strategy.scope():
            known[key] = planner.choose()
    return known[key]


@dataclasses.dataclass
class _Planner:
    """Tries the ways to analyze one step. The attributes are described at `plan_of`."""

    tracer: Any
    model: keras.Model
    kind: str
    step: Callable
    batch: Any
    replicas: int
    is_eager: bool
    is_static: bool
    _skips_models: bool = True
    _has_skipped_models: bool = False

    def choose(self) -> StepPlan:
        try:
            planned, is_dynamic = self._best(gathers=False)
        except Exception as error:  # noqa: BLE001 - the program's code can raise anything
            gathers = self._may_exchange and self.model.loss is not None
            self.tracer.say(loss_warnings.untraceable(error, gathers))
            plan = LossPlan(gathers=gathers, exchanges_in_step=gathers)
            return StepPlan(plan, is_analyzed=False)
        why_not_gathered = loss_warnings.NO_EXCHANGE
        if self._loss_doubt(planned) is not None and self._may_exchange:
            why_not_gathered = loss_warnings.NOT_COMPILED
            try:
                gathered, is_gathered_dynamic = self._best(gathers=True)
                if self._loss_doubt(gathered) is None:
                    planned, is_dynamic = gathered, is_gathered_dynamic
            except Exception as error:  # noqa: BLE001 - as above
                if isinstance(error, TooLargeToGather):
                    why_not_gathered = loss_warnings.TOO_LARGE
        for text in self._warnings(planned, why_not_gathered):
            self.tracer.say(text)
        return StepPlan(planned.plan, is_dynamic and bool(planned.plan.edits), not is_dynamic)

    @property
    def _may_exchange(self) -> bool:
        # The devices of one worker can always wait for each other.
        return self.tracer.may_exchange or self.kind == "test" or self.tracer.controller is None

    def _loss_doubt(self, planned: PlannedStep) -> Doubt | None:
        return planned.loss_doubt if self.kind == "train" else planned.log_doubt

    def _best(self, gathers: bool) -> tuple[PlannedStep, bool]:
        """Returns the best loss correction plan, and whether it assumes a dynamic batch size."""
        try:
            dynamic = self._analyze(None, gathers)
        except TooLargeToGather:
            raise
        except Exception:
            if not self.is_static:
                raise
            return self._analyze(_STATIC_SIZES, gathers), False
        # Eager execution has static shapes, and so executes the operations of a static trace.
        needs_static = self.is_eager and bool(dynamic.plan.edits)
        doubt = self._loss_doubt(dynamic) or dynamic.own_gradient_doubt
        # Only a static trace knows the rank after a `tf.squeeze`, for example.
        if needs_static or (doubt is not None and doubt.obstacle is Obstacle.UNKNOWN_OPERATION):
            with contextlib.suppress(Exception):
                static = self._analyze(_STATIC_SIZES, gathers)
                is_usable = self.is_static or not static.plan.edits
                is_proven = not (self._loss_doubt(static) or static.own_gradient_doubt)
                if needs_static or (is_usable and is_proven):
                    return static, False
        return dynamic, True

    def _analyze(self, sizes: tuple[int, int] | None, gathers: bool) -> PlannedStep:
        rows = sizes and sizes[0]
        trace, constants = self._trace(rows, self.replicas, gathers), VaryingConstants()
        if sizes is not None:
            twin = self._trace(sizes[1], self.replicas, gathers)
            constants.compare_batch_sizes(trace.graph, twin.graph, sizes[1] / sizes[0])
        if trace.counts_replicas:
            twin = self._trace(rows, 2 * self.replicas, gathers)
            constants.compare_replica_counts(trace.graph, twin.graph, 2)
        optimizers = optimizers_of(self.model).values()
        copies = (adapter.components(v.value) for o in optimizers for v in o.variables)
        conditions = StepConditions(
            self._may_exchange,
            self.tracer.may_reduce_gradients,
            self.is_eager,
            {id(copy) for group in copies for copy in group},
        )
        planned = plan_step(trace, constants, conditions)
        if planned.plan.edits and self._skips_models and self._has_skipped_models:
            # Edits need the very operations of the real step.
            self._skips_models = False
            return self._analyze(sizes, gathers)
        if gathers or trace.knows_positions:
            plan = dataclasses.replace(planned.plan, gathers=gathers, exchanges_in_step=True)
            planned = planned._replace(plan=plan)
        return planned

    def _trace(self, rows: int | None, replicas: int, gathers: bool) -> StepTrace:
        probe = StepProbe(
            rows, int(replicas), self.tracer.replicas_in_update, gathers, self._skips_models
        )
        with probe.trace.graph.as_default(), self.tracer.probing(probe):
            with _restoring_numbers(self.model) if self.is_eager else contextlib.nullcontext():
                probe.record(self.step, self.batch)
        self._has_skipped_models |= probe.has_skipped_models
        return probe.trace

    def _warnings(self, planned: PlannedStep, why_not_gathered: str) -> Iterator[str]:
        if (doubt := self._loss_doubt(planned)) is not None:
            yield loss_warnings.inexact_loss(doubt, why_not_gathered)
        elif planned.log_doubt is not None:
            yield loss_warnings.inexact_log(planned.log_doubt)
        if planned.gradient_doubt is not None:
            yield loss_warnings.inexact_gradients(planned.gradient_doubt)
        if planned.own_gradient_doubt is not None:
            yield loss_warnings.inexact_own_gradients(planned.own_gradient_doubt)
        if planned.padding is not None:
            yield loss_warnings.local_padding(planned.padding)
        if planned.assumes_batch_size:
            yield loss_warnings.ASSUMED_BATCH_SIZE
        name = f"{self.kind}_step"
        is_custom = getattr(type(self.model), name) is not getattr(keras.Model, name)
        if self.tracer.program_counts_replicas and is_custom and not planned.plan.rescales:
            yield loss_warnings.HIDDEN_REPLICA_COUNT


@contextlib.contextmanager
def _restoring_numbers(model: keras.Model) -> Iterator[None]:
    """Undoes what tracing does to counters that an eager model keeps in Python."""
    before = [
        (layer, name, value)
        for layer in adapter.all_layers(model)
        if layer.built
        for name, value in (vars(type(layer)) | vars(layer)).items()
        if type(value) in (int, float) and not name.startswith("__")
    ]
    try:
        yield
    finally:
        for layer, name, value in before:
            if name in vars(layer):
                vars(layer)[name] = value
