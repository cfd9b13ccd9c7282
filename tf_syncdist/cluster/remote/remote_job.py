"""Runs a job on the hosts of `--hosts` or `--hostfile`, and those of `--ps_hosts`."""

import contextlib
import functools
import math
import os
import secrets
from collections.abc import Callable, Iterator, Sequence

from absl import flags

from tf_syncdist.cluster.child_process import guard
from tf_syncdist.cluster.common_seed import SEED_VARIABLE
from tf_syncdist.cluster.job_secrets import TOKEN_VARIABLE, job_token, new_link_key
from tf_syncdist.cluster.launcher import call_files
from tf_syncdist.cluster.launcher.arguments import LaunchError, check_arguments, workers
from tf_syncdist.cluster.launcher.job_observer import JobObserver, RunningJob
from tf_syncdist.cluster.launcher.launcher import LaunchedJob, free_page_port
from tf_syncdist.cluster.launcher.open_files import reserve_open_files
from tf_syncdist.cluster.launcher.relay import Relay
from tf_syncdist.cluster.launcher.task import Task
from tf_syncdist.cluster.machine_gpus import VISIBLE_VARIABLE
from tf_syncdist.cluster.ports import STATUS_PROXY_VARIABLE
from tf_syncdist.cluster.remote import addresses, certificates, host_list, remote_tasks, variables
from tf_syncdist.cluster.remote.additions import Additions
from tf_syncdist.cluster.remote.download import Download
from tf_syncdist.cluster.remote.failed_checks import abbreviate
from tf_syncdist.cluster.remote.files.project import Project
from tf_syncdist.cluster.remote.host_list import HostList, HostSpec
from tf_syncdist.cluster.remote.host_monitor import HostMonitor
from tf_syncdist.cluster.remote.preflight import Preflight, PreflightError
from tf_syncdist.cluster.remote.ps_hosts import add_ps_hosts
from tf_syncdist.cluster.remote.remote_host import RemoteHost
from tf_syncdist.cluster.remote.ssh.channel import HostLostError
from tf_syncdist.cluster.remote.status_proxy import StatusProxy

NOT_STARTED_STATUS = 2

_MAX_TIMEOUT_SECONDS = 7 * 24 * 3600

ServePage = Callable[[int, str, str, Callable[[str], tuple[str, str, int]]], str]
"""Serves the status page, given its port, the token, the link's key and a function that fetches a
path; returns its link."""


def launch(
    command: Sequence[str], options: flags.FlagValues, serve_page: ServePage, observer: JobObserver
) -> int:
    """Checks the hosts, runs the job on them, and waits for its end.

    Args:
        command: The script and its arguments.
        options: The flags of `launch`.
        serve_page: Serves the status page.
        observer: Follows the job.

    Returns:
        The exit status, as for `launcher.launch`; `NOT_STARTED_STATUS` if a preflight check failed.
    """
    listed = _read_hosts(options)
    first_workers, num_workers = workers(options.num_workers)
    specs = _limit_workers(listed.hosts, num_workers)
    check_arguments(command, sum(spec.workers for spec in specs), options.grace_seconds)
    _check_options(options)
    specs, ps_warnings = add_ps_hosts(specs, options.ps_hosts, options.num_ps, bool(first_workers))
    num_ps = options.num_ps or sum(spec.ps_tasks for spec in specs)
    reserve_open_files(sum(spec.workers for spec in specs) + num_ps, len(specs))
    page_port = free_page_port(options, sum(spec.workers for spec in specs))
    project = Project.of(command, options.workdir)
    if options.copy:
        project.check_copyable()
    certificates.check_openssl()
    with (
        contextlib.closing(Relay(options.filter_tf_startup, log=observer.log)) as relay,
        contextlib.closing(Preflight(project, options, relay.say)) as preflight,
        guard() as watchdog,
    ):
        for warning in (*listed.warnings, *ps_warnings):
            relay.say(warning)
        try:
            hosts = preflight.admit(specs)
        except (PreflightError, HostLostError) as error:
            summary = f"the job was not started:\n{error}"
            relay.say(summary)
            observer.on_end(NOT_STARTED_STATUS, summary)
            return NOT_STARTED_STATUS
        files = certificates.make(host.address for host in hosts) | call_files.shared_files()
        shared = {
            TOKEN_VARIABLE: job_token(),
            SEED_VARIABLE: os.environ.get(SEED_VARIABLE) or secrets.token_hex(8),
            STATUS_PROXY_VARIABLE: "1",
        }
        # `tf-syncdist status` reads the page as well.
        tasks = remote_tasks.initial_tasks(hosts, project, bool(page_port or observer.log))
        for host in hosts:
            host.join_job(hosts, files, shared)
            for line in _describe_host(host, tasks):
                relay.say(line)
        if _hides_gpu_choice(hosts, options):
            relay.say(
                f"{VISIBLE_VARIABLE} is not forwarded to other hosts; add "
                f"--env={VISIBLE_VARIABLE} if it should be"
            )
        proxy = StatusProxy(hosts)
        link = ""
        if page_port:
            link = serve_page(page_port, shared[TOKEN_VARIABLE], new_link_key(), proxy.fetch)
            relay.say(f"the status page is at {link}")
        additions = Additions(functools.partial(_read_hosts, options), preflight, hosts, relay.say)
        monitor = HostMonitor(hosts, options.host_timeout_seconds)

        def poll_hosts() -> Iterator[str]:
            for host in additions.poll():
                first_index = sum(other.spec.workers for other in hosts)
                joining = remote_tasks.joining_workers(host, project, first_index, tasks)
                hosts.append(host)
                host.join_job(hosts, files, shared)
                yield from _describe_host(host, joining)
                job.add(joining)
            yield from monitor.poll()

        job = LaunchedJob(tasks, relay, watchdog, options, first_workers, on_end=observer.on_end)
        job.news, job.look_for_more = poll_hosts, additions.connect
        if options.copy and options.fetch:
            job.fetch = Download(project, relay.say).run
        observer.on_start(RunningJob(job.tasks, link, proxy.fetch), relay.console)
        return job.run()


def _read_hosts(options: flags.FlagValues) -> HostList:
    if options.hostfile is None:
        return host_list.parse_hosts(options.hosts)
    if options.hosts is not None:
        raise LaunchError(
            f"--hosts cannot be combined with --hostfile. Received: hosts={options.hosts}, "
            f"hostfile={options.hostfile}. Remove one of the two."
        )
    return host_list.parse_hostfile(options.hostfile)


def _check_options(options: flags.FlagValues) -> None:
    for name in ("start_timeout_seconds", "host_timeout_seconds"):
        seconds = options[name].value
        if math.isnan(seconds) or seconds > _MAX_TIMEOUT_SECONDS:
            raise LaunchError(
                f"--{name} must be at most {_MAX_TIMEOUT_SECONDS} (a week). Received: "
                f"{name}={seconds}. Choose a smaller number."
            )


def _limit_workers(specs: Sequence[HostSpec], num_workers: int) -> list[HostSpec]:
    """Returns the first hosts that together run `num_workers` workers; 0 stands for all."""
    available = sum(spec.workers for spec in specs)
    if num_workers > available:
        raise LaunchError(
            f"--num_workers must not exceed the {available} workers of the listed hosts. Received: "
            f"num_workers={num_workers}. Give each host its number of workers, as in "
            "--hosts=gpu-1:2."
        )
    remaining = num_workers or available
    limited = []
    for spec in specs:
        if remaining > 0:
            limited.append(spec._replace(workers=min(remaining, spec.workers)))
        remaining -= spec.workers
    return limited


def _describe_host(host: RemoteHost, tasks: Sequence[Task]) -> Iterator[str]:
    names = abbreviate([task.name for task in tasks if task.place is host])
    interface = addresses.interface_of(host)
    yield f"{host.name} runs {names} at {host.address}" + (f" ({interface})" if interface else "")
    for note in (*host.notes, *host.prepared.gpu_notes):
        yield f"{host.name}: {note}"
    gpus = host.prepared.gpu_count
    if gpus > host.spec.workers:
        yield (
            f"{host.name} has {gpus} GPUs; for one worker per GPU, list it as "
            f"'{host.spec.destination} slots={gpus}'"
        )


def _hides_gpu_choice(hosts: Sequence[RemoteHost], options: flags.FlagValues) -> bool:
    """Returns whether the user has chosen GPUs with a variable that some hosts do not receive."""
    is_forwarded = VISIBLE_VARIABLE in variables.forwarded(os.environ, options.env)
    is_set = VISIBLE_VARIABLE in os.environ
    has_remote_workers = any(host.spec.workers and not host.is_local for host in hosts)
    return is_set and not is_forwarded and has_remote_workers
