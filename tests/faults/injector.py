"""Faults as data: what happens to which process of a job, and in which round.

    Faults().kill(worker=1, at_round=7).restart(after_seconds=0.5).stop(worker=2, at_round=9)

They are given to a `FaultyJob` (see `jobs.py`), which asks them what is due.
"""

from collections.abc import Callable
from typing import NamedTuple

KILL, KILL_CHILD, STOP, CUT, RESET = "kill", "kill_child", "stop", "cut", "reset"
END_CHILD = "end_child"


class Fault(NamedTuple):
    """One thing that happens to one task.

    Args:
        action: `KILL` (SIGKILL), `KILL_CHILD` or `END_CHILD` (SIGKILL or SIGTERM to the processes
            that it has started), `STOP` (SIGSTOP, later SIGCONT), `CUT` (its network forwards
            nothing for a while) or `RESET` (its connections break).
        task: "worker 1" or "ps 0".
        at_round: Happens as soon as the task has done so many rounds; a `ps` task has done as many
            as the worker that is furthest.
        seconds: How long a task is stopped or cut off.
        restart_seconds: How long after being killed it is started again; `None` for never.
        spare: How many other workers must be sound; until they are, nothing happens.
    """

    action: str
    task: str
    at_round: int
    seconds: float = 0.0
    restart_seconds: float | None = None
    spare: int = 0


class View(NamedTuple):
    """What is known of a job when faults are chosen.

    Args:
        rounds: How many rounds each running task has done; a task that has not joined yet is not
            in it.
        sound: The workers that run undisturbed and are not behind.
        services: The `ps` tasks that run undisturbed.
    """

    rounds: dict[str, int]
    sound: frozenset[str]
    services: frozenset[str]


class Faults:
    """Faults at certain rounds; every method but `sparing` adds one. All return the object."""

    def __init__(self) -> None:
        self.planned: list[Fault] = []
        self._left: list[Fault] | None = None

    def kill(self, *, at_round: int, worker: int | None = None, ps: int | None = None) -> Faults:
        """Kills a task, for good unless `restart` follows."""
        return self._add(Fault(KILL, _task(worker, ps), at_round))

    def kill_child(self, *, worker: int, at_round: int) -> Faults:
        """Kills what a worker has started, such as the service."""
        return self._add(Fault(KILL_CHILD, _task(worker, None), at_round))

    def end_child(self, *, worker: int, at_round: int) -> Faults:
        """Asks what a worker has started to end, as `kill` does."""
        return self._add(Fault(END_CHILD, _task(worker, None), at_round))

    def restart(self, *, after_seconds: float = 0.3) -> Faults:
        """Starts the task that was killed last again."""
        assert self.planned and self.planned[-1].action == KILL, "a restart follows a kill"
        self.planned[-1] = self.planned[-1]._replace(restart_seconds=after_seconds)
        return self

    def sparing(self, workers: int) -> Faults:
        """Lets the last fault wait until so many other workers are sound."""
        self.planned[-1] = self.planned[-1]._replace(spare=workers)
        return self

    def stop(
        self, *, at_round: int, seconds: float, worker: int | None = None, ps: int | None = None
    ) -> Faults:
        """Stops a task as a debugger does, and lets it go on after some time."""
        return self._add(Fault(STOP, _task(worker, ps), at_round, seconds))

    def cut(self, *, worker: int, at_round: int, seconds: float) -> Faults:
        """Cuts a worker off from the service for some time."""
        return self._add(Fault(CUT, _task(worker, None), at_round, seconds))

    def reset(self, *, worker: int, at_round: int) -> Faults:
        """Breaks a worker's connections to the service."""
        return self._add(Fault(RESET, _task(worker, None), at_round))

    def _add(self, fault: Fault) -> Faults:
        self.planned.append(fault)
        return self

    # What a job asks.

    @property
    def is_over(self) -> bool:
        """Whether everything has happened."""
        return self._left is not None and not self._left

    def due(self, view: View) -> list[Fault]:
        """Returns the faults that are to happen now; each is returned once."""
        if self._left is None:
            self._left = list(self.planned)
        front = max(view.rounds.values(), default=-1)
        due: list[Fault] = []
        for fault in self._left:
            # A second fault of a task waits until the first one has been seen to, and a worker to
            # which something happens now does not count as one that is left.
            struck = {d.task for d in due}
            done = front if fault.task in view.services else view.rounds.get(fault.task, -1)
            spared = len(view.sound - struck - {fault.task}) >= fault.spare
            if done >= fault.at_round and spared and fault.task not in struck:
                due.append(fault)
        self._left = [f for f in self._left if f not in due]
        return due


class Agenda:
    """What is to be done later, such as starting again what was killed."""

    def __init__(self) -> None:
        self._entries: list[tuple[float, Callable[[], None]]] = []

    def add(self, at: float, act: Callable[[], None]) -> None:
        """Notes what is to be done, and when."""
        self._entries.append((at, act))

    def due(self, now: float) -> list[Callable[[], None]]:
        """Returns what is to be done now; each is returned once.

        The clock is read once, by the caller: what became due between two readings would be
        neither returned nor kept.
        """
        due = [act for at, act in self._entries if at <= now]
        self._entries = [(at, act) for at, act in self._entries if at > now]
        return due


def _task(worker: int | None, ps: int | None) -> str:
    assert (worker is None) != (ps is None), "a fault happens to a worker or to a ps task"
    return f"ps {ps}" if worker is None else f"worker {worker}"
