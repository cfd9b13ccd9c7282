"""Time, threads and chance of a simulated job: one real thread, and all follows from a seed.

A greenlet stands for a thread of a process. It runs until it waits for something. What is to happen
later stands in a heap.
"""

import errno
import heapq
import queue
import random
import threading
import time
import types
from collections.abc import Callable, Iterable
from typing import Any

import greenlet

_FREE = threading.RLock()


class Process:
    """What can be killed or suspended, with all its threads.

    Args:
        name: For the log.
        host: The number of the machine that it runs on.
        clock_offset: What its monotonic clock shows beyond the time of the world.

    Attributes:
        is_alive: Whether it has not been killed and has not ended.
        suspended_until: When its threads have a turn again.
        busy_until: Until when it uses CPU time nevertheless, because a long call holds its GIL.
        on_end: Called when it ends, by what the system would do then.
        prints: Whether its output can be written.
        may_fail: Whether it is right that it ends with an error.
    """

    def __init__(self, name: str, host: int, clock_offset: float = 0.0) -> None:
        self.name, self.host = name, host
        self.is_alive = True
        self.suspended_until = self.busy_until = 0.0
        self.clock_offset = clock_offset
        self.on_end: list[Callable[[], None]] = []
        self.prints, self.may_fail = True, False

    def end(self) -> None:
        """Ends the process: none of its threads has a turn any more."""
        if self.is_alive:
            self.is_alive = False
            for act in self.on_end:
                act()


class _Sleeper:
    """A thread that waits until it is woken or its time is over, whichever comes first."""

    __slots__ = ("_process", "_thread", "_world", "is_awake", "was_told")

    def __init__(self, world: World) -> None:
        self._world, self._process = world, world.process
        self._thread = greenlet.getcurrent()
        self.is_awake = self.was_told = False

    def wake(self) -> None:
        if not self.is_awake:
            self.is_awake = self.was_told = True
            self._world.at(0.0, self._thread.switch, self._process)

    def time_out(self) -> None:
        if not self.is_awake:
            self.is_awake = True
            self._thread.switch()


class World:
    """Runs what happens, in the order of its time.

    Args:
        seed: From which all chance follows.

    Attributes:
        now: The time, in seconds.
        process: Whose turn it is; `None` for what belongs to no process.
        trace: If set to a list, receives a line for each message and log line; see `digest.py`.
        errors: What ended threads that were not killed, each with the name of its process.
    """

    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.now = 0.0
        self.process: Process | None = None
        self.errors: list[tuple[str, BaseException]] = []
        self.trace: list[str] | None = None
        self.log: list[tuple[float, str, str]] = []
        self._processes: dict[int, Process] = {}
        self._cpu_seconds: dict[int, float] = {}
        # Each with when it happens, when it was due, and a number that no other has.
        self._events: list[tuple[float, float, int, Callable[[], object], Process | None]] = []
        self._count = 0
        self._hub = greenlet.getcurrent()
        self._threads: dict[greenlet.greenlet, None] = {}
        self._is_over = self._is_closed = False
        # What programs find in place of the modules of these names.
        self.time = types.SimpleNamespace(
            monotonic=self.monotonic,
            process_time=lambda: 0.0,
            sleep=self.sleep,
            time=lambda: 1e9 + self.now,
            gmtime=time.gmtime,
            strftime=time.strftime,
        )
        self.threading = types.SimpleNamespace(
            Lock=lambda: Condition(self),
            RLock=lambda: Condition(self),
            Condition=lambda lock=None: Condition(self),
            Event=lambda: Event(self),
            Thread=lambda **kwargs: Thread(self, **kwargs),
            Timer=lambda seconds, target, args: Timer(self, seconds, target, args),
            main_thread=lambda: types.SimpleNamespace(is_alive=lambda: True),
            current_thread=lambda: getattr(greenlet.getcurrent(), "owner", None),
        )
        self.queue = types.SimpleNamespace(SimpleQueue=lambda: Queue(self), Empty=queue.Empty)

    def say(self, who: str, text: str) -> None:
        """Adds a line to the log."""
        self.log.append((self.now, who, text))
        self.record(who, text)

    def record(self, *event: object) -> None:
        """Adds an event to the trace, if one is kept."""
        if self.trace is not None:
            self.trace.append(f"{self.now!r} {event!r}")

    def printer(self, process: Process) -> Callable[[str], None]:
        """Returns what writes a line for a process, if its output can be written."""

        def write(text: str) -> None:
            if not process.prints:
                raise OSError(errno.ENOSPC, "No space left on device")
            self.say(process.name, text)

        return write

    def at(self, delay: float, act: Callable[[], object], process: Process | None = None) -> None:
        """Lets something happen after some seconds, unless its process has ended by then."""
        self._count += 1
        when = self.now + delay
        heapq.heappush(self._events, (when, when, self._count, act, process))

    def run(self, seconds: float) -> None:
        """Lets time pass until `stop` is called, at most so many seconds."""
        end = self.now + seconds
        self._is_over = False
        events = self._events
        while events and not self._is_over:
            when, due, number, act, process = heapq.heappop(events)
            if when > end:
                break
            if process is not None:
                if not process.is_alive:
                    continue
                if process.suspended_until > when:
                    # What comes meanwhile keeps its order, also if it is suspended again.
                    later = (process.suspended_until, due, number, act, process)
                    heapq.heappush(events, later)
                    continue
            self.now = when
            self.process = process
            act()

    def stop(self) -> None:
        """Lets `run` return."""
        self._is_over = True

    def fail(self, error: BaseException) -> None:
        """Ends all with an error of the process whose turn it is."""
        self.errors.append((self.process.name if self.process else "nobody", error))
        self.stop()

    def close(self) -> None:
        """Ends all threads that are left; what they still do has no effect."""
        self._is_closed = True
        for process in {thread.process: None for thread in self._threads if thread.process}:
            process.is_alive = False
        for thread in list(self._threads):
            if thread:
                thread.throw()
        self._events.clear()

    # For threads.

    def start(self, target: Callable[[], object], process: Process | None) -> greenlet.greenlet:
        """Starts a thread of a process."""

        def live() -> None:
            try:
                target()
            except greenlet.GreenletExit:
                pass
            except BaseException as e:  # noqa: BLE001 - the job's result tells of it
                if process and process.may_fail and not isinstance(e, AssertionError):
                    self.say(process.name, f"ends with {type(e).__name__}: {e}")
                    process.end()
                elif process is None or process.is_alive:
                    self.fail(e)
            finally:
                self._threads.pop(thread, None)

        thread = greenlet.greenlet(live, self._hub)
        thread.process = process
        self._threads[thread] = None
        self.at(0.0, thread.switch, process)
        return thread

    def monotonic(self) -> float:
        """Returns what the clock of the present process shows."""
        return self.now + (self.process.clock_offset if self.process is not None else 0.0)

    def getpid(self) -> int:
        """Returns the ID of the present process."""
        pid = next((pid for pid, one in self._processes.items() if one is self.process), None)
        pid = pid or len(self._processes) + 1
        self._processes[pid] = self.process
        return pid

    def cpu_seconds_of(self, pid: int) -> float | None:
        """Returns a clock that stands still while a process is suspended."""
        process = self._processes[pid]
        if not process.busy_until <= self.now < process.suspended_until:
            self._cpu_seconds[pid] = self.now
        return self._cpu_seconds.get(pid, 0.0) if process.is_alive else None

    def sleep(self, seconds: float) -> None:
        """Lets the present thread wait."""
        self.at(max(0.0, seconds), greenlet.getcurrent().switch, self.process)
        self.switch()

    def preempt(self, seconds: float) -> None:
        """Gives other threads a turn, as an operating system may do at any time."""
        if greenlet.getcurrent() is not self._hub:
            self.sleep(seconds)

    def switch(self) -> None:
        """Gives the turn to others, until something switches back to the present thread."""
        if self._is_closed and greenlet.getcurrent() is not self._hub:
            raise greenlet.GreenletExit
        self._hub.switch()


class Condition:
    """A condition and its lock. Threads take turns only where they wait, so the lock is free."""

    # They do nothing on the one real thread that there is, faster than any function in Python.
    __enter__ = staticmethod(_FREE.__enter__)
    __exit__ = staticmethod(_FREE.__exit__)

    def __init__(self, world: World) -> None:
        self._world = world
        self._waiting: list[_Sleeper] = []

    def acquire(self, *_: object, **__: object) -> bool:
        return True

    def release(self) -> None:
        pass

    def notify_all(self) -> None:
        waiting, self._waiting = self._waiting, []
        for sleeper in waiting:
            sleeper.wake()

    notify = notify_all

    def wait(self, timeout: float | None = None) -> bool:
        sleeper = _Sleeper(self._world)
        self._waiting.append(sleeper)
        if timeout is not None:
            self._world.at(max(0.0, timeout), sleeper.time_out, self._world.process)
        self._world.switch()
        if not sleeper.was_told:
            self._waiting.remove(sleeper)
        return sleeper.was_told

    def wait_for(self, there: Callable[[], Any], timeout: float | None = None) -> Any:
        end = None if timeout is None else self._world.now + timeout
        while not (found := there()) and (end is None or self._world.now < end):
            self.wait(None if end is None else end - self._world.now)
        return found


class Event(Condition):
    """An event of `threading`."""

    def __init__(self, world: World) -> None:
        super().__init__(world)
        self._is_set = False

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        self.notify_all()

    def clear(self) -> None:
        self._is_set = False

    def wait(self, timeout: float | None = None) -> bool:
        if not self._is_set:
            super().wait(timeout)
        return self._is_set


class Queue:
    """A queue for threads."""

    def __init__(self, world: World) -> None:
        self._items: list[Any] = []
        self._changed = Condition(world)

    def empty(self) -> bool:
        return not self._items

    def put(self, item: Any) -> None:
        self._items.append(item)
        self._changed.notify_all()

    def get(self, block: bool = True, timeout: float | None = None) -> Any:
        if not self._items and block:
            self._changed.wait_for(lambda: self._items, timeout)
        if not self._items:
            raise queue.Empty
        return self._items.pop(0)

    def get_nowait(self) -> Any:
        return self.get(block=False)


class Thread:
    """A thread of the process that makes it."""

    def __init__(
        self,
        world: World,
        target: Callable[..., object],
        args: tuple = (),
        name: str = "",
        daemon: bool = True,
    ) -> None:
        self._world, self._target, self._args = world, target, args
        self._ended = Event(world)

    def start(self) -> None:
        self._world.start(self._run, self._world.process).owner = self

    def _run(self) -> None:
        try:
            self._target(*self._args)
        finally:
            self._ended.set()

    def is_alive(self) -> bool:
        return not self._ended.is_set()

    def join(self, timeout: float | None = None) -> None:
        self._ended.wait(timeout)


class Timer(Thread):
    """A thread that calls a function after some seconds, unless it is cancelled."""

    def __init__(self, world: World, seconds: float, target: Callable, args: tuple) -> None:
        cancelled = Event(world)
        self.cancel = cancelled.set
        super().__init__(world, lambda: cancelled.wait(seconds) or target(*args))


class Pool:
    """A pool of threads."""

    def __init__(self, world: World) -> None:
        self._world = world

    def __enter__(self) -> Pool:
        return self

    def __exit__(self, *_: object) -> None:
        pass

    def map(self, function: Callable[[Any], Any], given: Iterable[Any]) -> list[Any]:
        found: dict[int, Any] = {}

        def work(number: int, one: Any) -> None:
            found[number] = function(one)

        threads = [Thread(self._world, work, pair) for pair in enumerate(given)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        return [found[number] for number in range(len(threads))]
