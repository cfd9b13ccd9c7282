"""Defers an optimizer's update to the start of the next step, layer by layer (P3).

    apply round r-1, bucket by bucket, in forward order  ->  forward and backward pass of round r
    ->  send the gradients, and return without waiting

The trace of the step contains no update, so the optimizer's slots do not pass through it. Each
bucket's update is one function for all devices, which is never inlined. The other devices copy its
sums from the first one, without a collective. The graph around the step calls it:

* before the step, if the previous one has deferred its update. The step gets variable handles that
  become available only after their bucket, so each layer starts as soon as it is up to date.
* after the step, if that was replayed or has sent large buckets.

Only a stock optimizer with constant settings defers. Its update gets the learning rate and the
iteration number of its own step as arguments. It reads no other variable than the weights and the
optimizer's own, and any use of those applies it first.
"""

import functools
import itertools
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Protocol

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.propagation import policies
from tf_syncdist.propagation.slices import ExchangePlan, TensorSpec
from tf_syncdist.step import table_rows
from tf_syncdist.step.earlier_weights import EarlierWeights
from tf_syncdist.step.host_transfers import HostTransfers
from tf_syncdist.step.packs import Packs
from tf_syncdist.step.runtime.controller import RunController
from tf_syncdist.step.runtime.step_machine import Mode
from tf_syncdist.step.traced_updates import TracedUpdate
from tf_syncdist.tf_internals import graph_adapter, guarded_calls
from tf_syncdist.tf_internals.devices import operation_threads
from tf_syncdist.tf_internals.graph_analysis import graph_effects
from tf_syncdist.tf_internals.guarded_calls import GuardedCalls
from tf_syncdist.tf_internals.known_code import stock_optimizers

_NEVER_USED = 2**31

SMALL_GRADIENTS = "the gradients are small"
"""The reason against a deferred update that would save no time."""


class AllReduceEmitter(Protocol):
    """The part of `AllReduceOps` that adds an all-reduce to the graph of a step."""

    def emit_buckets(self, *args: Any, **kwargs: Any) -> list[tf.Tensor]: ...

    def by_schedule(self, *args: Any, **kwargs: Any) -> list[tf.Tensor]: ...


class DeferredUpdate:
    """The all-reduce of a step's gradients, and the optimizer's update that follows it.

    Args:
        strategy: The strategy.
        controller: Executes the all-reduce.
        transfers: Places the copies between host and GPU.
        is_requested: Whether to defer even an all-reduce that is too small to gain from it.

    Attributes:
        why_not: Why the update cannot be deferred; empty as long as it can.
        plan: The buckets and slices of the all-reduce; `None` until it has been traced.
        variables: The variables that the update writes, by `id`.
        whole_update: The concrete function that updates all variables at once.
    """

    def __init__(
        self,
        strategy: tf.distribute.Strategy,
        controller: RunController,
        transfers: HostTransfers,
        is_requested: bool,
    ) -> None:
        self.why_not = ""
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
        self._device, self._transfers = strategy.extended.worker_devices[0], transfers
        # The learning rate, the step number and the sums for the next call of `whole_update`.
        self._results: list[np.ndarray] = []
        earlier = EarlierWeights()
        self.release_weights, self.before_update = earlier.release, earlier.restored
        self._save_weights = earlier.save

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
        self.refuse(stock_optimizers.why_not_constant(optimizer))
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
        elif not (self._is_requested or self._is_divided(wire)):
            self.refuse(SMALL_GRADIENTS)
        if self.why_not:
            return None
        self._wire = list(wire)
        self._dtypes = [v.dtype for v in values]
        self._stay_sparse = stay_sparse
        stand_ins = [
            table_rows.placeholder(value.shape, value.dtype, is_sparse)
            for value, is_sparse in zip(values, stay_sparse, strict=True)
        ]
        self._held = [table_rows.values_of(stand_in) for stand_in in stand_ins]
        return stand_ins

    def _is_divided(self, wire: Sequence) -> bool:
        link = self._controller.all_reduces.plans.link()
        return policies.is_divided(table_rows.specs_of(wire), link)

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
        update: TracedUpdate,
    ) -> None:
        """Sends the gradients, now that their variables are known."""
        graph = tf.compat.v1.get_default_graph()
        if self.plan is None:
            specs = table_rows.specs_of(self._wire)
            self.plan = self._controller.all_reduces.plans.of(specs, _first_uses(graph, variables))
            self._optimizer, self._update, self._weights = optimizer, update, variables
            # The update is passed the values that these have in this step.
            given = ("iteration", "learning_rate")
            slots = [v for v in optimizer.variables if v.path.rsplit("/")[-1] not in given]
            self.variables = {id(v): v for v in (*variables, *(v.value for v in slots))}
            dtypes = (learning_rate.dtype, optimizer.iterations.value.dtype)
            self._settings = [tf.TensorSpec((), dtype) for dtype in dtypes]
            buckets = [bucket.tensors for bucket in self.plan.buckets]
            self._packs = list(map(self._packs_of, buckets))
            self._updates = list(map(self._trace_update, buckets, self._packs))
            self.whole_update = self._trace_whole_update()
        settings = self._transfers.to_host(self._settings_of_step(learning_rate))
        wire, in_place = self._transfers.to_host(self._wire), self._transfers.uses_sums_in_place

        def send(send_rest: Callable, plan: ExchangePlan) -> list[tf.Tensor]:
            return emitter.emit_buckets(site, plan, wire, send_rest, settings)

        def exchange(plan: ExchangePlan, number: int, arrays: Sequence[np.ndarray]) -> None:
            given, gradients = arrays[: len(settings)], arrays[len(settings) :]
            sums = self._controller.all_reduces.exchange_last(plan, number, gradients, in_place)
            self._keep(given, sums)

        layered = functools.partial(send, self._controller.all_reduces.offer_last)
        emitter.by_schedule(site, self.plan, layered, functools.partial(send, exchange))
        site.all_reduce_ends.append(site.last_exchange)
        self._pushed = len(graph.get_operations())

    def emit_replay(self, learning_rate: tf.Tensor) -> None:
        """Emits an operation that fetches the stored sums, for the update after the step."""

        def fetch(*settings: np.ndarray) -> list[np.ndarray]:
            all_reduces = self._controller.all_reduces
            if self._controller.step.attempt.interrupted is None:
                self._keep(settings, all_reduces.stored(self.plan, is_deferrable=True))
            else:
                all_reduces.defer_stored(self.plan, settings)
            return []

        graph_adapter.call_python(fetch, self._settings_of_step(learning_rate), [])

    def _settings_of_step(self, learning_rate: tf.Tensor) -> list[tf.Tensor]:
        return [learning_rate, tf.convert_to_tensor(self._optimizer.iterations.value)]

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

    # In the graph around the step.

    def emit_before_step(
        self, is_pending: tf.Tensor, captured: Sequence[tf.Tensor]
    ) -> tuple[list[tf.Tensor], tf.Tensor]:
        """Emits the previous step's update.

        Args:
            is_pending: Whether the previous step has deferred its update.
            captured: The tensors that the step captures.

        Returns:
            Replacements for `captured`, and a tensor that is available after the whole update.
        """
        controller, calls = self._controller, GuardedCalls(is_pending, self._device)
        settings = calls.call(_as_function(controller.deferred.settings, self._settings))
        # For each handle, the token of the last bucket whose update uses it.
        updated_at: dict[int, tf.Tensor] = {}
        for number, update in reversed(list(enumerate(self._updates))):
            receive = functools.partial(self._pending_sums, number)
            sums = calls.call(_as_function(receive, self._packs[number].specs))
            calls.call(update, [*sums, *settings])
            updated_at |= dict.fromkeys(map(id, update.captured_inputs), calls.done())
        calls.call(_as_function(controller.deferred.finish, []))
        done = calls.done()
        replacements = [
            guarded_calls.after(updated_at[id(tensor)], tensor)
            if id(tensor) in updated_at
            else tensor
            for tensor in captured
        ]
        return replacements, done

    def follows_step(self, mode: Mode) -> bool:
        """Returns whether the step that has just begun is followed by its own update."""
        if mode in (Mode.SKIP, Mode.REPLAY):
            return mode is Mode.REPLAY and self._controller.step.attempt.interrupted is None
        is_layered, plans = self._controller.step.is_layered, self._controller.all_reduces.plans
        return not is_layered and plans.large_buckets(self.plan.specs) is not None

    def emit_after_step(self, follows_step: tf.Tensor) -> tf.Tensor:
        """Emits the step's own update, and returns a tensor that is available after it."""
        with tf.control_dependencies(guarded_calls.barrier(self.whole_update.captured_inputs)):
            calls = GuardedCalls(follows_step, self._device)
        calls.call(self.whole_update)
        return calls.done()

    # The update itself.

    def save_weights(self, step: int, bucket: int, sums: Sequence[np.ndarray]) -> None:
        """Keeps the weights of a bucket for `before_update`, until `release_weights`."""
        tensors = self.plan.buckets[bucket].tensors
        rows = sums[0] if self.plan.specs[tensors[0]].by_rows else None
        self._save_weights(step, [self._weights[tensor] for tensor in tensors], rows)

    def apply_pending(self, arrays: Sequence[np.ndarray], settings: Sequence[np.ndarray]) -> None:
        self._keep(settings, arrays)
        self.whole_update()

    def apply_buckets(
        self, parts: Mapping[int, list[np.ndarray]], settings: Sequence[np.ndarray]
    ) -> None:
        """Applies the buckets that an incomplete round has left over, given by their numbers."""
        for number, sums in parts.items():
            arrays = [*self._packs[number].join_arrays(sums), *settings]
            update, arguments = self._updates[number], list(map(tf.constant, arrays))
            graph_adapter.call_with(update, arguments, update.captured_inputs)

    def _pending_sums(self, bucket: int) -> list[np.ndarray]:
        return self._packs[bucket].join_arrays(self._controller.deferred.part(bucket))

    def _keep(self, settings: Sequence[np.ndarray], sums: Sequence[np.ndarray]) -> None:
        # TensorFlow may reuse the memory of the settings.
        self._results = [*map(np.array, settings), *sums]

    def _trace_whole_update(self) -> Any:
        of_tensor = table_rows.part_numbers(self.plan.specs)
        # In the order of the updates: the numbers of each bucket's parts, its packs and its update.
        numbers = (
            [n for t in bucket.tensors for n in of_tensor[t]] for bucket in self.plan.buckets
        )
        buckets = list(zip(numbers, self._packs, self._updates, strict=True))[::-1]

        def take_results() -> list[np.ndarray]:
            (rate, step, *parts), self._results = self._results, []
            results = [rate, step]
            for own, packs, _ in buckets:
                results += packs.join_arrays([parts[number] for number in own])
            return results

        def update_all() -> None:
            # As arguments, the sums would be copied, or cause empty transfers to a GPU.
            likes = [*self._settings, *(spec for _, packs, _ in buckets for spec in packs.specs)]
            rate, step, *sums = graph_adapter.call_python(take_results, [], likes)
            remaining = iter(sums)
            for _, packs, update in buckets:
                arguments = [*itertools.islice(remaining, len(packs.specs)), rate, step]
                graph_adapter.call_with(update, arguments, update.captured_inputs)

        return graph_adapter.never_inlined(update_all).get_concrete_function()

    def _specs(self, tensors: Sequence[int]) -> list[TensorSpec]:
        return [self.plan.specs[t] for t in tensors]

    def _packs_of(self, tensors: Sequence[int]) -> Packs:
        """Returns the packs of a bucket. A sparse gradient is alone in its bucket."""
        # The sums arrive in memory that is ordered by their numbers.
        order = sorted(range(len(tensors)), key=tensors.__getitem__)
        return self._transfers.packs_of_sums(table_rows.part_specs(self._specs(tensors)), [order])

    def _gradients(self, tensors: Sequence[int], parts: Sequence[tf.Tensor]) -> list:
        """Returns the sums for some tensors in the form that the optimizer was given."""
        specs = self._specs(tensors)
        results = table_rows.from_parts(specs, parts)
        gradients = []
        for tensor, spec, result in zip(tensors, specs, results, strict=True):
            dtype = self._dtypes[tensor]
            # Narrow values are widened before anything is computed with them.
            result = tf.cast(result, graph_effects.SUM_DTYPES[dtype])
            if not self._stay_sparse[tensor]:
                result = table_rows.to_dense(result, spec.shape)
            gradients.append(tf.cast(result, dtype))
        return gradients

    def _trace_update(self, tensors: Sequence[int], packs: Packs) -> Any:
        """Returns the concrete function that updates some variables, given their packed sums."""

        def update(sums: list[tf.Tensor], learning_rate: tf.Tensor, step: tf.Tensor) -> None:
            on_each_gpu = self._transfers.on_each_gpu
            gradients = on_each_gpu(lambda: self._gradients(tensors, packs.split(sums)))
            # The optimizer counts its iterations when the run is done, not when it is updated.
            with self._strategy.scope(), keras.StatelessScope([(self._optimizer.iterations, step)]):
                self._update.apply(gradients, learning_rate, tensors)

        key = tuple((t, self.plan.specs[t], self._dtypes[t], self._stay_sparse[t]) for t in tensors)
        function = self._update.functions.setdefault(key, graph_adapter.never_inlined(update))
        return function.get_concrete_function(packs.specs, *self._settings)


def _as_function(function: Callable[[], Any], likes: Sequence[tf.TensorSpec]) -> Any:
    """Returns a concrete function that calls Python, and returns tensors on its caller's device."""

    def call() -> list[tf.Tensor]:
        results = graph_adapter.call_python(lambda: function() or [], [], likes)
        return results if likes else []

    return graph_adapter.never_inlined(call).get_concrete_function()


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
