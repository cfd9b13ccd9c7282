"""Input of unknown, uneven or no length ends at the same run everywhere, and is read as asked."""

import pytest

from ..multi_worker.harness import Jobs

pytestmark = pytest.mark.timeout(560)

N = 2  # Workers whose gradients make an update; a backup worker comes on top, and is slow.
UNKNOWN = 9  # Batches of 12 in 100 examples, the last one smaller.


# By the number of backup workers. How data are shared, and read, does not depend on it.
CASES = {
    0: ("unknown", "own_shares", "files", "cached"),
    1: ("unknown", "off", "slow_to_read"),
}
EACH = [(b, case) for b, cases in CASES.items() for case in cases]


JOBS = {
    f"backup_{b}": {
        "workers": N + b,
        "arguments": {
            "backup_workers": b,
            "only": cases,
            "slow": N + b - 1,
            "pause_seconds": 0.08 * b,
            "read_seconds": 0.2 * b,
        },
    }
    for b, cases in CASES.items()
}


@pytest.mark.parametrize(("backup_workers", "case"), EACH)
def test_all_workers_end_alike(jobs: Jobs, backup_workers: int, case: str) -> None:
    job = jobs[f"backup_{backup_workers}"]
    for name in ("weights_sha256", "optimizer_sha256", "rounds", "seen"):
        job.common(case, name)
    if case != "own_shares":
        history = job.common(case, "history")
        assert history["loss"][-1] < history["loss"][0]


@pytest.mark.parametrize("backup_workers", CASES)
def test_an_epoch_of_unknown_length_is_one_pass(jobs: Jobs, backup_workers: int) -> None:
    job = jobs[f"backup_{backup_workers}"]
    rounds = job.common("unknown", "rounds")
    # Each worker takes another piece, so a step with a backup worker reads more than one batch.
    steps = UNKNOWN * N // (N + backup_workers)
    # A worker that was behind may be in a round already when the others find the end.
    assert 3 * steps <= rounds <= 3 * (steps + backup_workers)
    assert sum(job.common("unknown", "seen")) == rounds


def test_uneven_shares_end_with_the_longest(jobs: Jobs) -> None:
    job = jobs["backup_0"]
    assert job.common("own_shares", "seen") == [7, 7, 7]
    assert job.common("own_shares", "rounds") == 21
    assert job.common("own_shares", "looped") == job.common("own_shares", "looped_rounds") == 7


def test_every_worker_reads_its_own_files(jobs: Jobs) -> None:
    shares = [set(result["distinct"]) for result in jobs["backup_0"].each("files")]
    assert all(shares)
    for index, share in enumerate(shares):
        assert all(share.isdisjoint(other) for other in shares[:index])
    files = [{number // 100 for number in share} for share in shares]
    assert sorted(map(len, files)) == [3, 3]


def test_each_worker_reads_all_of_its_unsharded_dataset(jobs: Jobs) -> None:
    piece = 12 // N
    for worker, result in enumerate(jobs["backup_1"].each("off")):
        # All examples, but for those of its replays.
        missing = set(range(60 * worker, 60 * worker + 60)) - set(result["distinct"])
        assert len(missing) <= piece * (result["rounds"] - result["contributed"])


def test_a_cache_is_filled_once(jobs: Jobs) -> None:
    for result in jobs["backup_0"].each("cached"):
        assert result["read"] == len(result["distinct"])
        assert len(result["distinct"]) == 120 or result["contributed"] < result["rounds"]


def test_a_worker_that_is_behind_does_not_read(jobs: Jobs) -> None:
    results = jobs["backup_1"].each("slow_to_read")
    assert results[0]["rounds"] == 60
    assert results[N]["read"] < 60 / 2 < results[0]["read"]
