"""Hosts that vanish for good in the middle of a job: those that are left go on with equal bits."""

import json
import random
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

import tf_syncdist

from ..hosts import Hosts, why_not

pytestmark = pytest.mark.timeout(200)

_ROOT = Path(tf_syncdist.__file__).parents[1]
_PROGRAM = Path(__file__).parent / "programs" / "on_host.py"
_SECONDS = 90.0


@pytest.fixture(scope="module", autouse=True)
def _can_have_hosts() -> None:
    if reason := why_not():
        pytest.skip(reason)


class Job:
    """A worker on each of some hosts.

    Args:
        hosts: The hosts.
        directory: Where the workers write.
        **options: See `programs/on_host.py`.
    """

    def __init__(self, hosts: Hosts, directory: Path, **options: float | str) -> None:
        self._hosts, self._directory = hosts, directory
        self.allow(0)
        command = [sys.executable, str(_PROGRAM), str(directory), json.dumps(options)]
        self.workers = {}
        for host in range(len(hosts.addresses)):
            environment = {"PYTHONPATH": str(_ROOT), "TF_CONFIG": hosts.tf_config(host)}
            log = directory / f"{host}.log"
            self.workers[host] = hosts.start(host, command, log, environment)

    def allow(self, rounds: int) -> None:
        """Lets the workers do so many rounds in all."""
        new = self._directory / "new"
        new.write_text(str(rounds))
        new.rename(self._directory / "rounds")

    def done(self, host: int | str) -> list[str]:
        """Returns a line for each round that a worker has done."""
        file = self._directory / f"{host}.rounds"
        return file.read_text().split("\n")[:-1] if file.exists() else []

    def wait(self, rounds: int, who: Callable[..., bool] = all) -> None:
        """Returns when all workers, or some, have done so many rounds."""
        deadline = time.monotonic() + _SECONDS
        while not who(len(self.done(host)) >= rounds for host in self.workers):
            ended = [host for host, worker in self.workers.items() if worker.poll() is not None]
            assert not ended and time.monotonic() < deadline, self.logs()
            time.sleep(0.01)

    def lose(self, host: int) -> None:
        """Ends a host without a word to the others."""
        self._hosts.kill(host)
        del self.workers[host]

    def stall(self, host: int, seconds: float) -> None:
        """Lets no process of a host have a turn for a while."""
        self._hosts.signal(host, signal.SIGSTOP)
        time.sleep(seconds)
        self._hosts.signal(host, signal.SIGCONT)

    def end(self) -> None:
        """Lets the workers end."""
        (self._directory / "end").touch()
        for process in self.workers.values():
            assert process.wait(_SECONDS) == 0, self.logs()

    def logs(self) -> str:
        """Returns what the workers have printed, and how far they are."""
        texts = []
        for log in sorted(self._directory.glob("*.log")):
            texts.append(f"--- {log.name}, {len(self.done(log.stem))} rounds")
            texts.append(log.read_text(errors="replace")[-3000:])
        return "\n".join(texts)


def test_the_others_go_on_without_hosts_that_are_lost(tmp_path: Path) -> None:
    with Hosts(4, apart=False) as hosts:
        # A host is given up after a quarter of that, a process that is stopped after all of it.
        running = Job(hosts, tmp_path, b=0, detection_seconds=9.0)
        running.allow(5)
        running.wait(5)
        running.allow(rounds := 10)
        running.stall(1, 4.0)
        running.wait(rounds)
        for event in ("again", "without", "reconnected", "continuing with", "excluded from"):
            assert event not in running.logs()
        for host in (2, 0):
            first = rounds + random.randrange(3, 10)
            rounds = first + 10
            running.allow(rounds)
            running.wait(first, any)
            time.sleep(random.uniform(0, 0.06))
            running.lose(host)
            running.wait(rounds)
        running.end()
        done, other = (running.done(host) for host in running.workers)
    assert done == other
    assert [int(line.split()[0]) for line in done] == list(range(rounds))
    used = [set(line.split()[1].split(",")) for line in done]
    # Whose host is there is in every result.
    assert all({"1", "3"} <= set(one) for slices in used for one in slices), used
