"""Starts the tasks of a job on this machine, and supervises them until they exit."""

import collections
import contextlib
import dataclasses
import math
import os
import secrets
import signal
import sys
import time
from collections.abc import Callable, Iterable, Iterator, Sequence

from absl import flags

from tf_syncdist.cluster import failed_tasks, job_secrets, result_list, terminal
from tf_syncdist.cluster.child_process import Watchdog, guard
from tf_syncdist.cluster.common_seed import SEED_VARIABLE
from tf_syncdist.cluster.launcher import backup_cleanup, bugs, call_files, conclusion, verdict
from tf_syncdist.cluster.launcher.arguments import LaunchError, check_arguments, workers
from tf_syncdist.cluster.launcher.environment import assign, shared_environment, tf_config
from tf_syncdist.cluster.launcher.job_observer import JobObserver, RunningJob
from tf_syncdist.cluster.launcher.open_files import reserve_open_files
from tf_syncdist.cluster.launcher.relay import Relay
from tf_syncdist.cluster.launcher.task import Task, signal_name
from tf_syncdist.cluster.ports import (
    HOST,
    STATUS_PORT_VARIABLE,
    check_free,
    port_of_page,
    reserve_ports,
)
from tf_syncdist.cluster.service_process import UNFINISHED_STATUS, program

_POLL_SECONDS = 0.02
# The default pauses between the signals that stop a task. After SIGTERM, two of them must cover the
# time that `BackupAndRestore` may take.
_GRACE_SECONDS, _PREEMPTED_SECONDS = 5.0, 15.0
INTERRUPT_SECONDS = 3600.0
"""How long a script that handles Ctrl-C may take to evaluate and save, by default."""
# A script that does not handle Ctrl-C has usually ended by then.
_INTERRUPT_NOTICE_SECONDS = 2.0
# Each call of a storage has a shorter deadline of its own.
_CLEANUP_SECONDS = 600.0
_STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM, signal.SIGHUP)
# The conventional signals for adding and removing a worker process.
_MORE, _FEWER = signal.SIGTTIN, signal.SIGTTOU


def launch(command: Sequence[str], options: flags.FlagValues, observer: JobObserver) -> int:
    """Runs a job on this machine, passes signals on to its tasks, and waits for its end.

    The options are the flags of `launch`, which say what each means.

    Returns:
        The exit status for the launcher: 0 if the job finished, even without workers that were
        killed or lost; that of the first task whose failure counts, as `verdict.py` decides; or
        128 plus the signal that stopped the job.
    """
    first_workers, num_workers = workers(options.num_workers)
    check_arguments(command, num_workers, options.grace_seconds)
    reserve_open_files(num_workers + options.num_ps)
    page_port = free_page_port(options, num_workers)
    gpus = assign(os.environ, num_workers, options.gpus_per_worker)
    env, warning = shared_environment(os.environ)
    if num_workers > 1:
        env[SEED_VARIABLE] = env.get(SEED_VARIABLE) or secrets.token_hex(8)
    key = job_secrets.new_link_key()
    uses_tls = bool(env.get("TF_SYNCDIST_TLS_CERT"))
    link = job_secrets.status_link(HOST, page_port, key, uses_tls) if page_port else ""
    env[job_secrets.TOKEN_VARIABLE] = job_secrets.job_token()
    env[job_secrets.LINK_KEY_VARIABLE], env[job_secrets.PRINTED_LINK_VARIABLE] = key, link
    # `tf_syncdist.run` kills its launcher in order to end the workers at once.
    orphan_seconds = 0.0 if call_files.CALL_VARIABLE in env else seconds_to_save(options)
    with (
        reserve_ports(num_workers + options.num_ps, page_port) as ports,
        failed_tasks.shared_list() as variables,
        result_list.shared_list() as result_variables,
        terminal.shared() as shared_terminal,
        contextlib.closing(
            Relay(options.filter_tf_startup, shared_terminal, observer.log)
        ) as relay,
        guard(orphan_seconds) as watchdog,
    ):
        env |= variables | result_variables
        tasks = _make_tasks(
            command, env, gpus.variables, ports[:num_workers], ports[num_workers:], page_port
        )
        for line in filter(None, (warning, *gpus.lines)):
            relay.say(line)
        if link:
            relay.say(f"the status page is at {link}")
        job = LaunchedJob(tasks, relay, watchdog, options, first_workers, on_end=observer.on_end)
        observer.on_start(RunningJob(job.tasks, link), relay.console)
        return job.run()


def seconds_to_save(options: flags.FlagValues) -> float:
    """Returns the time from the first SIGTERM to SIGKILL."""
    given = options.grace_seconds
    return 2 * (_PREEMPTED_SECONDS if given is None else float(given))


def free_page_port(options: flags.FlagValues, num_workers: int) -> int:
    """Returns the local port for the job's status page, or 0 for no page."""
    is_unset = options.status_port is None and STATUS_PORT_VARIABLE not in os.environ
    if is_unset and num_workers > 1 and (options.log_dir or options.detach):
        # `tf-syncdist status` reads the training's progress from that page.
        with reserve_ports(1) as (port,):
            return port
    try:
        port = port_of_page(options.status_port)
        check_free(port)
    except ValueError as e:
        raise LaunchError(str(e)) from e
    return port


def _make_tasks(
    command: Sequence[str],
    env: dict[str, str],
    worker_variables: Sequence[dict[str, str]],
    worker_ports: Sequence[int],
    ps_ports: Sequence[int],
    status_port: int,
) -> list[Task]:
    tasks = []
    workers, services = ([f"{HOST}:{port}" for port in own] for own in (worker_ports, ps_ports))
    for task_type, ports in (("worker", worker_ports), ("ps", ps_ports)):
        for index, port in enumerate(ports):
            config = tf_config(task_type, index, workers, services)
            # Without `ps` tasks, any worker may come to run the aggregator.
            page_port = status_port if not ps_ports or (task_type, index) == ("ps", 0) else 0
            own_env = {**env, "TF_CONFIG": config, STATUS_PORT_VARIABLE: str(page_port)}
            if task_type == "worker":
                own_env |= worker_variables[index] | call_files.worker_variables(index)
                full_command = [sys.executable, *command]
            else:
                full_command = [*program("tf_syncdist.aggregator"), f"--port={port}"]
            tasks.append(Task(task_type, index, full_command, own_env, port))
    return tasks


@dataclasses.dataclass(eq=False)
class LaunchedJob:
    """Supervises the running tasks: handles their exits and the launcher's signals.

    If the job is elastic, `first_workers` are started at first; 0 stands for all.
    """

    tasks: list[Task]
    relay: Relay
    watchdog: Watchdog
    options: flags.FlagValues
    first_workers: int = 0
    clock: Callable[[], float] = time.monotonic
    news: Callable[[], Iterable[str]] = tuple
    """What has happened since it was asked last, in words."""
    look_for_more: Callable[[], bool] = lambda: False
    """Begins to look for machines that were added, and returns whether there are any."""
    on_end: Callable[[int, str, bool], None] = lambda status, summary, has_nan: None
    """See `JobObserver.on_end`."""
    fetch: Callable[[Sequence[Task], Callable[[], bool]], tuple[str, bool]] | None = None
    """See `Download.run`."""

    def __post_init__(self) -> None:
        self.tasks = list(self.tasks)
        self._workers = [task for task in self.tasks if task.task_type == "worker"]
        self._received: list[int] = []
        self._stopped_by: int | None = None
        # Tasks that failed with no restarts left, in the order of their failures.
        self._failed: list[Task] = []
        self._errors: list[bugs.ProgramError] = []
        # The worker whose error has ended the job, because a restart would not repair it.
        self._buggy: Task | None = None
        # The remaining stop signals, mildest first; `None` unless the job is stopping.
        self._signals: list[int] | None = None
        self._next_signal_at = 0.0
        self._interrupt_notice_at = math.inf
        # The seed of the job's backup, and the tasks that start again with it once all have ended.
        self._seed = ""
        self._to_reseed: list[Task] = []

    def run(self) -> int:
        with self._collect_signals():
            try:
                later = self._workers[self.first_workers :] if self.first_workers else []
                self._start(*(task for task in self.tasks if task not in later))
                if self.first_workers:
                    self._say_workers("this job is elastic")
                    self.relay.say(
                        f"`kill -TTIN {os.getpid()}` starts one more worker, "
                        f"`kill -TTOU {os.getpid()}` ends one"
                    )
                while any(task.goes_on for task in self.tasks):
                    self._step()
                    self.relay.pass_on(_POLL_SECONDS)
            finally:
                # Nothing is left behind, even if an error in the launcher ends the job.
                for task in self.tasks:
                    task.close()
            status, summary = self._conclude()
            self._clean_up_backups(status)
            if self.fetch is not None:
                results, is_complete = self.fetch(self._workers, self._is_interrupted)
                for line in results.splitlines():
                    self.relay.say(line)
                summary = f"{summary}\n{results}".rstrip()
                status = status or (0 if is_complete else os.EX_IOERR)
            self.on_end(status, summary, verdict.ends_with_nan(self._workers))
            self._drain()
        return status

    def add(self, tasks: Sequence[Task]) -> None:
        """Starts additional workers that were not in the job's initial task list."""
        self.tasks += tasks
        self._workers += tasks
        if self._to_reseed:
            self._to_reseed += tasks
        else:
            self._start(*tasks)

    def _start(self, *tasks: Task) -> None:
        there = (w for w in self._workers if w in tasks or (w.goes_on and not w.signalled))
        workers = collections.Counter(worker.place for worker in there)
        # An elastic job can start a failed worker again on request.
        self._failed = [task for task in self._failed if task not in tasks]
        max_restarts = self.options.max_restarts
        for task in tasks:
            if self._seed:
                task.env = {**task.env, SEED_VARIABLE: self._seed}
            task.start(self.watchdog, self.relay, workers[task.place], max_restarts, self.clock())

    def _step(self) -> None:
        self._take_signals()
        for line in self.news():
            self.relay.say(line)
        self._give_up_hosts()
        for task in self.tasks:
            if task.poll(self.relay):
                self._task_ended(task)
        self._restart_with_seed()
        self._cancel_restarts(verdict.late_restarts(self._workers), "training has finished")
        futile = verdict.futile_restarts(self._workers)
        self._cancel_restarts(futile, "the job cannot start again without the failed workers")
        now = self.clock()
        for task in self.tasks:
            if task.restart_at is not None and now >= task.restart_at:
                self._start(task)
                self._restart_services(task)
        if now >= self._interrupt_notice_at:
            self._explain_wait()
        if now >= self._next_signal_at:
            self._send_next_signal()

    def _stop_for_seed(self, ended: Task, seed: str) -> None:
        """Ends the job's first start; see `checkpoints/seed_restart.py`."""
        self.relay.say("starting the script again with the random seed of its backup")
        self._seed = seed
        # An aggregator may have exited before its workers have.
        self._to_reseed = [t for t in self.tasks if t.goes_on or t is ended or t.task_type == "ps"]
        self._stop_all(signal.SIGTERM, signal.SIGKILL)
        # The other workers are exiting too.
        self._next_signal_at = self.clock() + self._grace_seconds

    def _restart_with_seed(self) -> None:
        if self._to_reseed and not any(task.running for task in self.tasks):
            tasks, self._to_reseed = self._to_reseed, []
            if self._stopped_by is None:
                self._signals = None
                self._start(*tasks)

    def _task_ended(self, task: Task) -> None:
        seed = task.last_departure.seed
        if seed and not self._seed and self._signals is None:
            self._stop_for_seed(task, seed)
        if self._to_reseed:
            return
        if task.failed and self._signals is None and (evidence := self._evidence_of_bug(task)):
            self._stop_for_bug(task, evidence)
        elif task.failed:
            goes_on = self._signals is None and (task.task_type == "worker" or self._has_workers)
            if goes_on and task.departure and task.departure.refusal:
                self.relay.say(f"not restarting {task.name}: {task.departure.refusal}")
                goes_on = False
            login_seconds = self.options.host_timeout_seconds if task.is_unreachable else 0.0
            if goes_on and self._await_host(task, login_seconds):
                return
            limits = (self.options.max_restarts, login_seconds, self.options.restart_window_seconds)
            plan = task.plan_restart(self.clock(), *limits) if goes_on else ""
            announced = "" if task in verdict.late_restarts(self._workers) else plan
            self._say_workers("; ".join(filter(None, (task.describe_end(), announced))))
            if plan:
                return
            if goes_on and task.is_unreachable:
                self.relay.say(
                    f"giving up {task.name}, because its host stays unreachable; to wait longer, "
                    "raise --host_timeout_seconds or --max_restarts"
                )
            self._failed.append(task)
            task.announce_failure()
            if self.options.stop_on_failure and not any(other.signalled for other in self.tasks):
                self._stop_all(signal.SIGTERM, signal.SIGKILL)
        elif task.signalled and self._signals is None and not task.is_abandoned:
            self._say_workers(f"{task.name} has ended")
        self._stop_services_if_unused()

    def _evidence_of_bug(self, task: Task) -> str:
        now = self.clock()
        error = task.program_error(self.relay, now)
        if error is None:
            return ""
        window = self.options.restart_window_seconds
        earlier = [one for one in self._errors if now - one.ended_at < window]
        self._errors = [*earlier, error]
        return bugs.evidence(error, earlier, sum(w.has_started for w in self._workers))

    def _stop_for_bug(self, task: Task, evidence: str) -> None:
        self._say_workers(task.describe_end())
        if self.options.max_restarts or self._has_workers:
            self.relay.say(f"ending the job, because {evidence}")
        self._buggy = task
        self._failed.append(task)
        task.announce_failure()
        self._stop_all(signal.SIGTERM, signal.SIGTERM, signal.SIGKILL)
        if task.last_departure.has_callback_error:
            # The other workers are raising `RemoteError`, which their script may handle.
            self._next_signal_at = self.clock() + _GRACE_SECONDS

    def _give_up_hosts(self) -> None:
        for host in verdict.hosts_to_give_up(self.tasks, is_stopping=self._signals is not None):
            host.give_up()

    def _await_host(self, task: Task, login_seconds: float) -> bool:
        """Keeps a restart pending for as long as there is a job that the task could rejoin."""
        if self.options.stop_on_failure or not any(worker.is_up for worker in self._workers):
            return False
        is_logged = task.awaits_host
        if not task.await_host(self.clock(), login_seconds):
            return False
        if not is_logged:
            self._say_workers(
                f"{task.describe_end()}; restarting it when its host answers again, for as long "
                "as other workers run"
            )
        return True

    def _cancel_restarts(self, tasks: Sequence[Task], reason: str) -> None:
        """Gives up restarts that can no longer join a job."""
        for task in tasks:
            action = "stopping the restarted" if task.running else "not restarting"
            task.abandon_restart()
            self._failed.append(task)
            task.announce_failure()
            self.relay.say(f"{action} {task.name}, because {reason}")
            self._stop_services_if_unused()

    def _stop_services_if_unused(self) -> None:
        if self._signals is None and not self._has_workers:
            # Services normally exit after their workers; signal those that do not.
            self._stop_all(signal.SIGTERM, signal.SIGKILL)
            self._next_signal_at = self.clock() + self._grace_seconds
        elif not self._has_workers:
            # The long wait after Ctrl-C is only for the script.
            self._next_signal_at = min(self._next_signal_at, self.clock() + self._grace_seconds)

    @property
    def _grace_seconds(self) -> float:
        if self.options.grace_seconds is not None:
            return float(self.options.grace_seconds)
        may_save = self._buggy is not None or self._stopped_by not in (None, signal.SIGINT)
        return _PREEMPTED_SECONDS if may_save else _GRACE_SECONDS

    @property
    def _has_workers(self) -> bool:
        return any(task.goes_on for task in self._workers)

    def _restart_services(self, task: Task) -> None:
        """Restarts aggregation services that exited because all workers had disconnected."""
        if task.task_type != "worker" or any(other.returncode == 0 for other in self._workers):
            return
        for service in self.tasks:
            if service.task_type == "ps" and service.returncode in (0, UNFINISHED_STATUS):
                self.relay.say(f"restarting {service.name} for {task.name}")
                self._start(service)

    def _take_signals(self) -> None:
        error = self.relay.console.error
        if error is not None and self._stopped_by is None:
            # Like other programs in a shell's pipeline. SIGPIPE itself would not stop Python.
            self._stopped_by = signal.SIGPIPE
            self._stop_all(signal.SIGTERM, signal.SIGTERM, signal.SIGKILL)
            self.relay.say(f"stopping, because the output cannot be written: {error}")
        # Taken as a set: one Ctrl-C may arrive twice at once, from a terminal and from a wrapper.
        received, self._received = self._received, []
        for signum in received:
            if signum in (_MORE, _FEWER) and self._signals is None:
                self._change_workers(signum)
        stop_signals = {*received} - {_MORE, _FEWER}
        # In a shutdown, SIGTERM, SIGHUP and the loss of the output come in any order. None of them
        # may shorten the time that the workers have for their checkpoint.
        if signal.SIGTERM in stop_signals or self._stopped_by is not None:
            stop_signals.discard(signal.SIGHUP)
        if self._stopped_by == signal.SIGTERM:
            # A parent such as `tf_syncdist.run` forwards the signal that both have received.
            stop_signals.discard(signal.SIGTERM)
        if signal.SIGTERM in stop_signals and self._stopped_by in (signal.SIGHUP, signal.SIGPIPE):
            self._stopped_by = None
        for signum in stop_signals:
            if self._stopped_by is None:
                self._stopped_by = signum
                if signum == signal.SIGINT:
                    self.relay.expect_interrupts()
                # Tasks ignore SIGHUP; see `watchdog.py`.
                first = signal.SIGTERM if signum == signal.SIGHUP else signum
                self._stop_all(first, signal.SIGTERM, signal.SIGKILL)
            self._send_next_signal()

    def _change_workers(self, signum: int) -> None:
        """Adds a worker to an elastic job or stops the highest-indexed one, as `signum` asks."""
        if any(task.returncode == 0 for task in self._workers):
            # The job is about to end.
            return
        if signum == _MORE:
            task = next((task for task in self._workers if not task.goes_on), None)
            if task is not None:
                self._start(task)
            elif any(task.running and task.signalled for task in self._workers):
                # A worker is about to exit, so handle the signal later.
                self._received.append(signum)
                return
            elif self.look_for_more():
                self.relay.say("connecting to the machines that were added")
                return
        else:
            # Never remove worker 0, which hosts the service.
            running = [task for task in self._workers[1:] if task.running and not task.signalled]
            task = running[-1] if running else None
            if task is not None:
                task.send_signal(signal.SIGTERM)
        if task is None:
            self._say_workers(f"no worker can be {'started' if signum == _MORE else 'ended'}")
        else:
            verb = "started" if signum == _MORE else "ending"
            self._say_workers(f"{verb} {task.name} on {signal_name(signum)}")

    def _say_workers(self, what: str) -> None:
        """Logs the event `what` and, for an elastic job, the current number of workers."""
        count = sum(task.running and not task.signalled for task in self._workers)
        self.relay.say(
            what + f"; {count} of {len(self._workers)} workers" * bool(self.first_workers)
        )

    def _stop_all(self, *signals: int) -> None:
        self._signals, self._next_signal_at = list(signals), 0.0
        for task in self.tasks:
            task.restart_at = None

    def _send_next_signal(self) -> None:
        running = [task for task in self.tasks if task.running]
        if not self._signals or not running:
            return
        signum = self._signals.pop(0)
        self._next_signal_at = self.clock() + self._grace_seconds
        self._interrupt_notice_at = math.inf
        if signum == signal.SIGINT and self.options.grace_seconds is None and self._has_workers:
            self._next_signal_at = self.clock() + INTERRUPT_SECONDS
            self._interrupt_notice_at = self.clock() + _INTERRUPT_NOTICE_SECONDS
        for task in running:
            task.send_signal(signum)
        names = ", ".join(task.name for task in running)
        self.relay.say(f"sent {signal_name(signum)} to {names}")

    def _explain_wait(self) -> None:
        self._interrupt_notice_at = math.inf
        if names := ", ".join(task.name for task in self._workers if task.running):
            self.relay.say(
                f"waiting up to {INTERRUPT_SECONDS:g} s (--grace_seconds) for the script to finish "
                f"on {names}; press Ctrl-C again to end the job"
            )

    def _conclude(self) -> tuple[int, str]:
        if self._stopped_by is not None:
            return conclusion.of_stopped_job(self.relay, self.tasks, self._stopped_by)
        fatal = self._failed
        if self._buggy is not None:
            fatal = [self._buggy]
        elif not self.options.stop_on_failure:
            fatal = verdict.fatal_failures(self._failed, self.tasks)
        return conclusion.of_ended_job(self.relay, self.tasks, self._failed, fatal)

    def _clean_up_backups(self, status: int) -> None:
        """Deletes the results of `fit` calls after a success; see `backup_cleanup.py`."""
        action = backup_cleanup.action_for(None if self._stopped_by else status, self._workers)
        tasks = backup_cleanup.tasks_for(action, self._workers) if action else []
        deadline = self.clock() + _CLEANUP_SECONDS
        try:
            for task in tasks:
                task.start(self.watchdog, self.relay, 1, 0, self.clock())
            while any(task.running for task in tasks) and self.clock() < deadline:
                if self._is_interrupted():
                    break
                self._give_up_hosts()
                for task in tasks:
                    task.poll(self.relay)
                self.relay.pass_on(_POLL_SECONDS)
        finally:
            for task in tasks:
                task.close()
        if any(task.returncode for task in tasks):
            self.relay.say(
                "the cleanup of the backups has not completed on every host. Those that the "
                "chief has set aside stay on the storage, and the next run trains again"
            )

    def _is_interrupted(self) -> bool:
        """Returns whether a stop signal has arrived since the tasks ended."""
        return any(signum in _STOP_SIGNALS for signum in self._received)

    def _drain(self) -> None:
        """Waits until the tasks' remaining output is written, or a stop signal arrives."""
        # Without a log, a pager such as `less` has the only copy.
        give_up_at = math.inf if self.relay.log is None else self.clock() + _GRACE_SECONDS
        while not self.relay.close(_POLL_SECONDS) and self.clock() < give_up_at:
            if give_up_at == math.inf and (self._received or self._stopped_by is not None):
                give_up_at = self.clock() + self._grace_seconds
        if self.relay.log is not None and (unread := self.relay.console.queue.queued_bytes):
            notice = f"dropped at least {unread:,} bytes of unread output; this log has them"
            self.relay.log.write("launcher", [notice.encode()])

    @contextlib.contextmanager
    def _collect_signals(self) -> Iterator[None]:
        """Installs signal handlers that only record signals, for the main loop to handle."""
        changing = (_MORE, _FEWER) if self.first_workers else ()
        previous = {
            signum: signal.signal(signum, lambda number, _: self._received.append(number))
            for signum in (*_STOP_SIGNALS, *changing)
            # Under nohup, SIGHUP must stay ignored.
            if signum != signal.SIGHUP or signal.getsignal(signum) != signal.SIG_IGN
        }
        try:
            yield
        finally:
            for signum, handler in previous.items():
                signal.signal(signum, handler)
