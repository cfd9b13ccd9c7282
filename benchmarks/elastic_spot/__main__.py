"""Replays on hosts when spot machines came and went, and measures how much of their time is used.

    python -m benchmarks.elastic_spot --trace=us-east-1f_v100_1.json --first_hour=163

Every host is a network namespace with a worker, whose steps sleep for as long as they would
compute. A preempted worker receives SIGTERM before its host is removed. A joining worker has
imported TensorFlow before: that takes as long here however fast the trace is replayed. So a host
counts from when its worker asks for the job until it gets the signal. "used" is how long one host
would compute for the steps that were done, by how long hosts were there. Needs root.
"""

from __future__ import annotations

import functools
import pathlib
import random
import signal
import sys
import tempfile
import time
from collections.abc import Sequence

from absl import app, flags

from benchmarks.common import quick
from benchmarks.elastic.jobs import Worker, steps_between
from benchmarks.elastic_spot import spot_traces
from benchmarks.hosts.namespaces import Hosts, why_not

_TRACE = flags.DEFINE_multi_string("trace", [], "Files; see spot_traces.py.")
_FIRST_HOUR = flags.DEFINE_float("first_hour", 0.0, "Where in the trace it begins.")
_HOURS = flags.DEFINE_float("hours", 0.8, "How much of it is replayed.")
_SPEEDUP = flags.DEFINE_float("speedup", 20.0, "How many times as fast.")
_HOSTS = flags.DEFINE_integer("num_hosts", 4, "Hosts.", lower_bound=2)
_PIECES = flags.DEFINE_integer("pieces", 24, "Into how many pieces a batch is cut.")
_STEP_SECONDS = flags.DEFINE_float("step_seconds", 2.4, "How long one host computes a batch.")
_SEED = flags.DEFINE_integer("seed", 0, "Says which host it is that comes or goes.")

_LEAVE_SECONDS = 10.0


class _Replay:
    """A job on hosts that come and go.

    Args:
        hosts: The hosts.
        directory: For files.
        coming: Which hosts come, one after the other; each time with another process.

    Attributes:
        there_seconds: How long hosts were there, all together.
    """

    def __init__(self, hosts: Hosts, directory: pathlib.Path, coming: Sequence[int]) -> None:
        self._hosts = hosts
        self._came: dict[int, float] = {}
        self._there: dict[int, Worker] = {}
        self.there_seconds = 0.0
        flags = [
            f"--pieces={_PIECES.value}",
            f"--step_seconds={_STEP_SECONDS.value}",
            "--state_megabytes=10",
            "--transport=tcp",
            f"--stop_file={directory / 'stop'}",
        ]
        self._workers = []
        for number, host in enumerate(coming):
            hosts.cut(host)
            start = functools.partial(hosts.start, host)
            self._workers.append(Worker(f"{number}_on_host_{host}", directory, start, {}, flags))
        for worker in self._workers:
            worker.until(functools.partial(worker.events, "ready"), "TensorFlow to be imported")

    def come(self, host: int) -> Worker:
        """Lets the next host come."""
        self._hosts.heal(host)
        self._there[host] = worker = self._workers.pop(0)
        self._came[host] = worker.go()
        return worker

    def go(self, host: int) -> None:
        """Lets a host go, after a word to its worker."""
        self.there_seconds += time.time() - self._came.pop(host)
        process = self._there.pop(host).process
        process.send_signal(signal.SIGTERM)
        process.wait(_LEAVE_SECONDS)
        self._hosts.cut(host)

    def begin(self) -> float:
        """Counts the hosts from now on, and returns the time."""
        self._came = dict.fromkeys(self._came, time.time())
        return time.time()

    def end(self) -> float:
        """Counts the hosts that are still there, and returns the time."""
        now = time.time()
        self.there_seconds += sum(now - since for since in self._came.values())
        return now


def main(argv: Sequence[str]) -> None:
    """Replays the trace and prints what was used."""
    if len(argv) > 1:
        raise app.UsageError(f"Expected only flags, received {argv[1:]}; remove them.")
    quick.shrink(hours=0.5, speedup=200.0, num_hosts=2, step_seconds=0.5)
    if reason := why_not():
        sys.exit(reason)
    dice = random.Random(_SEED.value)
    counts = spot_traces.part(_TRACE.value, _HOSTS.value, _FIRST_HOUR.value, _HOURS.value, dice)
    changes = spot_traces.changes(counts, _HOSTS.value, _SPEEDUP.value, dice)
    with tempfile.TemporaryDirectory(prefix="benchmark_") as name, Hosts(_HOSTS.value) as hosts:
        coming = [change.machine for change in changes if change.comes]
        replay = _Replay(hosts, pathlib.Path(name), coming)
        at_first = [replay.come(change.machine) for change in changes if not change.seconds]
        for worker in at_first:
            worker.until(functools.partial(_computes, worker), "all hosts to take part")
        begin = replay.begin()
        for change in changes[len(at_first) :]:
            time.sleep(max(0.0, begin + change.seconds - time.time()))
            print(f"{time.time() - begin:.0f} s: {'+' if change.comes else '-'}{change.machine}")
            (replay.come if change.comes else replay.go)(change.machine)
        time.sleep(max(0.0, begin + _HOURS.value * 3600 / _SPEEDUP.value - time.time()))
        end = replay.end()
        at_first[0].until(lambda: _ends(at_first[0])[-1] > end, "another step")
        steps = steps_between(_ends(at_first[0]), begin, end)
    used = steps * _STEP_SECONDS.value / replay.there_seconds
    print(
        f"{len(changes) - len(at_first)} changes in {end - begin:.0f} s, "
        f"{replay.there_seconds / (end - begin):.2f} hosts on average; used: {used:.3f}"
    )


def _ends(worker: Worker) -> list[float]:
    return [step["time"] for step in worker.events("step")]


def _computes(worker: Worker) -> bool:
    return any(step["examples"] for step in worker.events("step"))


if __name__ == "__main__":
    app.run(main)
