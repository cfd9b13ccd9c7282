"""The systems that the benchmark compares. `__main__.py` describes their names."""

from typing import NamedTuple


class Base(NamedTuple):
    """A framework on one host or on all.

    Attributes:
        module: The package that it needs.
    """

    label: str
    module: str
    is_distributed: bool = False


BASES = {
    "ours": Base("default", "keras", is_distributed=True),
    "ddp": Base("PyTorch DDP", "torch", is_distributed=True),
    "mwms": Base("`MultiWorkerMirroredStrategy`", "tf_keras", is_distributed=True),
    "plain": Base("plain Keras, one host", "keras"),
    "torch": Base("PyTorch, one host", "torch"),
    "legacy": Base("legacy Keras, one host", "tf_keras"),
}
FIXED_SCHEDULES = {"fifo", "serial", "priority"}
SUFFIXES = FIXED_SCHEDULES | {
    "xla",
    "devices",
    "insecure",
    "clipnorm",
    "scaled",
    "unknown",
    "buffers",
    "checkout",
}


def base_of(system: str) -> Base:
    return BASES[system.partition("+")[0]]


def on_one_host(system: str) -> str:
    """Returns the system that runs the same framework without communication."""
    module = base_of(system).module
    return next(
        name
        for name, base in BASES.items()
        if (base.module, base.is_distributed) == (module, False)
    )
