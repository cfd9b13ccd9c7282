"""Chooses the plan for a model's step, and says why it is not exact, if it is not."""

import contextlib
import dataclasses
import functools
import weakref
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.loss_weighting import doubts, python_counters
from tf_syncdist.loss_weighting.analysis import size_branches
from tf_syncdist.loss_weighting.analysis.assumptions import LayerAssumptions
from tf_syncdist.loss_weighting.analysis.plan import LossPlan
from tf_syncdist.loss_weighting.analysis.planner import PlannedStep, StepConditions, plan_step
from tf_syncdist.loss_weighting.analysis.state_writes import VariableKinds
from tf_syncdist.loss_weighting.analysis.step_trace import StepTrace
from tf_syncdist.loss_weighting.analysis.values import Doubt, Obstacle
from tf_syncdist.loss_weighting.analysis.varying_constants import VaryingConstants
from tf_syncdist.loss_weighting.probe import NeedsRecording, StepProbe, TooLargeToGather
from tf_syncdist.tf_internals import layer_adapter, variable_adapter
from tf_syncdist.tf_internals.graph_analysis.log_formulas import LogSources, sources_of
from tf_syncdist.tf_internals.known_code import stock_steps
from tf_syncdist.tf_internals.variables import optimizers_of

# The batch sizes for a step that needs a static one.
_STATIC_SIZES = (5, 7)

_ASSUMED_BATCH_SIZE = (
    "a sum over examples is divided by a multiple of num_replicas_in_sync, which is assumed to be "
    "the global batch size. If it is not, remove the division"
)
_HIDDEN_REPLICA_COUNT = (
    "the loss of the custom step is treated as a mean over the examples. If it is multiplied by a "
    "number such as 1.0 / num_replicas_in_sync that was computed before the step, remove that "
    "factor, or write 1 instead of 1.0"
)

# For each train, test or predict function of Keras, the plans by the signature of the batch.
_plans: weakref.WeakKeyDictionary[Any, dict[tuple, StepPlan]] = weakref.WeakKeyDictionary()


@dataclasses.dataclass
class StepPlan:
    """The plan of a step, and how to apply it.

    Attributes:
        plan: The plan.
        hides_batch_size: Whether the real step has to be traced with an unknown batch size.
        needs_static_size: Whether all batches need a static size for the plan to be exact.
        depends_on_size: Whether one process traces the step with a static batch size, and the
            step may compute something else without one.
        is_analyzed: Whether the step could be traced for the analysis.
        reductions: In eager execution, how many reductions the first step has executed.
        has_own_shapes: Whether the workers' labels may differ in shape, and so cannot be gathered.
        has_changed: Whether a trace or an execution of the step has differed from the analyzed one.
        is_stale: Whether the step may have changed since, so that the next trace needs a new plan.
        log_sources: What the logs of a custom step are computed from.
        assumptions: What the plan assumes about layers, until they have been tested.
        doubt: Why the divided step may differ from that of one process; see `doubts.py`.
    """

    plan: LossPlan = dataclasses.field(default_factory=LossPlan)
    hides_batch_size: bool = False
    needs_static_size: bool = False
    depends_on_size: bool = False
    is_analyzed: bool = True
    reductions: int | None = None
    has_changed: bool = False
    is_stale: bool = False
    has_own_shapes: bool = False
    log_sources: LogSources = dataclasses.field(default_factory=LogSources)
    assumptions: LayerAssumptions | None = None
    doubt: str = ""

    @property
    def holds_for_all_sizes(self) -> bool:
        """Whether the step may be traced with an unknown batch size in place of a static one."""
        return self.is_analyzed and not (self.needs_static_size or self.depends_on_size)


def plan_of(
    tracer: Any,
    model: keras.Model,
    kind: str,
    step: Callable,
    batch: Any,
    replicas: int,
    global_size: int | None = None,
    has_own_shapes: bool = False,
) -> StepPlan:
    """Returns the loss corrections that make a step match one process; cached by batch spec.

    Args:
        tracer: The strategy's `StepTracer`.
        model: The model.
        kind: "train", "test" or "predict".
        step: The model's step of that kind.
        batch: Tensors or specs like one replica's batch.
        replicas: The number of replicas that share a batch.
        global_size: The size of the global batch, if one process would trace with it as a static
            size.
        has_own_shapes: Whether each worker may pad its labels to another length.
    """
    is_eager = runs_eagerly(model) and bool(tracer.capabilities.runs_eagerly)
    arrays = [value for value in tf.nest.flatten(batch) if hasattr(value, "shape")]
    shapes = [(tf.TensorShape(value.shape), value.dtype) for value in arrays]
    is_static = is_eager or all(shape[:1].is_fully_defined() for shape, _ in shapes)
    key = str([is_eager, has_own_shapes, *((shape[1:], dtype) for shape, dtype in shapes if shape)])
    # A script may assign a regularizer between two `fit` calls, which adds a term to the loss.
    key += str([(v.path, type(v.regularizer)) for v in model.trainable_weights if v.regularizer])
    known = _plans.setdefault(getattr(model, f"{kind}_function"), {})
    # A plan for a static size serves the other batches too, unless it depends on that size.
    for was_compared in (True,) if global_size else (False, True):
        plan = known.get((key, was_compared))
        if plan is None or plan.is_stale or (plan.needs_static_size and not is_static):
            continue
        if global_size or not plan.depends_on_size:
            return plan
    planner = _Planner(
        tracer, model, kind, step, batch, replicas, is_eager, is_static, has_own_shapes
    )
    with tf.init_scope(), tracer.strategy.scope():
        if global_size:
            planner.compare_sizes(global_size)
        known[key, bool(global_size)] = dataclasses.replace(
            planner.choose(), has_own_shapes=has_own_shapes
        )
    return known[key, bool(global_size)]


def runs_eagerly(model: keras.Model) -> bool:
    return bool(model.run_eagerly or tf.config.functions_run_eagerly())


def needs_static_size(model: keras.Model) -> bool:
    """Returns whether a plan of the model's train function holds only for a static batch size."""
    return any(plan.needs_static_size for plan in _plans.get(model.train_function, {}).values())


def log_sources(model: keras.Model, kind: str = "train") -> LogSources:
    """Returns what the logs of one of the model's steps are computed from, if it was analyzed."""
    function = getattr(model, f"{kind}_function")
    plans = _plans.get(function, {}) if function is not None else {}
    return next((plan.log_sources for plan in plans.values()), LogSources())


def trace_step(
    tracer: Any,
    model: keras.Model,
    kind: str,
    batch: Any,
    rows: int | None,
    only_builds: bool,
) -> StepProbe:
    """Traces the forward pass of a model's step for `rows` examples, without executing it.

    Args:
        tracer: The strategy's `StepTracer`.
        model: The model.
        kind: "train" or "test".
        batch: Tensors or specs like one replica's batch.
        rows: The batch size; `None` for an unknown one.
        only_builds: Whether to skip the calls of functional models that are already built.
    """
    replicas = tracer.replicas_in_update
    new_probe = functools.partial(
        StepProbe, model, rows, int(replicas), replicas, False, only_builds, only_builds
    )
    step = getattr(model, f"{kind}_step")
    return _probe(new_probe, tracer, model, step, batch, runs_eagerly(model))


def _probe(
    new_probe: Callable[..., StepProbe],
    tracer: Any,
    model: keras.Model,
    step: Callable,
    batch: Any,
    is_eager: bool,
) -> StepProbe:
    """Returns a probe that has traced the step, with recording tapes if the step needs them."""
    try:
        return _record(new_probe(), tracer, model, step, batch, is_eager)
    except NeedsRecording:
        return _record(new_probe(records=True), tracer, model, step, batch, is_eager)


def _record(
    probe: StepProbe, tracer: Any, model: keras.Model, step: Callable, batch: Any, is_eager: bool
) -> StepProbe:
    probe.is_for_eager_step = is_eager
    with probe.trace.graph.as_default(), tracer.probing(probe):
        with python_counters.undoing_changes(model, is_eager) as effects:
            probe.record(step, batch)
    for name, value in effects.counters.items():
        # A step may also store its batch size, which differs from probe to probe.
        if value != probe.rows:
            tracer.say(python_counters.about_counter(name, is_eager))
    if is_eager and effects.flags:
        tracer.say(python_counters.about_flag(effects.flags[0]))
    return probe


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
    has_own_shapes: bool
    _skips_models: bool = True
    _has_skipped_models: bool = False
    _has_skipped_layers: bool = False
    _last_probe: StepProbe | None = None
    _depends_on_size: bool = False
    _size_branch: str = ""
    _probes: dict[tuple, StepProbe] = dataclasses.field(default_factory=dict)

    def choose(self) -> StepPlan:
        try:
            planned, is_dynamic = self._best(gathers=False)
        except Exception as error:  # noqa: BLE001 - the program's code can raise anything
            gathers = self._may_all_reduce and self.model.loss is not None
            gathers &= not self.has_own_shapes
            plan = LossPlan(gathers=gathers, all_reduces_in_step=gathers)
            return StepPlan(plan, is_analyzed=False, doubt=doubts.untraceable(error))
        remedy = doubts.GATHER
        if not self._may_all_reduce:
            why_not = str(self.tracer.capabilities.all_reduces_in_loss)
            remedy = why_not[0].upper() + why_not[1:]
        elif self.has_own_shapes:
            remedy = doubts.OWN_SHAPES
        elif self._loss_doubt(planned) is not None:
            try:
                gathered, is_gathered_dynamic = self._best(gathers=True)
                if self._loss_doubt(gathered) is None:
                    planned, is_dynamic = gathered, is_gathered_dynamic
            except Exception as error:  # noqa: BLE001 - as above
                if isinstance(error, TooLargeToGather):
                    remedy = doubts.TOO_LARGE
        hides_size = is_dynamic and bool(planned.plan.edits)
        log_sources = self._log_sources()
        doubt = next(self._doubts(planned, remedy, hides_size, log_sources), "")
        if not (doubt and self.tracer.capabilities.is_exact):
            self._warn_of_replica_counts(planned)
        return StepPlan(
            planned.plan,
            hides_size,
            needs_static_size=not (is_dynamic or self._can_plan_unknown_size()),
            depends_on_size=self._depends_on_size,
            log_sources=log_sources,
            assumptions=planned.assumptions,
            doubt=doubt,
        )

    def compare_sizes(self, global_size: int) -> None:
        """Finds out whether other batch sizes, or an unknown one, change what the step computes."""

        def computation(rows: int | None) -> size_branches.Computation:
            return size_branches.computation_of(self._trace(rows, self.replicas, gathers=False))

        own_size = -(-global_size // int(self.replicas))
        # A step may reject some sizes. The analysis or the real step reports that.
        with contextlib.suppress(Exception):
            if self._is_known_for_all_sizes():
                return
            # Keras and TensorFlow treat an axis of size 1 differently.
            own, whole = computation(max(own_size, 2)), computation(max(global_size, 2))
            if size_branches.takes_other_branch(own, whole, lambda: computation(2 * global_size)):
                self._size_branch = doubts.size_branch(own_size, global_size)
            elif not size_branches.holds_for_unknown_size(own, whole, computation(None)):
                self._depends_on_size = True

    def _can_plan_unknown_size(self) -> bool:
        """Returns whether a short batch can get its own plan, for the trace that Keras gives it."""
        if not self._depends_on_size:
            return False
        # The analysis has no rules for unknown ranks, as after a `squeeze` without an axis.
        graph = self._trace(None, self.replicas, gathers=False).graph
        squeezed = (op.outputs[0] for op in graph.get_operations() if op.type == "Squeeze")
        return all(tensor.shape.rank is not None for tensor in squeezed)

    def _is_known_for_all_sizes(self) -> bool:
        if not stock_steps.is_stock_step(self.model):
            return False
        outputs = self._trace(None, self.replicas, gathers=False).outputs
        return all(output.shape[1:].is_fully_defined() for output in outputs)

    @property
    def _is_custom(self) -> bool:
        name = f"{self.kind}_step"
        return getattr(type(self.model), name) is not getattr(keras.Model, name)

    def _log_sources(self) -> LogSources:
        probe, model = self._last_probe, self.model
        has_own_logs = self._is_custom or f"{self.kind}_step" in vars(model)
        has_own_logs |= type(model).compute_metrics is not keras.Model.compute_metrics
        if probe is None or self.kind == "predict" or not has_own_logs:
            return LogSources()
        metrics = list(filter(variable_adapter.is_sync_on_read, self.tracer.registry.alive()))
        return sources_of(probe.logs, probe.trace.graph, metrics)

    @property
    def _may_all_reduce(self) -> bool:
        # The devices of one worker can always wait for each other.
        is_local = self.kind != "train" or self.tracer.controller is None
        return is_local or bool(self.tracer.capabilities.all_reduces_in_loss)

    @property
    def _needs_occurrences(self) -> bool:
        """Whether Ftrl trains a table.

        It squares the gradient of each lookup, as other optimizers do. But it updates the whole
        table anyway, so gathering the lookups costs little in comparison.
        """
        optimizers, layers = (
            optimizers_of(self.model).values(),
            layer_adapter.all_layers(self.model),
        )
        return (
            self.kind == "train"
            and self._may_all_reduce
            and any(isinstance(optimizer, keras.optimizers.Ftrl) for optimizer in optimizers)
            and any(isinstance(each, keras.layers.Embedding) and each.trainable for each in layers)
        )

    def _loss_doubt(self, planned: PlannedStep) -> Doubt | None:
        return planned.loss_doubt if self.kind == "train" else planned.log_doubt

    def _variable_kinds(self) -> VariableKinds:
        def copies(variables: Iterable[tf.Variable]) -> set[int]:
            return {
                id(copy) for variable in variables for copy in variable_adapter.components(variable)
            }

        known, optimizers = self.tracer.registry.alive(), optimizers_of(self.model).values()
        has_devices = len(self.tracer.strategy.extended.worker_devices) > 1
        return VariableKinds(
            common=copies(v.value for optimizer in optimizers for v in optimizer.variables),
            metrics=copies(filter(variable_adapter.is_sync_on_read, known)),
            mirrored=copies(known) if has_devices else None,
        )

    def _best(self, gathers: bool) -> tuple[PlannedStep, bool]:
        """Returns the best loss correction plan, and whether it assumes a dynamic batch size."""
        if self._depends_on_size:
            with contextlib.suppress(Exception):
                static = self._analyze(_STATIC_SIZES, gathers)
                if self.is_static or not static.plan.edits:
                    return static, False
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
        doubt = self._loss_doubt(dynamic) or dynamic.own_gradient_doubt or dynamic.other_doubt
        # Only a static trace knows the rank after a `tf.squeeze`, for example.
        guesses = [Obstacle.UNKNOWN_OPERATION, *[Obstacle.NEEDS_ALL_REDUCE] * self._may_all_reduce]
        if needs_static or (doubt is not None and doubt.obstacle in guesses):
            with contextlib.suppress(Exception):
                static = self._analyze(_STATIC_SIZES, gathers)
                is_usable = self.is_static or not static.plan.edits
                of_others = static.own_gradient_doubt or static.other_doubt
                is_proven = not (self._loss_doubt(static) or of_others)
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
        conditions = StepConditions(
            self._may_all_reduce,
            bool(self.tracer.capabilities.reduces_gradients_early),
            self.is_eager,
            self._variable_kinds(),
            self._needs_occurrences,
            may_weight=not self._may_all_reduce and self.tracer.can_weight_gradients,
        )
        planned = plan_step(trace, constants, conditions)
        # Edits need the very operations of the real step. A doubt names one, and may be resolved
        # by following a mask through a layer.
        needs_models = bool(planned.plan.edits) and self._has_skipped_models
        needs_layers = bool(planned.plan.edits or planned.has_doubts) and self._has_skipped_layers
        if self._skips_models and (needs_models or needs_layers):
            self._skips_models = False
            return self._analyze(sizes, gathers)
        if gathers or trace.knows_positions:
            plan = dataclasses.replace(planned.plan, gathers=gathers, all_reduces_in_step=True)
            planned = planned._replace(plan=plan)
        return planned

    def _trace(self, rows: int | None, replicas: int, gathers: bool) -> StepTrace:
        key = (rows, int(replicas), gathers, self._skips_models)
        if key not in self._probes:
            in_update = self.tracer.replicas_in_update
            new_probe = functools.partial(
                StepProbe, self.model, rows, int(replicas), in_update, gathers, self._skips_models
            )
            self._probes[key] = _probe(
                new_probe, self.tracer, self.model, self.step, self.batch, self.is_eager
            )
        probe = self._last_probe = self._probes[key]
        if self.kind == "predict":
            probe.trace.predictions = list(
                filter(tf.is_symbolic_tensor, tf.nest.flatten(probe.logs))
            )
        self._has_skipped_models |= probe.has_skipped_models
        self._has_skipped_layers |= probe.has_skipped_layers
        return probe.trace

    def _doubts(
        self, planned: PlannedStep, remedy: str, hides_size: bool, log_sources: LogSources
    ) -> Iterator[str]:
        """Yields the reasons why the divided step is not proven exact, the most helpful first."""
        if self._size_branch:
            yield self._size_branch
        if (doubt := self._loss_doubt(planned)) is not None:
            yield doubts.of_loss(doubt, remedy, self._may_all_reduce)
        if planned.gradient_doubt is not None:
            yield doubts.of_gradients(planned.gradient_doubt)
        for doubt in (planned.own_gradient_doubt, planned.other_doubt):
            if doubt is not None:
                yield doubts.of_loss(doubt, remedy, self._may_all_reduce)
        if planned.log_doubt is not None:
            yield f"in a log, {doubts.of_loss(planned.log_doubt, remedy, self._may_all_reduce)}"
        if self._depends_on_size and (hides_size or planned.plan.gathers):
            yield doubts.UNKNOWN_SIZE
        if planned.local_logs and self.kind != "predict":
            yield doubts.local_logs(planned.local_logs)
        if self.kind == "train":
            yield from map(doubts.mixed_log, sorted(log_sources.mixed))
        yield from () if self._last_probe is None else self._last_probe.trace.doubts

    def _warn_of_replica_counts(self, planned: PlannedStep) -> None:
        """Says what the plan assumes about a script that scales its loss for replicas itself."""
        if planned.assumes_batch_size:
            self.tracer.say(_ASSUMED_BATCH_SIZE)
        has_loss = self._is_custom and self.kind != "predict"
        if self.tracer.program_counts_replicas and has_loss and not planned.plan.rescales:
            self.tracer.say(_HIDDEN_REPLICA_COUNT)
