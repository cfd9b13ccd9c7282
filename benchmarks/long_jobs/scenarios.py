"""The jobs, their hosts and their outages. No I/O."""

import dataclasses
import itertools
from collections.abc import Iterator
from typing import NamedTuple

BATCH_SIZE, LEARNING_RATE = 128, 0.003
LABELS = {
    "plain": "plain Keras, one host",
    "default": "default",
    "shares": '`worker_shares="auto"`',
    "both": '`worker_shares="auto"`, `LearnedCutoff()`',
    "elastic": "`elastic=True`",
    "ddp": "PyTorch DDP",
    "torchrun": "torchrun with restarts and checkpoints",
    "reconfigure": "PyTorch's reconfigurable process group",
}


class Outage(NamedTuple):
    """A period without a host, in seconds since the command."""

    host: int
    start: float
    end: float


@dataclasses.dataclass(frozen=True)
class Scenario:
    """A job and its cluster.

    Attributes:
        systems: The keys of `LABELS` to compare. The first is the baseline.
        batch_seconds: For each host, the time in which its emulated accelerator would compute a
            global batch. With 0, the host computes a standard model on a core of its own.
        outage_period: Once in this many seconds, a host is lost for half as long.
        pause_period: Each accelerator pauses for 1 to 2 s, on average once in this many seconds.
        gbps: The rate of each host's link.
    """

    label: str
    systems: tuple[str, ...]
    batch_seconds: tuple[float, ...]
    epochs: int
    steps_per_epoch: int
    outage_period: float = 0.0
    test_examples: int = 1024
    pause_period: float = 0.0
    gbps: float = 10.0

    @property
    def is_emulated(self) -> bool:
        return any(self.batch_seconds)

    @property
    def steps(self) -> int:
        return self.epochs * self.steps_per_epoch

    def outages(self) -> Iterator[Outage]:
        """Yields endless outages, or none. They spare host 0, which has torchrun's rendezvous."""
        period, hosts = self.outage_period, range(1, len(self.batch_seconds))
        for index, host in enumerate(itertools.cycle(hosts) if period else ()):
            yield Outage(host, (index + 0.5) * period, (index + 1) * period)

    def possible_steps(self, start: float, end: float) -> float:
        """Returns how many batches the present accelerators could compute in a period."""
        steps = sum((end - start) / seconds for seconds in self.batch_seconds)
        for outage in itertools.takewhile(lambda outage: outage.start < end, self.outages()):
            absent = max(0.0, min(outage.end, end) - max(outage.start, start))
            steps -= absent / self.batch_seconds[outage.host]
        return steps


SCENARIOS = {
    "second_host": Scenario(
        "MobileNet on two hosts", ("plain", "default"), (0, 0), epochs=4, steps_per_epoch=100
    ),
    "slow_host": Scenario(
        "one of four hosts is three times slower",
        ("ddp", "shares"),
        (1.6, 1.6, 1.6, 4.8),
        epochs=2,
        steps_per_epoch=125,
    ),
    "lost_hosts": Scenario(
        "one of four hosts is lost every two minutes",
        ("torchrun", "reconfigure", "default"),
        (4.0, 4.0, 4.0, 4.0),
        epochs=2,
        steps_per_epoch=125,
        outage_period=120,
    ),
    "all_faults": Scenario(
        "a slow host, pauses and lost hosts, at 20 Mb/s",
        ("elastic", "both", "default"),
        (1.2, 1.2, 1.2, 3.6),
        epochs=1,
        steps_per_epoch=300,
        outage_period=120,
        pause_period=20,
        gbps=0.02,
    ),
}


def get(name: str, is_quick: bool) -> Scenario:
    """Returns a scenario, or for a smoke test its first steps on two hosts."""
    full = SCENARIOS[name]
    if not is_quick:
        return full
    short = Scenario(full.label, full.systems, full.batch_seconds[:2], 1, 2, test_examples=32)
    return dataclasses.replace(short, pause_period=full.pause_period, gbps=full.gbps)
