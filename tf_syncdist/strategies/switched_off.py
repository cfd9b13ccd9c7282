"""Logs in one line which optimizations a job's options and model have switched off, and why.

Each reason comes from the code that takes the decision. The last of these decisions is taken in
the first step, so the line follows that step. A later model or input may lead to another line.
"""

import enum
from collections.abc import Mapping

from tf_syncdist.data.training_input import ReplicaInput, find_repeated_work
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.observability.option_advice import Problem, advise
from tf_syncdist.option_table import TABLE, Trait, Traits, limit
from tf_syncdist.propagation.policies import is_divided
from tf_syncdist.step.deferred_update_graph import SMALL_GRADIENTS
from tf_syncdist.step.traced_step import TracedStep
from tf_syncdist.strategies.replica_input.input_advice import describe_repeated
from tf_syncdist.strategies.replica_options import ReplicaOptions
from tf_syncdist.transport.wire import openssl
from tf_syncdist.worker.worker import Worker

_EAGER = "the step runs eagerly"


class Optimization(enum.Enum):
    """What a job does by default to save time. The value is its name in the line."""

    OVERLAP = "overlap with the backward pass"
    DEFERRAL = "deferred updates"
    DIVIDED_INPUT = "divided input"
    PREFETCHING = "prefetching to the GPU"
    FAST_TLS = "the fast path for TLS"


def line(reasons: Mapping[Optimization, str]) -> str:
    """Returns the line for the optimizations that have a reason; "" if none has."""
    names: dict[str, list[str]] = {}
    for optimization in Optimization:
        if why := reasons.get(optimization):
            names.setdefault(why, []).append(optimization.value)
    parts = [f"{' and '.join(off)}, because {why}" for why, off in names.items()]
    return f"switched off: {'; '.join(parts)}. That affects only the speed" if parts else ""


def about_ignored_whole_batches(job: Traits) -> str:
    change = advise(Problem.HEAVY_INPUT, job)
    remedy = f" (use {change})" if change else ""
    return TABLE[Trait.WHOLE_BATCHES][Trait.ELASTIC].why + remedy


class SwitchedOff:
    """Collects the reasons. A job on one host logs only those against what it has requested.

    Args:
        worker: This worker.
        options: The effective options.
    """

    def __init__(self, worker: Worker, options: ReplicaOptions) -> None:
        self._worker, self._options = worker, options
        self._of_step: dict[Optimization, str] = {}
        self._of_input: dict[Optimization, str] = {}
        # The controller's reason for which the line was composed; `None` if the line is outdated.
        self._composed_for: str | None = None

    def record_step(self, step: TracedStep) -> None:
        """Records what a newly traced step has switched off."""
        self._composed_for = None
        if step.written is None:
            self._of_step = {Optimization.OVERLAP: _EAGER, Optimization.DEFERRAL: _EAGER}
        else:
            self._of_step = {Optimization.OVERLAP: self._why_no_overlap(step)}

    def record_input(self, call: KerasCall | None, divided: ReplicaInput) -> None:
        """Records what a new input has switched off; `call` is `None` in a custom loop."""
        self._composed_for, self._of_input = None, {}
        worker = self._worker
        if call is None or not self._options.uses_network:
            return
        repeated, _ = find_repeated_work(call, divided, worker.role.num_workers, tries_source=False)
        if repeated:
            self._of_input[Optimization.DIVIDED_INPUT] = self._why_undivided(repeated)
        self._of_input[Optimization.PREFETCHING] = divided.plan.reading.why_not_prefetched

    def after_round(self) -> None:
        why_not_deferred = self._worker.controller.deferred.why_not
        if why_not_deferred != self._composed_for:
            self._composed_for = why_not_deferred
            if text := line(self._reasons(why_not_deferred)):
                self._worker.say_once(text)

    def _reasons(self, why_not_deferred: str) -> dict[Optimization, str]:
        options, of_step = self._options, self._of_step
        reasons = dict(self._of_input)
        if options.uses_network:
            why = of_step.get(Optimization.OVERLAP, "")
            reasons[Optimization.OVERLAP] = options.why_no_overlap or why
            if self._worker.session.config.credentials.uses_tls:
                reasons[Optimization.FAST_TLS] = openssl.why_unavailable()
        if options.uses_network or options.is_prioritized:
            why = options.why_not_deferred or of_step.get(Optimization.DEFERRAL, why_not_deferred)
            reasons[Optimization.DEFERRAL] = "" if why == SMALL_GRADIENTS else why
        if options.whole_batches and not options.divides_source:
            reasons[Optimization.DIVIDED_INPUT] = about_ignored_whole_batches(self._worker.traits)
        return reasons

    def _why_undivided(self, repeated: list[str]) -> str:
        why, options = describe_repeated(repeated), self._options
        rule = limit(Trait.WHOLE_BATCHES, options.traits())
        if rule and options.divides_source and "record files" in why:
            return f"{why} ({rule.why})"
        return why

    def _why_no_overlap(self, step: TracedStep) -> str:
        """Returns why a step's gradients all become available at once, if they are large."""
        large = [n for n, plan in step.plans.items() if is_divided(plan.specs, plan.link)]
        if not large:
            return ""
        if any("Cond" in graph for number in large for graph in step.exchanges[number]):
            if step.scalers:
                return "loss scaling checks all gradients before it sends any"
            return "the gradients are sent in a condition, as with gradient accumulation"
        return ""
