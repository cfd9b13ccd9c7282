"""The report that the chief of a `SyncReplicasStrategy` job prints when the script ends."""

from tf_syncdist.cluster.ports import machine_of
from tf_syncdist.observability import advice, examples
from tf_syncdist.observability.option_advice import Problem, advise
from tf_syncdist.option_table import Trait
from tf_syncdist.step.compression.low_rank_tracer import LowRankTracer
from tf_syncdist.step.compression.savings import dense_bytes
from tf_syncdist.step.step_tracing import StepTracer
from tf_syncdist.step.traced_step import TracedStep
from tf_syncdist.strategies.straggler_advice import StragglerAdvice
from tf_syncdist.tf_internals.devices import are_gpus
from tf_syncdist.worker.worker import Worker


class FinalReport:
    """Adds advice on stragglers, communication and a non-finite loss to the job's report."""

    def __init__(self, worker: Worker, tracer: StepTracer, stragglers: StragglerAdvice) -> None:
        self._worker, self._tracer, self._stragglers = worker, tracer, stragglers
        self._optimizer_sums_gradients = False

    def record_step(self, step: TracedStep) -> None:
        """Records whether low-rank compression would apply to a newly traced step."""
        self._optimizer_sums_gradients = bool(step.updates) and not step.changes_gradients

    def text(self) -> str:
        report = self._tracer.strategy.report()
        setup, delays = self._job_setup(), self._stragglers.aggregator_delays.recurring()
        lines = [*self._stragglers.verdict().lines]
        lines += advice.about_communication(report, setup, delays)
        if self._worker.has_nonfinite_loss:
            remedy = examples.remedy(self._worker.traits, "nonfinite")
            lines.append(f"The loss of the last epoch is nan or inf. {remedy}.")
        return "\n".join([str(report), *lines])

    def _job_setup(self) -> advice.JobSetup:
        role, controller = self._worker.role, self._worker.controller
        strategy = self._tracer.strategy
        machines = [machine_of(address) for address in role.workers]
        hosts = {*machines, *map(machine_of, role.aggregators)}
        has_gpus = are_gpus(strategy.extended.worker_devices)
        # Workers that have several devices each can be merged further.
        job = self._worker.traits - {Trait.SEVERAL_DEVICES}
        can_merge = has_gpus and advise(Problem.COPIED_GRADIENTS, job)
        specs = [spec for plan in controller.all_reduces.last_plans for spec in plan.specs]
        return advice.JobSetup(
            uses_network=len(hosts) > 1 or bool(strategy.limit_gbps),
            sent_bytes=dense_bytes(specs),
            compressed_bytes={name: dense_bytes(specs, name) for name in self._compressions()},
            all_reduces=max(len(controller.all_reduces.last_plans), 1),
            gpu_workers_on_host=machines.count(machine_of(role.address)) if can_merge else 0,
        )

    def _compressions(self) -> list[str]:
        """Returns the values of `compression` that the report may recommend."""
        if isinstance(self._tracer, LowRankTracer):
            return []
        if advise(Problem.SLOW_NETWORK, self._worker.traits) and self._optimizer_sums_gradients:
            return ["low_rank", "bfloat16"]
        return ["bfloat16"]
