"""The systems that each part compares."""

from __future__ import annotations

import dataclasses


@dataclasses.dataclass(frozen=True)
class System:
    """A way to train.

    Attributes:
        name: The name in flags and result files.
        label: The name in tables and plots.
        framework: "keras" or "torch".
        tuned_as: A system with the same arithmetic, whose learning rate this system uses.
        is_lossy: Whether it trains 1.5 times as long, so that it can reach the target late.
        is_asynchronous: Whether its workers take different numbers of steps.
        rate_factors: Center of its tuning grid relative to the task's, by task; 1 if absent.
    """

    name: str
    label: str
    framework: str = "keras"
    tuned_as: str = ""
    is_lossy: bool = False
    is_asynchronous: bool = False
    rate_factors: dict[str, float] = dataclasses.field(default_factory=dict)


# Forward and backward passes only, without an update or communication.
COMPUTE_ONLY = (System("compute", "Keras"), System("compute", "PyTorch", "torch"))

_LOW_RANK = System("low_rank", "low rank", is_lossy=True)
_POWER_SGD = System("ddp_powersgd", "PyTorch DDP, PowerSGD", "torch", is_lossy=True)

# The first system of each part is its reference.
PARTS = {
    "slow_links": (
        System("dense", "dense"),
        System("one_worker", "one worker", tuned_as="dense"),
        System("bfloat16", "bfloat16", tuned_as="dense"),
        System("priority", "priority scheduling", tuned_as="dense"),
        _LOW_RANK,
        System("local_sgd", "local SGD", is_lossy=True),
        System("ddp", "PyTorch DDP", "torch", tuned_as="dense"),
        _POWER_SGD,
    ),
    "equal_compute": (_POWER_SGD, _LOW_RANK),
    "stragglers": (
        System("full_sync", "full synchronization"),
        System(
            "async",
            "asynchronous SGD",
            is_lossy=True,
            is_asynchronous=True,
            rate_factors={"cnn": 0.2, "lm": 0.4},
        ),
        System(
            "gossip", "gossip (push)", is_lossy=True, is_asynchronous=True, rate_factors={"lm": 2}
        ),
        System(
            "elastic_averaging",
            "elastic averaging",
            is_lossy=True,
            is_asynchronous=True,
            rate_factors={"lm": 2},
        ),
        System("model_averaging", "model averaging", is_lossy=True, rate_factors={"lm": 2}),
        System(
            "no_momentum", "the same, no central momentum", is_lossy=True, rate_factors={"lm": 2}
        ),
        System(
            "period_5", "the same, no momentum, period 5", is_lossy=True, rate_factors={"lm": 2}
        ),
    ),
}
BY_NAME = {system.name: system for part in PARTS.values() for system in part}
