"""Defers an optimizer's update to the start of the next step, layer by layer (P3).

    apply round r-1, bucket by bucket, in forward order  ->  forward and backward pass of round r
    ->  send the gradients, and return without waiting

The step is traced once, without the previous update. The caller emits that update beside it, and
passes the step variable handles that become available only when their bucket has been applied.
TensorFlow inlines the step and follows the data, so each layer starts as soon as it is up to date.
"""

import functools
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.propagation import policies
from tf_syncdist.propagation.slices import ExchangePlan, TensorSpec
from tf_syncdist.training.graph_analysis import graph_effects
from tf_syncdist.training.runtime.controller import RunController
from tf_syncdist.training.step import table_rows
from tf_syncdist.training.tf_internals import adapter, subgraphs
from tf_syncdist.training.tf_internals.devices import operation_threads

_NEVER_USED = 2**31
# TensorFlow runs stateful operations without variables in the order of their creation, so the
# step's own would wait for these. Their inputs must differ between steps, because an operation
# that depends only on constants is computed once.
_call_python = functools.partial(adapter.call_python, stateful=False)


class AllReduceEmitter(Protocol):
    """The part of `StepTracer` that adds an all-reduce to the graph of a step."""

    def emit_buckets(self, *args: Any, **kwargs: Any) -> list[tf.Tensor]: ...

    def by_schedule(self, *args: Any, **kwargs: Any) -> list[tf.Tensor]: ...


class DeferredUpdate:
    """The all-reduce of a step's gradients, and the optimizer's update that follows it.

    Args:
        strategy: The strategy.
        controller: Executes the all-reduce.
        is_requested: Whether to defer even an all-reduce that is too small to gain from it.

    Attributes:
        why_not: Why the update cannot be deferred; empty as long as it can.
        plan: The buckets and slices of the all-reduce; `None` until it has been traced.
        variables: The variables that the update writes, by `id`.
    """

    def __init__(
        self, strategy: tf.distribute.Strategy, controller: RunController, is_requested: bool
    ) -> None:
        self.why_not = ""
        if len(strategy.extended.worker_devices) > 1:
            self.refuse("workers have several devices")
        if operation_threads() < 2:
            # An operation of the step may have to wait for the update, which needs another thread.
            self.refuse(
                "TensorFlow has a single thread for operations; see "
                "tf.config.threading.set_inter_op_parallelism_threads"
            )
        self.plan: ExchangePlan | None = None
        self.variables: dict[int, tf.Variable] = {}
        self._strategy, self._controller, self._is_requested = strategy, controller, is_requested
        self._dtypes: list[tf.DType] = []
        self._apply_all: Callable | None = None
        # For each bucket, the `id`s of the variable handles that its update uses.
        self._handles: dict[int, list[int]] = {}

    # While the step is traced.

    def begin_trace(self) -> None:
        self._held: list[tf.Tensor] = []
        self._wire: list[tf.Tensor | tf.IndexedSlices] = []
        # The number of operations in the graph when the gradients had been sent.
        self._pushed = 0

    def refuse(self, why: str) -> None:
        self.why_not = self.why_not or why

    def check_optimizer(self, optimizer: Any, variables: Sequence[Any], clips_sums: bool) -> None:
        """Refuses an update that needs its result at once, before that would cost a retrace."""
        if optimizer.global_clipnorm and clips_sums:
            self.refuse("`global_clipnorm` needs all gradients before the first update")
        if optimizer.use_ema:
            self.refuse("`use_ema` reads the variables after the update")
        if any(getattr(variable, "constraint", None) is not None for variable in variables):
            self.refuse("a constraint reads its variable after the update")

    def hold(
        self,
        values: Sequence,
        wire: Sequence,
        stay_sparse: Sequence[bool],
        are_gradients: bool,
        nested: bool,
    ) -> list[Any] | None:
        """Keeps the values of an all-reduce until the update that they are for is known.

        Returns placeholders for the results, which nothing may compute with; `None` if the
        all-reduce has to be emitted now.
        """
        if self._held:
            self.refuse("the step has another all-reduce after that of its gradients")
        if nested:
            self.refuse("an all-reduce is in a condition, a loop or a nested tf.function")
        if not are_gradients:
            return None
        if not all(v.shape.is_fully_defined() for v in wire):
            self.refuse("the shape of a gradient is not known")
        elif not (self._is_requested or policies.is_divided(table_rows.specs_of(wire))):
            self.refuse("the gradients are small")
        if self.why_not:
            return None
        self._wire = list(wire)
        self._dtypes = [v.dtype for v in values]
        self._stay_sparse = stay_sparse
        stand_ins = [
            table_rows.zeros(value.shape, value.dtype, is_sparse)
            for value, is_sparse in zip(values, stay_sparse, strict=True)
        ]
        self._held = [table_rows.values_of(stand_in) for stand_in in stand_ins]
        return stand_ins

    def takes(self, gradients: Sequence[tf.Tensor]) -> bool:
        """Returns whether these are all of the placeholders from `hold`, unchanged."""
        if not self._held or self._pushed or self.why_not:
            return False
        sources = [_source(table_rows.values_of(gradient)) for gradient in gradients]
        return [id(source) for source in sources] == [id(held) for held in self._held]

    def push(
        self,
        emitter: AllReduceEmitter,
        site: Any,
        optimizer: Any,
        variables: Sequence[tf.Variable],
        learning_rate: tf.Tensor,
        apply: Callable[[list, Any, Sequence[int]], Any],
    ) -> None:
        """Sends the gradients, now that their variables are known.

        `apply` updates some of the variables with their reduced gradients.
        """
        graph = tf.compat.v1.get_default_graph()
        if self.plan is None:
            specs = table_rows.specs_of(self._wire)
            self.plan = self._controller.plan(specs, _first_uses(graph, variables))
            self._optimizer, self._apply = optimizer, apply
            self._updates = [self._update_of(b.tensors) for b in self.plan.buckets]
            # The update is passed the values that these have in this step.
            given = ("iteration", "learning_rate")
            slots = [v for v in optimizer.variables if v.path.rsplit("/")[-1] not in given]
            self.variables = {id(v): v for v in (*variables, *(v.value for v in slots))}
            dtypes = (learning_rate.dtype, optimizer.iterations.value.dtype)
            self._settings = [tf.TensorSpec((), dtype) for dtype in dtypes]
        step = tf.convert_to_tensor(optimizer.iterations.value)
        settings, likes = [learning_rate, step], table_rows.part_specs(self.plan.specs)

        def send() -> list[tf.Tensor]:
            emitter.emit_buckets(site, self.plan, self._wire, self._controller.offer_last, settings)
            # In place of the results that the other schedule has.
            return [tf.zeros([0] * like.shape.rank, like.dtype) for like in likes]

        def update_now() -> None:
            shaped = [tf.ensure_shape(p, like.shape) for p, like in zip(parts, likes, strict=True)]
            self.update_all(self._gradients(range(len(self.plan.specs)), shaped), *settings)

        parts = emitter.by_schedule(site, self.plan, self._wire, send)
        if self.is_also_in_step:
            # A condition that writes the variables starts only after all of their reads. So the
            # all-reduce, which must start earlier, is in a separate one.
            tf.cond(site.schedule > 0, lambda: None, update_now)
        self._pushed = len(graph.get_operations())

    @property
    def is_also_in_step(self) -> bool:
        """Whether the step contains the update too, for when the job sends large buckets."""
        return self._controller.large_buckets(self.plan.specs) is not None

    def check(self, graph: tf.Graph) -> bool:
        """Searches the complete trace for operations that need the update in the same step.

        Returns whether the trace is usable. If not, the caller must trace the step again.
        """
        if not self._held:
            self.refuse("no Keras optimizer all-reduces the gradients and applies them unchanged")
        elif not self._pushed:
            self.refuse("the reduced gradients are not applied unchanged by a Keras optimizer")
        if self.why_not:
            return not self._held
        if any(map(_is_used, self._held)):
            self.refuse("the step computes with the reduced gradients")
        if graph_effects.has_nested_exchange(graph):
            self.refuse("an all-reduce is in a nested tf.function")
        used = graph_effects.first_used(graph, self._pushed, self.variables.values())
        if used:
            self.refuse(f"the step uses the variable {used!r} after the update")
        return not self.why_not

    # In the next step.

    def call_after_update(self, traced: Any, schedule: tf.Tensor, is_pending: tf.Tensor) -> Any:
        """Emits the previous step's update, if there is one, and a call of this step.

        Args:
            traced: The step. It sends nothing before its only argument has been computed.
            schedule: The value of that argument, from the operation that begins the step.
            is_pending: Whether the previous step has deferred its update.
        """
        controller = self._controller
        settings = tf.cond(
            is_pending,
            lambda: _call_python(controller.pending_settings, [schedule], self._settings),
            lambda: [tf.zeros((), spec.dtype) for spec in self._settings],
        )
        token = schedule
        # For each handle, the token of the last bucket whose update uses it.
        updated_at: dict[int, tf.Tensor] = {}
        for number in reversed(range(len(self.plan.buckets))):
            # The token lets one receive wait at a time, because each occupies a thread.
            update = functools.partial(self._receive_and_update, number, token, settings)
            token = tf.cond(is_pending, update, lambda token=token: token)
            updated_at |= dict.fromkeys(self._handles[number], token)
        captured = [
            _after(updated_at[id(tensor)], tensor) if id(tensor) in updated_at else tensor
            for tensor in traced.captured_inputs
        ]
        (done,) = tf.cond(
            is_pending,
            lambda: _call_python(controller.finish_pending, [token], [schedule]),
            lambda: [token],
        )
        result = adapter.call_with(traced, [done], captured)
        # Otherwise the whole step would wait for every update of its variables.
        subgraphs.run_independently(graph_effects.last_call())
        return result

    def _receive_and_update(self, number: int, token: tf.Tensor, settings: list) -> tf.Tensor:
        tensors = self.plan.buckets[number].tensors
        likes = table_rows.part_specs(self._specs(tensors))
        receive = functools.partial(self._controller.pending_part, number)
        token, *results = _call_python(receive, [token], [token, *likes])
        arguments = (self._gradients(tensors, results), *settings)
        update = self._updates[number].get_concrete_function(*arguments)
        self._handles[number] = [id(t) for t in update.captured_inputs if t.dtype == tf.resource]
        update(*arguments)
        with tf.control_dependencies([graph_effects.last_call()]):
            return tf.identity(token)

    # Outside of a computed step.

    def update_all(self, results: Sequence[tf.Tensor], learning_rate: Any, step: Any) -> None:
        """Emits the whole update with the buckets' own functions, so that the bits are the same."""
        for number in reversed(range(len(self.plan.buckets))):
            tensors = self.plan.buckets[number].tensors
            self._updates[number](tuple(results[t] for t in tensors), learning_rate, step)

    def prepare(self) -> Any:
        """Traces the update that is applied between steps, and returns that function."""

        def update(parts: list[tf.Tensor], learning_rate: tf.Tensor, step: tf.Tensor) -> None:
            gradients = self._gradients(range(len(self.plan.specs)), parts)
            self.update_all(gradients, learning_rate, step)

        function = tf.function(update, autograph=False)
        likes = table_rows.part_specs(self.plan.specs)
        self._apply_all = function.get_concrete_function(likes, *self._settings)
        return self._apply_all

    def apply_pending(self, arrays: Sequence[np.ndarray], settings: Sequence[np.ndarray]) -> None:
        self._apply_all(list(arrays), *settings)

    def _specs(self, tensors: Sequence[int]) -> list[TensorSpec]:
        return [self.plan.specs[t] for t in tensors]

    def _gradients(self, tensors: Sequence[int], parts: Sequence[tf.Tensor]) -> tuple:
        """Returns the results for some tensors, sparse exactly where those of a replay are."""
        specs = self._specs(tensors)
        results = table_rows.from_parts(specs, parts)
        return tuple(
            result if self._stay_sparse[tensor] else table_rows.to_dense(result, spec.shape)
            for tensor, spec, result in zip(tensors, specs, results, strict=True)
        )

    def _update_of(self, tensors: Sequence[int]) -> Callable:
        """Returns the function that updates some variables, the same wherever it is called from."""

        def update(results: tuple, learning_rate: tf.Tensor, step: tf.Tensor) -> None:
            dtypes = [self._dtypes[t] for t in tensors]
            # Narrow values are widened before anything is computed with them.
            gradients = [
                tf.cast(tf.cast(r, graph_effects.SUM_DTYPES[dtype]), dtype)
                for r, dtype in zip(results, dtypes, strict=True)
            ]
            # The optimizer counts its iterations when the run is done, not when it is updated.
            optimizer = self._optimizer
            with self._strategy.scope():
                with keras.StatelessScope([(optimizer.iterations, step)]) as given:
                    self._apply(gradients, learning_rate, tensors)
                # The scope keeps back what an optimizer of the user's assigns to Keras' variables.
                for variable in optimizer.variables:
                    value = given.get_current_value(variable)
                    if value is not None and variable is not optimizer.iterations:
                        variable.assign(value)

        return tf.function(update, autograph=False)


def _after(token: tf.Tensor, handle: tf.Tensor) -> tf.Tensor:
    """Returns a variable's handle as a tensor that is available only after `token`."""
    with tf.control_dependencies([token]):
        return tf.identity(handle)


def _source(tensor: tf.Tensor) -> tf.Tensor:
    while tensor.op.type in ("Identity", "IdentityN"):
        tensor = tensor.op.inputs[tensor.value_index]
    return tensor


def _is_used(tensor: tf.Tensor) -> bool:
    for op in tensor.consumers():
        if op.type not in ("Identity", "IdentityN"):
            return True
        same = (out for given, out in zip(op.inputs, op.outputs, strict=True) if given is tensor)
        if any(map(_is_used, same)):
            return True
    return False


def _first_uses(graph: tf.Graph, variables: Sequence[tf.Variable]) -> list[int]:
    """Returns when the forward pass uses each variable first: 0 for the first one.

    A function that is being traced has the operations of its forward pass first, in their order. If
    that is compiled, it is a single operation, whose inputs are in the order in which it uses them.
    """
    handles = graph_effects.handles_of(graph, variables)
    first: dict[int, tuple[int, int]] = {}
    for number, op in enumerate(graph.get_operations()):
        for place, tensor in enumerate(op.inputs):
            if id(tensor) in handles:
                first.setdefault(id(handles[id(tensor)]), (number, place))
    at = [first.get(id(v), (_NEVER_USED, 0)) for v in variables]
    rank = {number: r for r, number in enumerate(sorted(set(at)))}
    return [rank[number] for number in at]
