"""Decides how the values of each all-reduce are grouped into buckets, and where they are sent."""

from collections.abc import Callable, Sequence

from tf_syncdist.propagation.link_speed import UNMEASURED, LinkSpeed
from tf_syncdist.propagation.slices import ExchangePlan, TensorSpec, with_increments
from tf_syncdist.step.runtime.step_machine import Step
from tf_syncdist.step.runtime.step_reports import StepReports
from tf_syncdist.transport.session.session import Session


class BucketPlans:
    """Caches the plans, which other code compares by identity.

    Attributes:
        offers_early: Whether buckets may be offered before all gradients have been computed.
        has_schedules: Whether the job chooses between large buckets and the layered schedule.
    """

    def __init__(
        self,
        session: Session,
        cut: Callable[..., ExchangePlan],
        reports: StepReports,
        offers_early: bool,
        has_schedules: bool,
    ) -> None:
        self.offers_early, self.has_schedules = offers_early, has_schedules
        self._session, self._cut, self._reports = session, cut, reports
        self._plans: dict[tuple, ExchangePlan] = {}
        self._large_buckets: dict[tuple, ExchangePlan | None] = {}
        # By the `id` of a plan and the spec of the increments: that plan, and the one with both.
        self._with_increments: dict[tuple, tuple[ExchangePlan, ExchangePlan]] = {}

    def link(self) -> LinkSpeed:
        """Returns the speed that the plans assume. The first call may wait for all workers."""
        return self._session.link_speed()

    def link_for_compiling(self) -> LinkSpeed:
        """Like `link`, but a deterministic job ignores the speed: segments change rounding."""
        return UNMEASURED if self._session.config.deterministic else self.link()

    def of(
        self, specs: Sequence[TensorSpec], priorities: Sequence[int] | None = None
    ) -> ExchangePlan:
        """Returns an all-reduce's buckets; `priorities` is the forward pass's order of use."""
        key = (tuple(specs), None if priorities is None else tuple(priorities))
        if key not in self._plans:
            self._plans[key] = self._cut(*key)
        return self._plans[key]

    def large_buckets(self, specs: Sequence[TensorSpec]) -> ExchangePlan | None:
        """Returns the plan for steps that are not layered; `None` if it is the same as `of`'s."""
        if not self.has_schedules:
            return None
        key = tuple(specs)
        if key not in self._large_buckets:
            large = self._cut(key, None, layered=False)
            self._large_buckets[key] = None if large == self.of(key) else large
        return self._large_buckets[key]

    def is_layered(self, step: int) -> bool:
        return not self.has_schedules or self._session.job_state.is_layered(step)

    def in_step(self, step: Step, plan: ExchangePlan) -> ExchangePlan:
        """Adapts a traced plan to the step's schedule, its metrics, and the shards in use."""
        if self.has_schedules:
            # With `AutoPropagation`, only the plan of a deferred update differs from large buckets.
            large = self.large_buckets(plan.specs) or self.of(plan.specs)
            layered = self.of(plan.specs) if plan is large else plan
            if layered is not large:
                self._reports.record_schedules(sum(layered.num_slices) - sum(large.num_slices))
            plan = layered if step.is_layered else large
        shares = self._session.shares
        plan = plan if shares is None else shares.shared_out(step.number, plan)
        if (carried := step.carried_now) is None:
            return plan
        key = id(plan), carried.layout.spec
        if key not in self._with_increments:
            self._with_increments[key] = plan, with_increments(plan, carried.layout.spec)
        return self._with_increments[key][1]
