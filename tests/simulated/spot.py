"""Replays on simulated machines when spot machines came and went.

python -m tests.simulated.spot --machines=8 us-east-1f_v100_1.json us-west-2c_v100_1.json
"""

import argparse
import random
import sys
from collections.abc import Callable, Sequence
from unittest import mock

from . import program, spot_traces
from .job import Job, Result, Settings

# With many more pieces than machines, none of these waits long for the last piece of another.
_PIECES, _PIECE_SECONDS = 32, 0.2
# By now, a simulated job has started all hosts that there are at first.
_BEGIN_SECONDS = 13.0
# Between the goodbye of a worker and the end of its machine.
_NOTICE_SECONDS = 0.5


class Replay:
    """Lets machines come and go, and measures how much of their time the job uses.

    Args:
        job: The job. It begins with machine 0.
        changes: When which machine comes or goes.
        has_notice: Whether workers are told before their machine goes.

    Attributes:
        there_seconds: How long machines were there, all together.
        used_seconds: How long one machine would take for what the job has done in that time.
        done: For the job's result.
    """

    def __init__(
        self, job: Job, changes: Sequence[spot_traces.Change], has_notice: bool = True
    ) -> None:
        self._job, self._changes, self._has_notice = job, changes, has_notice
        self.there_seconds = self.used_seconds = 0.0
        self.done: list[str] = []
        self._heal: dict[int, Callable[[], None]] = {}
        for host in job.hosts[1:]:
            host.is_lost = True
            self._cut_off(host.index)

    def happen(self) -> None:
        """Returns when the last machine has come or gone."""
        job, world = self._job, self._job.world
        world.sleep(_BEGIN_SECONDS)
        for change in self._changes:
            if change.seconds == 0.0 and change.machine:
                self._come(change.machine)
        while not job.is_level():
            world.sleep(0.1)
        begin, first_run = world.now, job.hosts[0].run
        came = {host.index: begin for host in job.hosts if not host.is_lost}
        for change in self._changes:
            if change.seconds == 0.0:
                continue
            world.sleep(begin + change.seconds - world.now)
            if change.comes:
                came[change.machine] = world.now
                self._come(change.machine)
            else:
                self.there_seconds += world.now - came.pop(change.machine)
                self._go(change.machine)
        self.there_seconds += sum(world.now - since for since in came.values())
        self.used_seconds = (job.hosts[0].run - first_run) * _PIECES * _PIECE_SECONDS

    def _come(self, machine: int) -> None:
        host = self._job.hosts[machine]
        self._job.world.say("SPOT", f"{machine} comes")
        self._heal.pop(machine)()
        host.is_lost, host.run = False, -1
        host.start_in(0.0)

    def _go(self, machine: int) -> None:
        host = self._job.hosts[machine]
        self._job.world.say("SPOT", f"{machine} goes")
        if self._has_notice:
            host.leave()
            self._job.world.sleep(_NOTICE_SECONDS)
        self._cut_off(machine)
        host.lose()

    def _cut_off(self, machine: int) -> None:
        others = [host.index for host in self._job.hosts if host.index != machine]
        self._heal[machine] = self._job.network.cut([machine], others)


def replay(
    seed: int, machines: int, changes: Sequence[spot_traces.Change], has_notice: bool = True
) -> tuple[Result, float]:
    """Returns how a job has ended, and which part of the machines' time it has used."""
    job = Job(seed, Settings((), workers=machines, first=1))

    def compute() -> float:
        job.world.sleep(_PIECE_SECONDS)
        return 1.0

    job.compute = compute
    job.faults = replayed = Replay(job, changes, has_notice)
    with mock.patch.object(program, "_PIECES", _PIECES):
        result = job.run()
    return result, replayed.used_seconds / max(1e-9, replayed.there_seconds)


def main() -> int:
    """Replays a part of some traces; returns 1 if the job was wrong."""
    parser = argparse.ArgumentParser(prog="python -m tests.simulated.spot", description=__doc__)
    parser.add_argument("traces", nargs="*", help="files; without any, machines go at random")
    parser.add_argument("--machines", type=int, default=8, help="at least 8")
    parser.add_argument("--first_hour", type=float, default=0.0, help="where in the traces")
    parser.add_argument("--hours", type=float, default=24.0)
    parser.add_argument("--speedup", type=float, default=10.0, help="how many times as fast")
    parser.add_argument("--no_notice", action="store_true", help="machines go without a word")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--log", action="store_true", help="print what happens")
    args = parser.parse_args()
    dice = random.Random(args.seed)
    counts = spot_traces.part(args.traces, args.machines, args.first_hour, args.hours, dice)
    changes = spot_traces.changes(counts, args.machines, args.speedup, dice)
    result, used = replay(args.seed, args.machines, changes, not args.no_notice)
    if args.log:
        for when, who, text in result.log:
            print(f"{when:9.4f} {who}: {text}")
    mean = sum(max(1, min(count, args.machines)) for count in counts) / len(counts)
    print(
        f"{len(changes)} changes, {mean:.2f} machines on average, {result.seconds:.0f} simulated "
        f"seconds: the job used {used:.3f} of their time{result.wrong and ', but '}{result.wrong}"
    )
    return int(bool(result.wrong))


if __name__ == "__main__":
    sys.exit(main())
