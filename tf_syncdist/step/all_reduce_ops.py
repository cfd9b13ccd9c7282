"""Emits the graph operations through which a step's all-reduces call the controller."""

import functools
from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.propagation.slices import ExchangePlan
from tf_syncdist.step import table_rows
from tf_syncdist.step.host_transfers import HostTransfers
from tf_syncdist.step.runtime.controller import RunController
from tf_syncdist.step.traced_step import TracedStep
from tf_syncdist.tf_internals import graph_adapter, op_types, subgraphs
from tf_syncdist.tf_internals.graph_analysis import graph_effects


class AllReduceOps:
    """Emits into the current graph, or executes eagerly. `transfers` describes that graph.

    Attributes:
        was_outside: Whether an all-reduce was executed outside of any step.
    """

    def __init__(self, controller: RunController, transfers: Callable[[], HostTransfers]) -> None:
        self.was_outside = False
        self._controller, self._transfers = controller, transfers
        self._calls, self._plans = controller.all_reduces, controller.all_reduces.plans

    def replay(self, site: TracedStep, number: int, wire: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Emits the operation that fetches the stored sums of a step's all-reduce `number`."""
        plan, specs = site.plans.get(number), table_rows.specs_of(wire)
        # The numbers differ if the computed step has further all-reduces, which rules out a replay.
        if plan is None or [s.shape for s in plan.specs] != [s.shape for s in specs]:
            plan = self._plans.of(specs)
        packs = self._transfers().packs_of_sums(table_rows.part_specs(plan.specs))
        sums = self.emit(
            site, lambda _: packs.join_arrays(self._calls.stored(plan)), [], packs.specs
        )
        return table_rows.from_parts(plan.specs, self._transfers().unpack(packs, sums))

    def exchange(self, site: TracedStep, wire: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Emits one all-reduce of values that have the dtypes in which they are sent."""
        if tf.executing_eagerly():
            return self.emit(site, self._calls.exchange, wire, wire)
        if not all(value.shape.is_fully_defined() for value in wire):
            return self._exchange_of_unknown_shapes(site, wire)
        plan, transfers = self._plans.of(table_rows.specs_of(wire)), self._transfers()
        on_host = transfers.to_host(wire)
        packs = transfers.packs_of_sums(table_rows.part_specs(plan.specs))

        def send_rest(chosen: ExchangePlan, number: int, arrays: Sequence) -> list[np.ndarray]:
            sums = self._calls.exchange_last(chosen, number, arrays, transfers.uses_sums_in_place)
            return packs.join_arrays(sums)

        def emit(chosen: ExchangePlan) -> list[tf.Tensor]:
            return self.emit_buckets(site, chosen, on_host, send_rest, likes=packs.specs)

        sums = self.by_schedule(site, plan, emit, emit)
        return table_rows.from_parts(plan.specs, transfers.unpack(packs, sums))

    def by_schedule(
        self,
        site: TracedStep,
        plan: ExchangePlan,
        layered: Callable[[ExchangePlan], list[tf.Tensor]],
        in_buckets: Callable[[ExchangePlan], list[tf.Tensor]],
    ) -> list[tf.Tensor]:
        """Emits an all-reduce for each schedule, so that large buckets need fewer Python calls.

        `layered` emits the all-reduce of `plan`, and `in_buckets` that of the plan with large
        buckets. Returns the results of the one that is executed.
        """
        large = self._plans.large_buckets(plan.specs)
        if large is None:
            return layered(plan)
        if site.schedule is None or graph_effects.nesting(site.root):
            # The controller regroups the values if the step turns out to be layered.
            return in_buckets(large)
        previous = site.last_exchange

        def branch(emit: Callable, chosen: ExchangePlan) -> list[tf.Tensor]:
            site.last_exchange = None
            return emit(chosen)

        awaited = [] if previous is None else previous.awaited()
        with tf.control_dependencies(awaited), self._transfers().on_host():
            parts = tf.cond(
                site.schedule > 0,
                lambda: branch(layered, plan),
                lambda: branch(in_buckets, large),
            )
        site.last_exchange = graph_effects.Emitted(subgraphs.latest(op_types.CONDITIONS), site.root)
        return parts

    def _exchange_of_unknown_shapes(self, site: TracedStep, wire: Sequence[Any]) -> list[Any]:
        """Emits an all-reduce that is planned at run time.

        It must send the same as a worker whose trace knows all shapes, so rows stay sparse.
        """
        tables = {
            number: table_rows.specs_of([value])[0]
            for number, value in enumerate(wire)
            if isinstance(value, tf.IndexedSlices)
        }
        likes: list[Any] = []
        for number, value in enumerate(wire):
            likes += table_rows.part_specs([tables[number]]) if number in tables else [value]
        send = functools.partial(self._calls.exchange, tables=tables)
        parts = iter(self.emit(site, send, table_rows.to_parts(wire), likes))
        return [
            table_rows.from_parts([tables[number]], parts)[0] if number in tables else next(parts)
            for number in range(len(wire))
        ]

    def emit_buckets(
        self,
        site: TracedStep,
        plan: ExchangePlan,
        wire: Sequence[tf.Tensor],
        send_rest: Callable[[ExchangePlan, int, Sequence[np.ndarray]], Any],
        settings: Sequence[tf.Tensor] = (),
        likes: Sequence[tf.TensorSpec] = (),
    ) -> list[tf.Tensor]:
        """Emits an all-reduce that sends each bucket as soon as backpropagation has computed it.

        Args:
            site: The step.
            plan: How the values are grouped into buckets.
            wire: The values, in the dtypes in which they are sent.
            send_rest: Called with the index of a bucket and all values from that bucket on.
            settings: Passed to `send_rest` ahead of the values.
            likes: The shapes and dtypes of the results.
        """
        site.plans[len(site.exchanges) - 1] = plan
        last = max(len(plan.buckets) - 1, 0) if self._plans.offers_early else 0
        for number, bucket in enumerate(plan.buckets[:last]):
            offer = functools.partial(self._calls.offer, plan, number)
            self.emit(site, offer, table_rows.to_parts(wire[t] for t in bucket.tensors), ())
        rest = table_rows.to_parts(wire[t] for b in plan.buckets[last:] for t in b.tensors)
        send = functools.partial(send_rest, plan, last)
        return self.emit(site, send, [*settings, *rest], likes)

    def emit(
        self,
        site: TracedStep,
        send: Callable[[Sequence[np.ndarray]], Any],
        inputs: Sequence[tf.Tensor],
        likes: Sequence[tf.Tensor],
    ) -> list[tf.Tensor]:
        """Emits a call of `send` after the step's earlier ones. `likes` describes its results."""
        count = len(inputs)
        function = self.only_in_step(lambda arrays: send(arrays[:count]))
        if tf.executing_eagerly():
            return graph_adapter.call_python(function, inputs, likes)
        # All-reduces are numbered as they are executed, so all workers need the same order.
        previous = site.last_exchange
        is_first = previous is None and tf.compat.v1.get_default_graph() is site.root
        # A replay starts only after the previous update.
        if is_first and site.deferral is not None and not site.replaying:
            # The aggregator must learn that the previous step is complete before this one sends.
            inputs = [*inputs, site.schedule]

        def call() -> list[tf.Tensor]:
            return graph_adapter.call_python(function, inputs, likes, graph_effects.EXCHANGE_NAME)

        with tf.control_dependencies([] if previous is None else previous.awaited()):
            results = self._transfers().from_host(call) if site.replaying and likes else call()
        site.last_exchange = graph_effects.Emitted(results[0].op if likes else results, site.root)
        return results if likes else []

    def only_in_step(self, send: Callable[[Sequence[np.ndarray]], Any]) -> Callable:
        def exchange(*arrays: Any) -> Any:
            if not self._controller.step.is_running:
                self.was_outside = True
                raise RuntimeError(
                    "A tf.function that contains an all-reduce was traced inside `strategy.run` "
                    "and then called outside of it. Call it only from the function passed to "
                    "`strategy.run`."
                )
            return send([np.asarray(array) for array in arrays]) or []

        return exchange
