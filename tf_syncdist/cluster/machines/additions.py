"""Machines that are added to the file of `--hosts` while an elastic job runs."""

import queue
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent import futures

from tf_syncdist.cluster.launcher.arguments import LaunchError
from tf_syncdist.cluster.launcher.launcher import Task
from tf_syncdist.cluster.machines import hosts, readiness
from tf_syncdist.cluster.machines.channel import LostError
from tf_syncdist.cluster.machines.hosts import Host
from tf_syncdist.cluster.machines.machine import Machine
from tf_syncdist.cluster.machines.readiness import Obstacle


class Additions:
    """Connects to new machines without holding up the launcher.

    Args:
        named: What `--hosts` says.
        machines: Those that the job has. New ones come to this list when they are ready.
        connect: Returns machines and what is missing on them; see `survey.look_at`.
        make_tasks: Returns the workers of a new machine.
    """

    def __init__(
        self,
        named: str,
        machines: list[Machine],
        connect: Callable[[Sequence[Host]], tuple[list[Machine], list[Obstacle]]],
        make_tasks: Callable[[Machine], list[Task]],
    ) -> None:
        self._named, self._machines = named, machines
        self._connect, self._make_tasks = connect, make_tasks
        self._answers: queue.SimpleQueue[list[Machine] | str] = queue.SimpleQueue()
        self._thread: threading.Thread | None = None

    def look(self) -> bool:
        """Begins to look for new machines; returns whether there are any."""
        if self._thread is not None and self._thread.is_alive():
            return True
        known = {machine.host.destination for machine in self._machines}
        try:
            new = [host for host in hosts.parse(self._named) if host.destination not in known]
        except LaunchError as error:
            self._answers.put(str(error))
            return True
        if new:
            self._thread = threading.Thread(target=self._run, args=(new,), daemon=True)
            self._thread.start()
        return bool(new)

    def take(self, add: Callable[[Sequence[Task]], None]) -> Iterator[str]:
        """Starts the workers of machines that are ready, and yields what there is to say."""
        while not self._answers.empty():
            found = self._answers.get()
            if isinstance(found, str):
                yield found
                continue
            for machine in found:
                self._machines.append(machine)
                tasks = self._make_tasks(machine)
                yield f"{machine.host.name} takes part with {' and '.join(t.name for t in tasks)}"
                add(tasks)

    def _run(self, new: Sequence[Host]) -> None:
        machines: list[Machine] = []
        try:
            machines, obstacles = self._connect(new)
            why = f"No machine was added.\n\n{readiness.table(obstacles)}" if obstacles else ""
        except (LostError, LaunchError, futures.TimeoutError) as error:
            why = f"No machine was added: {str(error) or 'no answer'}"
        if why:
            for machine in machines:
                machine.close()
        self._answers.put(why or machines)
