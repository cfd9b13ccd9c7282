"""The kinds of jobs that the tests draw. The seed says which it is."""

import random

from tf_syncdist.cutoff import Deadline, LearnedCutoff, OrderStatistics

from .faults import ALL_KINDS, KINDS, STRANGE_KINDS
from .job import Settings

_ALL = tuple(KINDS | STRANGE_KINDS)


def fixed(faults: tuple[str, ...], seed: int) -> Settings:
    """Returns a job of four workers, with two faults soon after one another."""
    return Settings(
        *(faults, 2, 0.8),
        b=seed % 2,
        ps=2 * (seed // 2 % 2),
        unknown_length=seed // 4 % 2 > 0,
        period=1 if seed // 8 % 4 else 20,
        alike=seed % 3 > 0,
    )


def elastic(faults: tuple[str, ...], seed: int) -> Settings:
    """Returns a job to which workers come late, and from which some go for good."""
    return Settings(faults, 2, 2.0, first=2, newcomers=seed % 3)


def harsh(faults: tuple[str, ...], seed: int) -> Settings:
    """Returns a job with faults before the start, while one worker is left, and all at once."""
    return Settings(faults, 4, 1.5, scatters=seed % 4 == 0).harsher(seed)


def early(faults: tuple[str, ...], seed: int) -> Settings:
    """Returns a job whose faults come while it waits for its last worker."""
    ps = 0 if seed % 4 else 2
    return Settings(faults, 5, 1.0, ps=ps, compute_seconds=0.4, harsh=True, latest=7.0)


def few(faults: tuple[str, ...], seed: int) -> Settings:
    """Returns a job in which half of the workers or fewer are enough for a round."""
    workers = 2 + seed % 2
    return Settings(faults, 3, 3.0, workers, b=workers - 1, compute_seconds=0.4, harsh=True)


def three(faults: tuple[str, ...], seed: int) -> Settings:
    """Returns a job in which each vote decides."""
    return Settings(faults, 2, 3.0, 3, compute_seconds=0.4, alike=seed % 2 > 0)


def spare(faults: tuple[str, ...], seed: int) -> Settings:
    """Returns a job of three workers, of which one or two are enough for a round."""
    return Settings(faults, 2, 2.5, 3, b=1 + seed % 2, compute_seconds=0.3)


def delegating(faults: tuple[str, ...], seed: int) -> Settings:
    """Returns a job with a cutoff in which only some of the contributors are delegates."""
    workers = 5 + seed % 2
    return fixed(faults, seed)._replace(workers=workers, b=1, compute_seconds=0.4, scatters=True)


# What can fail where all tasks are on one machine.
_AT_HOME = (
    *("kill_worker", "kill_service", "suspend_worker", "suspend_service", "break_connections"),
    *("start_twice", "leave_over", "fill_disk", "fail_service", "fail_service", "hold_gil"),
)


def at_home(seed: int) -> Settings:
    """Returns a job whose tasks are on one machine, so that nobody votes and nothing moves."""
    return Settings(_AT_HOME, 4, 1.5, can_move=False).mixed(seed)


def hanging(seed: int) -> Settings:
    """Returns a job in which workers hang, among other faults."""
    # A jump of the clock can exceed the short timeout, which ends any wait.
    others = ["suspend_host" if kind == "jump_clock" else kind for kind in KINDS]
    faults = (*others, *["hang_worker"] * len(others))
    settings = Settings(faults, 4, 3.0, timeout_seconds=30.0).mixed(seed)
    return settings._replace(workers=4 + seed % 2)


_PARTITIONS_AND_FAILOVERS = (
    *("cut_host", "cut_link", "split", "cut_and_kill", "cut_in_turn", "cut_all_shards"),
    *("kill_service", "kill_worker", "lose_host", "suspend_worker", "suspend_host"),
)
# No simulated job is long enough to train a model.
_POLICIES = (None, LearnedCutoff(), Deadline(0.1), None, LearnedCutoff(), OrderStatistics())


def with_cutoff(seed: int) -> Settings:
    """Returns a job whose slices have different contributors, with partitions and failovers."""
    dice = random.Random(seed)
    workers, policy = dice.choice((3, 4, 4, 5, 6)), _POLICIES[seed % len(_POLICIES)]
    is_layered = dice.random() < 0.7
    return Settings(
        faults=dice.choice((_PARTITIONS_AND_FAILOVERS, _PARTITIONS_AND_FAILOVERS, _ALL)),
        count=3,
        pause=2.0,
        workers=workers,
        b=0 if policy else dice.choice((1, 1, 2)),
        policy=policy,
        ps=dice.choice((0, 0, 0, 2)),
        unknown_length=dice.random() < 0.3,
        compute_seconds=0.3,
        alike=dice.random() < 0.5,
        layered=is_layered,
        staggered=is_layered,
    )


DRAWS = (
    *((fixed, faults) for faults in (*zip(_ALL), _ALL)),
    *((elastic, faults) for faults in (("kill_worker",), tuple(ALL_KINDS), ("leave",))),
    *[(harsh, _ALL)] * 2,
    (early, ("kill_worker", "kill_worker", "kill_service", "cut_host")),
    (few, ("cut_host", "cut_link", "suspend_service")),
    (three, ("cut_and_kill",)),
    (three, ("cut_in_turn",)),
    (three, ("break_while_waiting",)),
    (spare, ("kill_while_telling",)),
    (spare, ("cut_all_shards",)),
    (fixed, ("throttle_host", "throttle_host", "kill_worker", "kill_service", "cut_host")),
)


def drawn(seed: int) -> Settings:
    """Returns the job of a seed. Seeds that follow one another are of all kinds in turn."""
    number, kind = divmod(seed, len(DRAWS))
    make, faults = DRAWS[kind]
    return make(faults, number)
