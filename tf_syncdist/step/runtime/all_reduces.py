"""The calls through which a step's graph sends its values, and receives their sums."""

from collections.abc import Mapping, Sequence

import numpy as np

from tf_syncdist.propagation.slices import ExchangePlan, TensorSpec
from tf_syncdist.step.runtime.bucket_plans import BucketPlans
from tf_syncdist.step.runtime.increments import Increments
from tf_syncdist.step.runtime.step_driver import StepDriver, remember_first_error
from tf_syncdist.step.runtime.step_exchanges import StepExchanges, zeros
from tf_syncdist.step.runtime.step_machine import Signal, Step
from tf_syncdist.step.runtime.step_measurements import StepMeasurements

_PLACEHOLDER = np.zeros(1, np.float32)


class AllReduces:
    """The all-reduces of the step in progress. A graph calls the methods in their order."""

    def __init__(
        self,
        driver: StepDriver,
        plans: BucketPlans,
        exchanges: StepExchanges,
        measurements: StepMeasurements,
        increments: Increments,
    ) -> None:
        self.plans, self.increments = plans, increments
        self._driver, self._exchanges, self._measurements = driver, exchanges, measurements

    @property
    def last_plans(self) -> list[ExchangePlan]:
        """The all-reduces of the last step that had any."""
        return self._exchanges.last_plans

    def set_weight(self, weight: float) -> None:
        """Declares the factor of this worker's values in the next all-reduce, before it offers any.

        Each slice of the result is then a mean by the weights of its contributors, times N.
        """
        self._exchanges.set_weight(weight)

    def exchange(
        self, arrays: Sequence[np.ndarray], tables: Mapping[int, TensorSpec] | None = None
    ) -> list[np.ndarray]:
        """All-reduces values whose shapes are known only now, and returns the results.

        Args:
            arrays: One array for a dense value; the indices and the rows for a sparse one.
            tables: The specs of the sparse values, by their positions among all values.
        """
        remaining, specs = iter(arrays), []
        values: list[list[np.ndarray]] = []
        for array in remaining:
            table = (tables or {}).get(len(values))
            specs.append(table or TensorSpec(array.dtype.name, array.shape))
            values.append([array, next(remaining)] if table else [array])
        plan = self.plans.of(specs)
        ordered = [array for bucket in plan.buckets for t in bucket.tensors for array in values[t]]
        return self.exchange_last(plan, 0, ordered)

    def exchange_increments(self) -> None:
        """Ends a step with an all-reduce of its increments, if none of its own can carry them."""
        step = self._driver.step
        carried, attempt = step.site and step.site.carried, step.attempt
        if not carried or carried.all_reduce is not None or attempt.is_earlier:
            return
        if step.sums.all_reduces > attempt.first_all_reduce and not step.only_collects:
            self._driver.handle(attempt._replace(has_ended=True))
            self.exchange([_PLACEHOLDER])

    def offer(self, plan: ExchangePlan, number: int, arrays: Sequence[np.ndarray]) -> None:
        """Sends one bucket of the next all-reduce, as soon as it has been computed."""
        with remember_first_error(self._driver):
            step, buckets = self._driver.step, plan.buckets[number : number + 1]
            self._exchanges.send(step, self.plans.in_step(step, plan), plan, buckets, arrays)

    def exchange_last(
        self, plan: ExchangePlan, number: int, arrays: Sequence[np.ndarray], in_place: bool = True
    ) -> list[np.ndarray]:
        """Sends the buckets from `number` on, and returns all sums; see `StepExchanges.receive`."""
        driver = self._driver
        with remember_first_error(driver):
            step = driver.step
            used = self._send_rest(plan, number, arrays)
            if step.only_collects:
                return self._exchanges.end_pass(plan)
            sums = self._exchanges.receive(step, used, in_place)
            self._measurements.timeline.applies(step.number)
            return sums

    def offer_last(self, plan: ExchangePlan, number: int, arrays: Sequence[np.ndarray]) -> None:
        """Like `exchange_last`, but defers the update. `arrays` starts with its two settings."""
        with remember_first_error(self._driver):
            used = self._send_rest(plan, number, arrays[2:])
            if self._driver.step.only_collects:
                self._exchanges.end_pass(plan)
                return
            self._exchanges.defer(self._driver.step, used, arrays[:2])
            self._measurements.record_deferral()

    def keep_unless_known(self, flags: Sequence[np.ndarray]) -> list[np.ndarray]:
        """Withholds overflowed values if the sum of the workers' overflow flags omits this one."""
        own, total = flags
        with remember_first_error(self._driver):
            if np.any(own) and not (np.any(total) or self._driver.step.only_collects):
                self._driver.handle(Signal.WITHHOLD)
            return [total]

    def stored(self, plan: ExchangePlan, is_deferrable: bool = False) -> list[np.ndarray]:
        """Returns the sums of the next all-reduce in a replay; see `StepExchanges.receive`."""
        with remember_first_error(self._driver):
            used = self._send_zeros(plan)
            return self._exchanges.receive(self._driver.step, used, is_deferrable=is_deferrable)

    def defer_stored(self, plan: ExchangePlan, settings: Sequence[np.ndarray]) -> None:
        """Like `stored`, in a replay that completes a deferred update."""
        with remember_first_error(self._driver):
            self._exchanges.defer(self._driver.step, self._send_zeros(plan), settings)

    def _send_zeros(self, plan: ExchangePlan) -> ExchangePlan:
        step = self._driver.step
        used = self.plans.in_step(step, plan)
        increments = self._increments_of(step)
        if step.contributes:
            self._exchanges.send(step, used, plan, plan.buckets, zeros(plan), increments)
        return used

    def _send_rest(
        self, plan: ExchangePlan, number: int, arrays: Sequence[np.ndarray]
    ) -> ExchangePlan:
        step = self._driver.step
        used = self.plans.in_step(step, plan)
        increments = self._increments_of(step)
        self._exchanges.send(step, used, plan, plan.buckets[number:], arrays, increments)
        self._measurements.record_computed(step.number)
        return used

    def _increments_of(self, step: Step) -> np.ndarray | None:
        if (carried := step.carried_now) is None or step.only_collects:
            return None
        return self.increments.send(step.number, carried)
