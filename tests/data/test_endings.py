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


def test_uneven_shares_end_when_a_worker_has_no_input_left(jobs: Jobs) -> None:
    job = jobs["backup_0"]
    seen = job.common("own_shares", "seen")
    assert sum(seen) == job.common("own_shares", "rounds")
    # Of 5 and 7 batches; who has begun the next round when the first worker is out takes it to
    # its end.
    assert all(5 <= n <= 6 for n in seen)
    # A loop in a graph reads ahead of the run in progress, perhaps beyond the common end.
    rounds = job.common("own_shares", "looped_rounds")
    assert 5 <= rounds <= 6
    assert all(looped - rounds in (0, 1) for looped in job.each("own_shares", "looped"))


def test_every_worker_reads_its_own_files(jobs: Jobs) -> None:
    shares = [set(result["distinct"]) for result in jobs["backup_0"].each("files")]
    assert all(shares)
    for index, share in enumerate(shares):
        assert all(share.isdisjoint(other) for other in shares[:index])
    files = [{number // 100 for number in share} for share in shares]
    assert sorted(map(len, files)) == [3, 3]


def test_what_is_not_sharded_is_read_by_every_worker(jobs: Jobs) -> None:
    piece = 12 // N
    for result in jobs["backup_1"].each("off"):
        # All examples, but for those of its replays.
        missing = set(range(60)) - set(result["distinct"])
        assert len(missing) <= piece * (result["rounds"] - result["contributed"])


def test_a_cache_is_filled_once(jobs: Jobs) -> None:
    for result in jobs["backup_0"].each("cached"):
        assert result["read"] == len(result["distinct"])
        assert len(result["distinct"]) == 120 or result["contributed"] < result["rounds"]


def test_a_worker_that_is_behind_does_not_read(jobs: Jobs) -> None:
    results = jobs["backup_1"].each("slow_to_read")
    assert results[0]["rounds"] == 60
    assert results[N]["read"] < 60 / 2 < results[0]["read"]
