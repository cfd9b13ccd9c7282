"""The examples and `verify` run unchanged on a host with two GPUs."""

import os
from pathlib import Path

import pytest

from ..multi_worker import worker_slots
from ..multi_worker.harness import Processes, run_job
from .gpu_jobs import on_gpus

pytestmark = pytest.mark.timeout(900)

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "examples"


def run_module(directory: Path, *arguments: str) -> str:
    """Returns the output of a command that must succeed. Its launcher assigns the GPUs."""
    path = os.pathsep.join([str(Path(__file__).parent / "simulator"), str(ROOT)])
    variables = {"PYTHONPATH": path, "CUDA_VISIBLE_DEVICES": "0,1"}
    with worker_slots.reserved(2), Processes(directory) as processes:
        processes.start("command", ["-m", *arguments], variables)
        processes.wait(800, {})
        return processes.text("command")


@pytest.mark.slow("examples")
@pytest.mark.parametrize("script", ["train_mnist.py", "custom_loop.py"])
def test_an_example_learns(tmp_path: Path, script: str) -> None:
    flags = [f"--summary_dir={tmp_path}", "--epochs=6"]
    job = run_job(EXAMPLES / script, tmp_path, **on_gpus(2, 2) | {"arguments": flags})
    job.common("weights_sha256")
    assert job.common("metrics", "test_accuracy") > 0.9


@pytest.mark.slow("verify")
def test_verify_finds_the_quickstart_equal_to_plain_keras(tmp_path: Path) -> None:
    run_module(tmp_path, "tf_syncdist.verify", str(EXAMPLES / "quickstart.py"))
