"""Per-worker state of a job: its connection, step controller and coordination helpers."""

import functools
from collections.abc import Callable
from typing import Any

import tensorflow as tf

from tf_syncdist.cluster.common_seed import common_seed
from tf_syncdist.cluster.roles import ClusterRole
from tf_syncdist.propagation import Propagation
from tf_syncdist.propagation.policies import cutter
from tf_syncdist.training.data.order.agreement import OrderAgreement
from tf_syncdist.training.data.training_input import JobInputs
from tf_syncdist.training.job import fatal_errors
from tf_syncdist.training.job.failures import FitFailures
from tf_syncdist.training.job.joining import join_or_serve
from tf_syncdist.training.job.learning_rates import CommonRates, copy_rates
from tf_syncdist.training.job.membership import Membership, say
from tf_syncdist.training.job.options import ConnectionOptions
from tf_syncdist.training.job.script_collectives import ScriptCollectives, ScriptPhase
from tf_syncdist.training.job.seeds import Seeds
from tf_syncdist.training.job.stopping import Stopping
from tf_syncdist.training.metrics.epoch_state import EpochState
from tf_syncdist.training.metrics.step_logs import StepLogs
from tf_syncdist.training.runtime.controller import RunController
from tf_syncdist.training.step.common_variables import CommonState
from tf_syncdist.training.tf_internals.variables import VariableRegistry
from tf_syncdist.transport.session.session import Session, SessionConfig


class Worker:
    """The state that a strategy and its hooks into Keras share.

    Args:
        role: This task's role in the cluster.
        is_synchronous: Whether workers wait for each other, and so count the same steps.
        slices_batches: Whether workers take different examples of each batch, not whole batches.

    Attributes:
        registry: The variables that were created in the strategy's scope.
        seeds: Gives each replica's random generators a state of their own.
        member: The connection to the job; `None` if this is the only worker. All attributes below
            exist only with a connection, and the last three only if workers are synchronous.
        controller: Takes the worker through its steps.
        common_state: The variables that all workers hold.
        epochs: Combines metrics and compares weights after an epoch.
        stopping: Agrees on where a `fit` stops.
        logs: Combines the logs that are not metrics.
        rates: Agrees on learning rates that callbacks set.
        failures: Raises one worker's exception on all workers.
    """

    controller: RunController
    common_state: CommonState
    epochs: EpochState
    stopping: Stopping
    logs: StepLogs
    rates: CommonRates
    failures: FitFailures

    def __init__(self, role: ClusterRole, is_synchronous: bool, slices_batches: bool) -> None:
        self.role = role
        self.is_synchronous = is_synchronous
        self.registry = VariableRegistry()
        self.seeds = Seeds(self.registry, role.task_index)
        self.member: Membership | None = None
        self._slices_batches = slices_batches
        self._job_seed: int | None = None
        self._logged_alone: set[str] = set()

    def join(
        self, connection: ConnectionOptions, config: Callable[[], SessionConfig], record_trace: str
    ) -> None:
        """Joins the job. In a `ps` task, runs the aggregator and does not return."""
        join_or_serve(self.role, connection, record_trace)
        if self.role.num_workers > 1:
            prints, port = connection.print_report, connection.status_port
            self.member = Membership(self.role, config(), prints, record_trace, port)

    def start_rounds(
        self,
        state: CommonState,
        propagation: Propagation,
        bucket_bytes: int | None = None,
        make_controller: Callable[..., RunController] = RunController,
        is_compressed: bool = False,
        **options: Any,
    ) -> None:
        """Sets up synchronous training: the step controller, and metric and stop coordination.

        `options` go to the controller.
        """
        session, workers = self.session, self.role.num_workers
        cut = cutter(
            propagation,
            bucket_bytes,
            session.spread,
            workers,
            session.config.on_hosts,
            is_compressed,
        )
        self.controller = make_controller(session, state, cut, self._before_step, say, **options)
        self.common_state = state
        self.epochs = EpochState(session, state, self.controller)
        self.stopping = Stopping(session, self.controller)
        self.logs = StepLogs(session, self.controller, self.epochs)
        agree = functools.partial(copy_rates, session, self.controller, self.epochs)
        self.rates = CommonRates(session, self.controller, agree)
        self.failures = FitFailures(session, self.controller, self._forget_steps)
        assert self.member is not None
        self.member.on_error = self._report_if_fatal
        session.on_wait = functools.partial(fatal_errors.check, session)
        self.share_seed()

    def _report_if_fatal(self, cause: fatal_errors.ExitCause) -> None:
        steps = self.controller.run - self.failures.first_step
        fatal_errors.report_if_fatal(self.session, cause, steps)

    def _before_step(self) -> None:
        fatal_errors.check(self.session)
        self.failures.recover()
        self.epochs.begin_step()
        self.stopping.before_step()

    def _forget_steps(self) -> None:
        self.epochs.forget_steps()
        self.logs.forget_steps()
        self.stopping.forget_steps()

    @property
    def session(self) -> Session:
        assert self.member is not None and self.member.session is not None
        return self.member.session

    @property
    def has_rounds(self) -> bool:
        """Whether this worker trains synchronously with other workers."""
        return self.member is not None and self.is_synchronous

    @property
    def is_open(self) -> bool:
        """Whether this worker takes part in a job of several workers."""
        return self.member is not None and not self.member.is_closed

    @property
    def is_chief(self) -> bool:
        return self.role.task_index == 0 if self.member is None else self.member.is_chief

    @functools.cached_property
    def inputs(self) -> JobInputs:
        return JobInputs(self.session, self.controller)

    @functools.cached_property
    def orders(self) -> OrderAgreement:
        count_steps = self.inputs.count_steps
        return OrderAgreement(self.session, count_steps, self.is_synchronous, self._slices_batches)

    @functools.cached_property
    def script_collectives(self) -> ScriptCollectives:
        def count_steps() -> int | None:
            return self.controller.run if self.is_synchronous else None

        def prepare() -> None:
            if self.is_synchronous:
                self.recover()
                self.controller.settle()

        return ScriptCollectives(self.session, count_steps, prepare, say)

    def begin_section(self, fit: int, phase: ScriptPhase, epoch: int = 0) -> None:
        """Restarts the numbering of the script's collectives; see `script_collectives.py`."""
        if self.member is not None:
            self.script_collectives.begin_section(fit, phase, epoch)

    def share_seed(self) -> None:
        """Seeds the global generators with the job's seed, if that is new to this worker.

        Workers divide a dataset by position, so they must shuffle it in the same way.
        """
        if self._job_seed != self.session.job_seed:
            self._job_seed = self.session.job_seed
            common_seed.renew(self._job_seed)

    def recover(self) -> None:
        """Rejoins the other workers if the last `fit` has failed; call it before any exchange."""
        if self.has_rounds:
            self.failures.recover()

    def begin_fit(self) -> None:
        """Counts a `fit` call, or the loop of a `ResumableLoop`."""
        self.stopping.begin_fit()
        if self.has_rounds:
            self.epochs.begin_fit()

    def warn_of_skipped_fit(self) -> None:
        say(
            f"worker {self.role.task_index} skips a `fit` or training loop that the job completed "
            "before this process joined. On this worker, the history is empty, and the model stays "
            "untrained unless a later training step uses it. Its scores, saved files and "
            "predictions are then wrong, as is the whole job's result if the script trains on "
            "those predictions. Load the model's weights from a file before you use it"
        )

    def is_past_fit(self) -> bool:
        """Returns whether the job had completed the current `fit` when this worker joined."""
        if not self.has_rounds:
            return False
        started = self.session.wait_started()
        return started.in_progress and self.stopping.fit < started.epoch.fit

    def is_late_for_fit(self) -> bool:
        """Returns whether the current `fit` was in progress when this worker joined."""
        if not self.has_rounds:
            return False
        started = self.session.wait_started()
        return started.in_progress and self.stopping.fit == started.epoch.fit

    def may_save(self, is_epoch_end: bool) -> bool:
        """Returns whether a checkpoint may be written: the job will not recompute the last step."""
        if not (self.has_rounds and self.is_open):
            return True
        self.controller.settle()
        if self.session.commits.wait_committed(compares_history=not is_epoch_end):
            return True
        index = self.role.task_index
        say(f"worker {index} skips a checkpoint: the other workers recomputed its last step")
        return False

    def say_once(self, text: str) -> None:
        """Logs a message that applies to all workers, once and only on worker 0."""
        if self.member is not None:
            self.controller.say_once(text)
        elif text not in self._logged_alone:
            self._logged_alone.add(text)
            say(text)

    def read_metric(self, variable: tf.Variable, may_all_reduce: bool) -> tf.Tensor | None:
        """Returns a metric variable's value over all workers; `None` to use the local value."""
        return None if self.member is None else self.epochs.read(variable, may_all_reduce)
