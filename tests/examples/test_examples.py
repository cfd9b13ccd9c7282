"""The example trainers, as a new user runs them."""

import re
from pathlib import Path
from typing import Any

import pytest

from ..multi_worker.harness import run_job

pytestmark = pytest.mark.timeout(260)

EXAMPLES = Path(__file__).parents[2] / "examples"
MNIST = Path(__file__).parents[3] / "shared" / "data" / "mnist10k"
KEYS = {
    *("worker", "num_workers", "rounds", "contributed", "late", "replayed", "wall_seconds"),
    *("weights_sha256", "optimizer_sha256", "metrics"),
}


def _run(directory: Path, num_workers: int, script: str, *flags: str) -> list[dict[str, Any]]:
    """Runs an example on several workers and returns what they wrote, after a look at it."""
    flags = (f"--summary_dir={directory}", *flags)
    job = run_job(EXAMPLES / script, directory, workers=num_workers, arguments=flags)
    output = "".join(job.logs.values())
    (directory / "output.txt").write_text(output)
    lines = re.findall(r"worker (\d): weights_sha256=([0-9a-f]{64})$", output, re.M)
    assert len(lines) == num_workers
    assert not re.search("warning", output, re.I)
    for index, summary in job.results.items():
        assert summary.keys() == KEYS
        assert summary["worker"] == index and summary["num_workers"] == num_workers
        assert dict(lines)[str(index)] == summary["weights_sha256"]
    return job.each()


def _had_a_stall(directory: Path) -> bool:
    """Returns whether rounds went on without a worker that had had no turn for seconds."""
    return "missed its heartbeats (" in (directory / "output.txt").read_text()


def _check_in_step(found: list[dict[str, Any]]) -> None:
    """Checks what workers wrote whose strategy keeps them in step."""
    for summary in found:
        in_all = summary["contributed"] + summary["late"] + summary["replayed"]
        assert summary["rounds"] == in_all == found[0]["rounds"] > 0
        for name in ("weights_sha256", "optimizer_sha256", "metrics"):
            assert summary[name] == found[0][name]
        assert all(isinstance(value, float) for value in summary["metrics"].values())


def test_slow_workers_cost_the_others_little(tmp_path: Path) -> None:
    flags = ("--backup_workers=2", "--slow_worker=1:0.3", "--slow_input=2:0.3", "--epochs=4")
    found = _run(tmp_path, 3, "train_mnist.py", *flags)
    _check_in_step(found)
    fast, *slow_ones = found
    assert fast["metrics"]["test_accuracy"] > 0.9
    for slow in slow_ones:
        # Rounds that are closed without the slow one have not waited for it, and it takes part in
        # few others unless the machine is so busy that 0.3 s are little.
        assert slow["late"] + slow["replayed"] > slow["rounds"] / 4
        assert fast["contributed"] > slow["contributed"]


def test_a_custom_loop_trains_on_two_workers(tmp_path: Path) -> None:
    found = _run(tmp_path, 2, "custom_loop.py", "--epochs=6")
    _check_in_step(found)
    assert found[0]["metrics"]["test_accuracy"] > 0.93
    assert found[0]["contributed"] == found[0]["rounds"] or _had_a_stall(tmp_path)


def test_one_worker_writes_the_same_summary(tmp_path: Path) -> None:
    flags = ("--epochs=2", "--steps_per_epoch=10", "--cutoff=learned", "--propagation=priority")
    found = _run(tmp_path, 1, "train_mnist.py", *flags)
    _check_in_step(found)
    assert found[0]["rounds"] == found[0]["contributed"] == 20
    assert found[0]["wall_seconds"] > 0


def test_mnist_is_learned_by_two_workers(tmp_path: Path) -> None:
    if not MNIST.is_dir():
        pytest.skip("needs the 10,000 MNIST images beside the checkout")
    flags = (f"--data_dir={MNIST}", "--model=cnn", "--epochs=3")
    found = _run(tmp_path, 2, "train_mnist.py", *flags)
    _check_in_step(found)
    assert found[0]["metrics"]["test_accuracy"] > 0.95


def test_another_strategy_learns_with_default_flags(tmp_path: Path) -> None:
    flags, least = ["--epochs=4"], 0.8
    if MNIST.is_dir():
        flags, least = [f"--data_dir={MNIST}", "--model=cnn", "--epochs=1"], 0.93
    found = _run(tmp_path, 2, "train_mnist.py", "--strategy=gossip", *flags)
    for summary in found:
        assert summary["metrics"]["test_accuracy"] > least
        assert summary["rounds"] > 0
        assert summary["contributed"] == summary["rounds"] or _had_a_stall(tmp_path)


def test_the_recommender_learns_on_two_workers(tmp_path):
    job = run_job(
        EXAMPLES / "recommender.py",
        tmp_path,
        workers=2,
        arguments=["--users=300", "--items=100", "--ratings=30000", "--batch_size=256"],
        statuses={"worker 0": 0, "worker 1": 0},  # They write no result files.
    )
    errors = re.search(r"test RMSE: ([\d.]+) \(always the mean: ([\d.]+)\)", job.logs["worker 0"])
    assert float(errors[1]) < float(errors[2]) / 2
