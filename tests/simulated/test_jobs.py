"""Simulated jobs of the kinds of faults that the package has to bear."""

from collections.abc import Iterable

import pytest

from .digest import digest_of
from .drawn import DRAWS, at_home, drawn
from .job import Job
from .planted import BUGS, PACKAGE

# The number of jobs of each kind.
_JOBS = 6

_NAMES = [f"{make.__name__}-{faults[0] if len(faults) == 1 else 'many'}" for make, faults in DRAWS]


@pytest.mark.parametrize("kind", range(len(DRAWS)), ids=_NAMES)
def test_jobs_end_well(kind: int) -> None:
    for number in range(_JOBS):
        seed = number * len(DRAWS) + kind
        result = Job(seed, drawn(seed)).run()
        repeat = f"python -m tests.simulated --drawn --first={seed} --count=1 --log"
        assert not result.wrong, f"{result.wrong}\nTo repeat it with its log: {repeat}"


@pytest.mark.parametrize(
    "seeds",
    [
        # In 14, the process of a service ended while its job began anew.
        range(15),
        # A script that was started twice came first to a service that began anew.
        [2749],
    ],
)
def test_jobs_on_one_machine_end_well(seeds: Iterable[int]) -> None:
    for seed in seeds:
        assert not Job(seed, at_home(seed)).run().wrong, seed


@pytest.mark.parametrize("seed", [3, 14, 22])
def test_a_seed_always_gives_the_same_job(seed: int) -> None:
    assert digest_of(seed, drawn(seed)) == digest_of(seed, drawn(seed))


def test_every_planted_bug_still_matches_the_source() -> None:
    stale = [bug.what for bug in BUGS if (PACKAGE / bug.file).read_text().count(bug.right) != 1]
    assert not stale
