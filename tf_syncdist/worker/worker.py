"""Per-worker state of a job: its connection, step controller and coordination helpers."""

import functools
import sys
from collections.abc import Callable, Collection, Iterable
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.cluster import departures
from tf_syncdist.cluster.common_seed import common_seed
from tf_syncdist.cluster.departures import Ending
from tf_syncdist.cluster.roles import ClusterRole
from tf_syncdist.data.job_inputs import JobInputs, OrderAgreement
from tf_syncdist.hashing import stable_hash
from tf_syncdist.option_table import Trait, Traits
from tf_syncdist.propagation.policies import Propagation, cutter
from tf_syncdist.step.common_variables import CommonState
from tf_syncdist.step.runtime.controller import RunController
from tf_syncdist.step.runtime.weight_vote import Ballot
from tf_syncdist.tf_internals.variables import VariableRegistry, read
from tf_syncdist.transport.session.session import Session, SessionConfig
from tf_syncdist.worker import fatal_errors, interrupted_steps, refusal, script_ending
from tf_syncdist.worker.chief_duty import ChiefDuty
from tf_syncdist.worker.fit_lifecycle import FitLifecycle, JobLifecycle
from tf_syncdist.worker.job_code import JobCode
from tf_syncdist.worker.joining import join_or_serve
from tf_syncdist.worker.learning_rates import CommonRates, copy_rates
from tf_syncdist.worker.leaving import ScriptEnd
from tf_syncdist.worker.membership import Membership, say
from tf_syncdist.worker.metrics.epoch_state import EpochState
from tf_syncdist.worker.metrics.step_logs import StepLogs
from tf_syncdist.worker.options import ConnectionOptions
from tf_syncdist.worker.script_collectives import ScriptCollectives
from tf_syncdist.worker.seeds import Seeds
from tf_syncdist.worker.sync_lifecycle import SyncLifecycle
from tf_syncdist.worker.turns import TurnPolicy


class Worker:
    """The state that a strategy and its hooks into Keras share.

    Args:
        role: This task's role in the cluster.
        is_synchronous: Whether workers wait for each other, and so count the same steps.
        slices_batches: Whether workers take different examples of each batch, not whole batches.

    Attributes:
        registry: The variables that were created in the strategy's scope.
        seeds: Gives each replica's random generators a state of their own.
        lifecycle: Tracks where this worker is in the script.
        restored_steps: How many steps checkpoints have saved a single worker. The order of its
            input depends on the number of steps before a `fit`.
        has_nonfinite_loss: Whether the loss of the latest epoch was NaN or infinite.
        has_lost_state: Whether it was restarted, and could not restore a callback that changes
            training. A later `fit` may use that callback again.
        turn_policy: Assigns the batches of evaluations and predictions to workers.
        traits: The job's options and what is known of its script, for advice on other options.
        member: The connection to the job; `None` if this is the only worker. All attributes below
            exist only with a connection, and the last two only if workers are synchronous.
        controller: Takes the worker through its steps.
        common_state: The variables that all workers hold.
        epochs: Combines metrics and compares weights after an epoch.
        logs: Combines the logs that are not metrics.
        rates: Agrees on learning rates that callbacks set.
    """

    controller: RunController
    common_state: CommonState
    epochs: EpochState
    logs: StepLogs
    rates: CommonRates

    def __init__(self, role: ClusterRole, is_synchronous: bool, slices_batches: bool) -> None:
        self.role = role
        self.is_synchronous = is_synchronous
        self.registry = VariableRegistry()
        self.seeds = Seeds(self.registry, role.task_index)
        self.member: Membership | None = None
        self.lifecycle = FitLifecycle()
        self.restored_steps = 0
        self.has_nonfinite_loss = self.has_lost_state = False
        self.turn_policy = TurnPolicy()
        self.traits: Traits = frozenset({Trait.OTHER_STRATEGY})
        self._duty = ChiefDuty()
        self._has_recorded_weights = False
        self._slices_batches = slices_batches
        self._job_seed: int | None = None
        self._logged: set[str] = set()

    def join(
        self, connection: ConnectionOptions, config: Callable[[], SessionConfig], record_trace: str
    ) -> None:
        """Joins the job. In a `ps` task, runs the aggregator and does not return."""
        join_or_serve(self.role, connection, record_trace)
        if self.role.num_workers > 1:
            prints, port = connection.print_report, connection.status_port
            self.member = Membership(self.role, config(), prints, record_trace, port)
            self.member.script_end = self.script_end
            script_ending.last_line.watch()
            self._code = JobCode(self.session)
            self.check_code()
        else:
            common_seed.replay_renewal()

    def check_code(self) -> None:
        """Raises a `ModelMismatchError` if this worker has joined late, with edited code."""
        if self.is_open:
            self._code.check()

    def check_input(self) -> None:
        """Raises the error that the coordinator has found in this worker's input, if any."""
        if self.is_open:
            refusal.check_input(self.session)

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
            session.link_speed,
        )
        self.controller = make_controller(session, state, cut, self._before_step, say, **options)
        self.common_state = state
        self.epochs = EpochState(session, state, self.controller, say)
        self.logs = StepLogs(session, self.controller, self.epochs)
        agree = functools.partial(copy_rates, session, self.controller, self.epochs)
        self.rates = CommonRates(session, self.controller, agree)
        may_restart = departures.job_has_restarts() is not False
        self._sync = SyncLifecycle(session, self.controller, self, may_restart, say)
        self.lifecycle = self._sync
        assert self.member is not None
        self.member.after_leaving.callback(self._sync.results.close)
        self.member.on_error = self._report_if_fatal
        self.member.before_leaving = self._before_leaving
        session.check_in_waits(functools.partial(fatal_errors.check, session))
        self.share_seed()

    def _before_leaving(self) -> None:
        self._share_caught_error()
        if not self._has_recorded_weights and self._ending() in (Ending.RETURNED, Ending.EXITED):
            # The script has only custom loops, so its model is unknown.
            self.record_weights(v for v in self.registry.alive() if v.trainable)

    def _share_caught_error(self) -> None:
        """Lets a script finish normally that has caught an exception from its last `fit`."""
        assert self.member is not None
        cause, ending = self.member.failure, self._ending()
        if cause is None or not cause.is_of_program:
            return
        # Frameworks such as Hydra turn an exception from `fit` into `sys.exit(1)`, and then the
        # others must continue. That no longer matters if they know of it, or would have to stop.
        is_known = self.session.job_state.failure_of(self.fit) is not None
        is_moot = is_known or fatal_errors.is_fatal(self.session, cause, self._steps_in_fit)
        if ending is Ending.RETURNED or (ending is Ending.EXITED_AFTER_FAILED_FIT and is_moot):
            self._sync.failures.report()
            self.member.failure = None

    @property
    def _steps_in_fit(self) -> int:
        return self.controller.run - self._sync.failures.first_step

    def _report_if_fatal(self, cause: fatal_errors.ExitCause) -> None:
        fatal_errors.report_if_fatal(self.session, cause, self._steps_in_fit)

    def _before_step(self) -> None:
        fatal_errors.check(self.session)
        self._sync.before_step()
        self.check_code()
        self.check_input()
        self.epochs.begin_step()

    # `LifecycleObserver`.

    def on_fit_begin(self, fit: int) -> None:
        if self.lifecycle.current is not None and self.lifecycle.current.outer is not None:
            # The outer epoch's steps must not be left to a reduction of the nested `fit`.
            self.epochs.synchronize()
        self._duty.end_section(self.controller.run)
        self.epochs.retire_metrics()
        self.common_state.begin_fit(fit)

    def on_fit_end(self) -> None:
        self.epochs.retire_metrics()
        self.common_state.end_fit(self.lifecycle.number)

    def on_steps_skipped(self) -> None:
        self.epochs.forget_steps()
        self.logs.forget_steps()

    def on_fit_failed(self) -> None:
        self.on_steps_skipped()
        self.common_state.forget_steps()

    def variables_after_failure(self) -> interrupted_steps.OwnVariables:
        state = self.common_state
        hashes = {stable_hash(key): value for key, value in self.epochs.hashes()}
        return interrupted_steps.OwnVariables(
            Ballot(hashes, list(map(stable_hash, state.assigned())), state.has_nan()),
            list(map(stable_hash, state.take_interrupted())),
            lambda ids: {k: v for k, v in state.read_by_key().items() if stable_hash(k) in ids},
            state.replace,
            any(np.any(value) for value in read(state.accumulators(of_last_step=True))),
            lambda: state.drop_accumulated(of_last_step=True),
        )

    def on_workers_met(self, workers: Collection[int]) -> None:
        self._duty.confirm(workers)

    # The job.

    @property
    def fit(self) -> int:
        """The number of the `fit` in progress, whose callbacks may call others; or the latest."""
        current = self.lifecycle.current
        return self.lifecycle.number if current is None else current.number

    @property
    def session(self) -> Session:
        assert self.member is not None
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

    def is_chief_of_script(self) -> bool:
        """Answers the script's question, and records what the script leaves to another worker."""
        if not self.has_rounds or not self.fit or self.lifecycle.current is not None:
            return self.is_chief
        if self.role.task_index == 0:
            # Even while a successor is the chief, a restarted worker 0 must repeat the code that
            # its previous process may not have completed.
            return True
        chief = self.session.chief
        if chief != self.role.task_index:
            self._duty.leave_to(chief, self.controller.run)
        return chief == self.role.task_index

    def script_end(self) -> ScriptEnd:
        """Describes how the script is ending on this worker."""
        has_results = self.has_rounds and self.fit > 0
        if has_results:
            self._duty.end_section(self.controller.run)
        is_chief = self.role.task_index == 0 or (self.is_chief and self._duty.is_fulfilled)
        # The strategy's constructor may have failed before it has created the controller.
        has_steps = isinstance(self.lifecycle, SyncLifecycle)
        is_cut_short = has_steps and self.controller.step.lag.is_cut_short
        return ScriptEnd(is_chief, self._ending(), has_results, self._exited_fit(), is_cut_short)

    def _exited_fit(self) -> int:
        """See `ScriptEnd.exited_fit`."""
        member = self.member
        if member is None:
            return 0
        if member.failure is not None and member.failure.is_clean_exit:
            return self.lifecycle.last_failed
        # Outside of `fit`, Python does not reveal the status, so only the launcher can judge it.
        if not (self.has_rounds and member.is_exiting and self._ending() is Ending.EXITED):
            return 0
        # Before its first step, a worker can leave without ending the job.
        is_replaced = departures.will_restart() or self.session.config.elastic
        return 0 if is_replaced and not self.controller.run else self.lifecycle.number + 1

    def record_weights(self, weights: Iterable[Any]) -> None:
        """Tells the launcher whether a training has left NaN in these variables."""
        if departures.is_collected():
            self._has_recorded_weights = True
            departures.record(has_nan=any(np.isnan(weight.numpy()).any() for weight in weights))

    def _ending(self) -> Ending:
        error = getattr(sys, "last_value", None)
        # An exception in the body of a custom loop leaves that loop open.
        is_in_loop = error is not None and self.lifecycle.current is not None
        if is_in_loop or (self.member is not None and self.member.interrupted is not None):
            return Ending.INTERRUPTED
        uncaught = None if error is None else type(error)
        has_run_out, in_last_fit = script_ending.last_line.is_reached, self.lifecycle.last_error
        failure = None if self.member is None else self.member.failure
        if has_run_out and failure is not None and failure.is_of_program:
            # The script may have caught a failing `sys.exit`, which counts like an exception.
            in_last_fit = Exception
        return script_ending.classify(uncaught, in_last_fit, has_run_out)

    @functools.cached_property
    def inputs(self) -> JobInputs:
        return JobInputs(self.session, self.controller, self.check_input)

    @functools.cached_property
    def orders(self) -> OrderAgreement:
        count_steps = self.inputs.count_steps
        return OrderAgreement(self.session, count_steps, self.is_synchronous, self._slices_batches)

    @property
    def script_collectives(self) -> ScriptCollectives:
        assert isinstance(self.lifecycle, JobLifecycle)
        return self.lifecycle.script

    def share_seed(self) -> None:
        """Seeds the global generators with the job's seed, if that is new to this worker.

        Workers divide a dataset by position, so they must shuffle it in the same way.
        """
        if self._job_seed != self.session.job_seed:
            self._job_seed = self.session.job_seed
            common_seed.renew(self._job_seed)

    def recover(self) -> None:
        """Rejoins the other workers if the last `fit` has failed; call it before any exchange."""
        self.lifecycle.recover()

    def may_save(self, is_epoch_end: bool) -> bool:
        """Returns whether a checkpoint may be written: the job will not recompute the last step."""
        if not (self.has_rounds and self.is_open):
            return True
        with self.controller.up_to_date():
            if self.controller.step.is_ahead:
                return False
            if self.session.commits.wait_committed(compares_history=not is_epoch_end):
                return True
        index = self.role.task_index
        say(f"worker {index} skips a checkpoint: the other workers recomputed its last step")
        return False

    def say_once(self, text: str, is_common: bool = True) -> None:
        """Logs a message once; see `CommonNotices.say_once`."""
        if self.has_rounds:
            self.controller.notices.say_once(text, is_common)
        elif text not in self._logged and (self.is_chief or not is_common):
            self._logged.add(text)
            say(text)

    def read_metric(self, variable: tf.Variable, may_all_reduce: bool) -> tf.Tensor | None:
        """Returns a metric variable's value over all workers; `None` to use the local value."""
        return None if self.member is None else self.epochs.read(variable, may_all_reduce)
