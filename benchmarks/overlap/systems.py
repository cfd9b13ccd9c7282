"""The systems that the benchmark compares. `__main__.py` describes their names."""

from typing import NamedTuple


class Base(NamedTuple):
    """A framework on one or two hosts.

    Attributes:
        module: The package that it needs.
        alone: The same framework on one host, or `None` if it runs on one host itself.
    """

    label: str
    module: str
    alone: str | None = None


BASES = {
    "ours": Base("default", "keras", "plain"),
    "ddp": Base("PyTorch DDP", "torch", "torch"),
    "mwms": Base("`MultiWorkerMirroredStrategy`", "tf_keras", "legacy"),
    "plain": Base("plain Keras, one host", "keras"),
    "torch": Base("PyTorch, one host", "torch"),
    "legacy": Base("legacy Keras, one host", "tf_keras"),
}
FIXED_SCHEDULES = {"fifo", "serial", "priority"}
SUFFIXES = FIXED_SCHEDULES | {"xla", "insecure", "clipnorm", "scaled", "unknown", "checkout"}


def base_of(system: str) -> Base:
    return BASES[system.partition("+")[0]]


def num_hosts(system: str) -> int:
    return 2 if base_of(system).alone else 1
