"""The systems that the benchmark compares. `__main__.py` describes their names."""

from typing import NamedTuple


class Base(NamedTuple):
    """A framework on one or two hosts.

    Attributes:
        module: The package that it needs.
    """

    label: str
    module: str
    num_hosts: int = 1


BASES = {
    "ours": Base("default", "keras", num_hosts=2),
    "ddp": Base("PyTorch DDP", "torch", num_hosts=2),
    "mwms": Base("`MultiWorkerMirroredStrategy`", "tf_keras", num_hosts=2),
    "plain": Base("plain Keras, one host", "keras"),
    "torch": Base("PyTorch, one host", "torch"),
    "legacy": Base("legacy Keras, one host", "tf_keras"),
}
FIXED_SCHEDULES = {"fifo", "serial", "priority"}
SUFFIXES = FIXED_SCHEDULES | {"xla", "insecure", "clipnorm", "scaled", "unknown", "checkout"}


def base_of(system: str) -> Base:
    return BASES[system.partition("+")[0]]


def on_one_host(system: str) -> str:
    """Returns the system that runs the same framework without communication."""
    module = base_of(system).module
    return next(
        name for name, base in BASES.items() if (base.module, base.num_hosts) == (module, 1)
    )
