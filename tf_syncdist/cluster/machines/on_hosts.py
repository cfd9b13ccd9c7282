"""Runs a job on several machines: looks at them all, then starts its tasks there."""

import contextlib
import functools
import os
import secrets
import sys
from collections.abc import Callable, Iterator, Sequence
from concurrent import futures
from pathlib import Path

from absl import flags

from tf_syncdist.cluster.child_process import guard
from tf_syncdist.cluster.common_seed import SEED_VARIABLE
from tf_syncdist.cluster.launcher.arguments import LaunchError, check_arguments, workers
from tf_syncdist.cluster.launcher.environment import shared_environment, tf_config
from tf_syncdist.cluster.launcher.launcher import LaunchedJob, Task, free_page_port
from tf_syncdist.cluster.launcher.relay import Relay
from tf_syncdist.cluster.machines import boot, certificates, copies, hosts, readiness, survey
from tf_syncdist.cluster.machines.additions import Additions
from tf_syncdist.cluster.machines.channel import LostError
from tf_syncdist.cluster.machines.hosts import Host
from tf_syncdist.cluster.machines.machine import Machine
from tf_syncdist.cluster.machines.readiness import Obstacle
from tf_syncdist.cluster.machines.variables import passed_on
from tf_syncdist.cluster.ports import ANY_HOST, STATUS_PORT_VARIABLE

_PAGE_SECONDS = 10.0


def script_of(command: Sequence[str]) -> str:
    """Returns the file that a command runs, if it is one below this directory or has a path."""
    if command[0] != "-m":
        path = Path(command[0])
        return str(path / "__main__.py" if path.is_dir() else path)
    module = Path(*command[1].split("."))
    return next(
        (str(p) for p in (module.with_suffix(".py"), module / "__main__.py") if p.is_file()), ""
    )


ServePage = Callable[[int, Callable[[str], tuple[str, str, int]]], str]


def launch(command: Sequence[str], options: flags.FlagValues, serve_page: ServePage) -> int:
    """Runs a job on the machines that `--hosts` names; see `launcher.launch`.

    Args:
        command: The script and its arguments.
        options: The flags of `launch`.
        serve_page: Shows the job's page on this machine, given a port and how to ask for it.

    Returns:
        The exit status; 2 if something is missing on a machine, which is then said.
    """
    first_workers, num_workers = workers(options.num_workers)
    named = _with_workers(hosts.parse(options.hosts), num_workers)
    check_arguments(command, sum(host.workers for host in named), options.grace_seconds)
    page_port = free_page_port(options.status_port)
    # The folder of this package is among them where it is not installed.
    variables, warning = shared_environment(passed_on(os.environ, options.env))
    wanted = _wanted(command, options.copy)
    with contextlib.ExitStack() as until_the_end:

        def connect(named: Sequence[Host], num_ps: int = 0) -> tuple[list[Machine], list[Obstacle]]:
            found: list[Machine] = []
            until_the_end.callback(_close, found)
            found.extend(Machine(host, wanted, variables) for host in named)
            for number, machine in enumerate(found):
                own_ps = len(range(number, num_ps, len(found)))
                machine.ask_for(own_ps, options.gpus_per_worker)
            return found, survey.look_at(found, wanted)

        try:
            machines, obstacles = connect(named, options.num_ps)
        except (LostError, futures.TimeoutError) as error:
            raise LaunchError(
                "Expected all machines to stay connected until the job begins. Received: "
                f"{str(error) or 'no answer'}. Try again."
            ) from None
        if obstacles:
            print(f"The job was not started.\n\n{readiness.table(obstacles)}", file=sys.stderr)
            return 2
        files = certificates.make(machine.address for machine in machines)
        common = {
            "TF_SYNCDIST_TOKEN": certificates.token(),
            SEED_VARIABLE: os.environ.get(SEED_VARIABLE) or secrets.token_hex(8),
        }
        for machine in machines:
            machine.begin(machines, files, common)
        relay = until_the_end.enter_context(contextlib.closing(Relay(options.filter_tf_startup)))
        for line in filter(None, (warning, *_lines(machines))):
            relay.say(line)
        tasks = _make_tasks(command, machines, options.num_ps, bool(page_port))
        if page_port:
            url = serve_page(page_port, functools.partial(_ask_for_page, machines[0]))
            relay.say(f"the job's page is at {url}")

        def join(machine: Machine) -> list[Task]:
            machine.begin(machines, files, common)
            return _make_later_tasks(command, machine, machines, tasks)

        def news() -> Iterator[str]:
            yield from additions.take(job.add)
            for machine in machines:
                yield from machine.news()

        additions = Additions(options.hosts, machines, connect, join)
        watchdog = until_the_end.enter_context(guard())
        job = LaunchedJob(tasks, relay, watchdog, options, first_workers, news=news)
        job.look_for_more = additions.look
        return job.run()


def _wanted(command: Sequence[str], is_copied: bool) -> readiness.Wanted:
    """Returns what this machine has, and the others need, too."""
    directory, script = os.getcwd(), script_of(command)
    # Not where tasks would find the package: that is compared with this one.
    source = boot.digest(str(Path(boot.__file__).parents[2]))
    return readiness.Wanted(
        found={**boot.look(directory, script), "source": source},
        interpreter=sys.executable,
        prefix=sys.prefix if sys.prefix != sys.base_prefix else "",
        directory=directory,
        script=script,
        copied=copies.folder_of(script) if is_copied else "",
    )


def _close(machines: Sequence[Machine]) -> None:
    for machine in machines:
        machine.channel.end()
    for machine in machines:
        machine.close()


def _ask_for_page(machine: Machine, path: str) -> tuple[str, str, int]:
    port = machine.prepared["ports"][-1]
    try:
        call = machine.channel.ask("get", address=machine.address, port=port, path=path)
        answer = call.result(_PAGE_SECONDS)
        why = answer.get("objection", "")
    except (LostError, futures.TimeoutError) as error:
        answer, why = {}, str(error)
    if "page" in answer:
        text, content_type, status = answer["page"]
        return text, content_type, status
    return f"The job's page on {machine.host.name} does not answer: {why}\n", "text/plain", 502


def _lines(machines: Sequence[Machine]) -> Iterator[str]:
    for machine in machines:
        for line in machine.prepared["lines"]:
            yield f"{machine.host.name}: {line}"


def _with_workers(named: Sequence[hosts.Host], num_workers: int) -> Sequence[hosts.Host]:
    """Returns the machines that run so many workers, or all of them for 0."""
    given = sum(host.workers for host in named)
    if num_workers > given:
        raise LaunchError(
            f"Expected machines for {num_workers} workers. Received: machines for {given}. Write "
            f"how many each of them runs, as in --hosts={named[0].destination}:2."
        )
    return named if num_workers in (0, given) else list(_first(named, num_workers))


def _first(named: Sequence[hosts.Host], left: int) -> Iterator[hosts.Host]:
    for host in named:
        if left > 0:
            yield host._replace(workers=min(left, host.workers))
        left -= host.workers


def _make_tasks(
    command: Sequence[str], machines: Sequence[Machine], num_ps: int, has_page: bool
) -> list[Task]:
    ports = [iter(machine.prepared["ports"]) for machine in machines]
    places = {
        "worker": [n for n, machine in enumerate(machines) for _ in range(machine.host.workers)],
        "ps": [index % len(machines) for index in range(num_ps)],
    }
    addresses = {
        name: [_join(machines[number].address, next(ports[number])) for number in there]
        for name, there in places.items()
    }
    variables = [own for machine in machines for own in machine.prepared["variables"]]
    # The task that has the first service, or starts it. Both are on the first machine.
    with_page = ("ps" if num_ps else "worker", 0)
    page_port = machines[0].prepared["ports"][-1] if has_page else 0
    tasks = []
    for name, there in places.items():
        for index, number in enumerate(there):
            prepared = machines[number].prepared
            host, _, port = addresses[name][index].rpartition(":")
            env = {
                "TF_CONFIG": tf_config(name, index, addresses["worker"], addresses["ps"]),
                STATUS_PORT_VARIABLE: str(page_port if (name, index) == with_page else 0),
            }
            if name == "worker":
                env |= variables[index]
                own_command = [prepared["python"], *command]
            else:
                own_command = [*prepared["service"], f"--port={port}", f"--host={ANY_HOST}"]
            place = machines[number]
            tasks.append(Task(name, index, own_command, env, int(port), host=host, place=place))
    return tasks


def _make_later_tasks(
    command: Sequence[str], machine: Machine, machines: Sequence[Machine], first: Sequence[Task]
) -> list[Task]:
    """Returns the workers of a machine that comes later, which ask the first ones for places."""
    before = sum(other.host.workers for other in machines if other is not machine)
    addresses = ",".join(task.address for task in first)
    prepared, host, tasks = machine.prepared, machine.address, []
    for place, own in enumerate(prepared["variables"]):
        env = {**own, "TF_SYNCDIST_JOIN": addresses}
        port, own_command = prepared["ports"][place], [prepared["python"], *command]
        index = before + place
        tasks.append(Task("worker", index, own_command, env, port, host=host, place=machine))
    return tasks


def _join(address: str, port: int) -> str:
    return f"[{address}]:{port}" if ":" in address else f"{address}:{port}"
