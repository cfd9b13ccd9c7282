"""The examples, `verify` and `benchmarks.gpu` run unchanged on a host with two GPUs."""

import json
import os
import re
from pathlib import Path

import pytest

from ..multi_worker import worker_slots
from ..multi_worker.harness import Processes, fork_server, forking_variables, run_job
from .gpu_jobs import on_gpus

pytestmark = pytest.mark.timeout(900)

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "examples"


def run_module(directory: Path, *arguments: str) -> str:
    """Returns the output of a command that must succeed. Its launcher assigns the GPUs."""
    variables = forking_variables()
    simulator = Path(__file__).parent / "simulator"
    # The benchmarks are not installed with the package.
    path = os.pathsep.join([str(simulator), variables["PYTHONPATH"], str(ROOT)])
    variables |= {"PYTHONPATH": path, "CUDA_VISIBLE_DEVICES": "0,1"}
    with worker_slots.reserved(2), Processes(directory) as processes:
        processes.start("command", ["-m", *arguments], variables)
        processes.wait(800, {})
        return processes.text("command")


@pytest.mark.release
@pytest.mark.slow("examples")
@pytest.mark.parametrize("script", ["train_mnist.py", "custom_loop.py"])
def test_an_example_learns(tmp_path: Path, script: str) -> None:
    flags = [f"--summary_dir={tmp_path}", "--epochs=6"]
    job = run_job(EXAMPLES / script, tmp_path, **on_gpus(2, 2) | {"arguments": flags})
    job.common("weights_sha256")
    assert job.common("metrics", "test_accuracy") > 0.9


@pytest.mark.release
@pytest.mark.slow("recommender")
def test_the_recommender_learns(tmp_path: Path) -> None:
    flags = ["--users=300", "--items=100", "--ratings=30000", "--batch_size=256"]
    script = fork_server().proxy_for(EXAMPLES / "recommender.py")
    command = ["-m", "tf_syncdist.launch", "--num_workers=2", *script, *flags]
    with worker_slots.reserved(2), Processes(tmp_path) as processes:
        processes.start("job", command, {"TF_SYNCDIST_TEST_GPUS": "1"})
        processes.wait(800, {})
        output = processes.text("job")
    errors = re.search(r"test RMSE: ([\d.]+) \(always the mean: ([\d.]+)\)", output)
    assert float(errors[1]) < float(errors[2]) / 2
    assert "not compiled by XLA" not in output


@pytest.mark.release
@pytest.mark.slow("verify")
def test_verify_finds_the_quickstart_equal_to_plain_keras(tmp_path: Path) -> None:
    run_module(tmp_path, "tf_syncdist.verify", str(EXAMPLES / "quickstart.py"))


@pytest.mark.release
@pytest.mark.slow("benchmark")
def test_the_hardware_check_passes(tmp_path: Path) -> None:
    output = run_module(tmp_path, "benchmarks.gpu", "--quick", "--json_out=gpu.json")
    assert "tf-syncdist, TCP with TLS" in output
    results = json.loads((tmp_path / "gpu.json").read_text())
    assert results.keys() == {"steps", "lost_worker", "learners", "layouts"}
    layouts = results["layouts"].values()
    assert [[len(w["devices"]) for w in workers] for workers in layouts] == [[2], [1, 1]]
