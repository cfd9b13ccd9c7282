"""Which worker takes which GPU."""

import os
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tf_syncdist.cluster import machine_gpus
from tf_syncdist.cluster.launcher.arguments import LaunchError
from tf_syncdist.cluster.launcher.environment import assign
from tf_syncdist.cluster.machine_gpus import GpuShare, divide, own_share

UUIDS = [f"GPU-{n}f3c12aa-5b1d-0c4e-9d8a-77c0aa31e01{n}" for n in range(4)]
PARTS = [f"MIG-{n}be3a1f2-02d4-5ad1-b1a2-90de41c6f00{n}" for n in range(2)]
FOUR = "".join(f"GPU {n}: NVIDIA A100-SXM4-40GB (UUID: {uuid})\n" for n, uuid in enumerate(UUIDS))
WITH_PARTS = (
    f"GPU 0: NVIDIA A100-SXM4-40GB (UUID: {UUIDS[0]})\n"
    f"  MIG 3g.20gb     Device  0: (UUID: {PARTS[0]})\n"
    f"  MIG 3g.20gb     Device  1: (UUID: {PARTS[1]})\n"
)
# Drivers before 470.
OLD_PARTS = (
    f"GPU 0: A100-PCIE-40GB (UUID: {UUIDS[0]})\n  MIG 1g.5gb Device 0: (UUID: MIG-{UUIDS[0]}/9/0)\n"
)
BROKEN = (
    "NVIDIA-SMI has failed because it couldn't communicate with the NVIDIA driver. Make sure that "
    "the latest NVIDIA driver is installed and running.\n"
)

Environment = dict[str, str]


@pytest.fixture
def nvidia_smi(tmp_path: Path) -> Callable[..., Environment]:
    """Makes an `nvidia-smi` that prints something, and returns an environment that has it."""

    def make(text: str, status: int = 0, before: str = "") -> Environment:
        (tmp_path / "said").write_text(text)
        program = tmp_path / "bin" / "nvidia-smi"
        program.parent.mkdir(exist_ok=True)
        lines = (
            "#!/bin/sh",
            '[ "$*" = -L ] || exit 2',
            before,
            f'cat "{tmp_path}/said"',
            f"exit {status}",
        )
        program.write_text("\n".join(lines))
        program.chmod(0o755)
        return {"PATH": f"{program.parent}{os.pathsep}{os.environ['PATH']}"}

    return make


@pytest.mark.parametrize(
    "gpus, workers, each, expected",
    [
        ("abcd", 4, 1, ["a", "b", "c", "d"]),
        ("abcd", 2, 1, ["a", "b"]),
        ("abcd", 2, 2, ["ab", "cd"]),
        ("abcde", 2, 2, ["ab", "cd"]),
        ("ab", 5, 1, [["a"], ["b"], ["a"], ["b"], ["a"]]),
        ("a", 1, 1, ["a"]),
    ],
)
def test_dividing(gpus: str, workers: int, each: int, expected: list) -> None:
    assert divide(gpus, workers, each) == expected


STEP = {"SLURM_STEP_NUM_TASKS": "4"}


@pytest.mark.parametrize(
    "visible, workers, on_machine, environment, first, last",
    [
        pytest.param(4, 4, 4, {}, GpuShare([0], False), GpuShare([3], False), id="all see all"),
        pytest.param(8, 2, 8, {}, ([0, 1, 2, 3], False), ([4, 5, 6, 7], False), id="several"),
        pytest.param(4, 4, 0, {}, ([0], False), ([3], False), id="no driver to ask"),
        pytest.param(4, 4, 8, {}, ([0], False), ([3], False), id="a job's part of the machine"),
        pytest.param(2, 4, 2, {}, ([0], True), ([1], True), id="more workers than GPUs"),
        pytest.param(1, 2, 1, {}, ([0], True), ([0], True), id="a single GPU"),
        pytest.param(1, 4, 4, {}, ([0], None), ([0], None), id="one each, as from Ray"),
        pytest.param(2, 4, 8, {}, ([0, 1], None), ([0, 1], None), id="two each, as from Ray"),
        pytest.param(3, 1, 3, {}, ([0, 1, 2], False), ([0, 1, 2], False), id="alone"),
        pytest.param(
            1, 2, 1, {"CUDA_VISIBLE_DEVICES": PARTS[0]}, ([0], None), ([0], None), id="MIG device"
        ),
        pytest.param(
            2, 4, 2, {"TF_SYNCDIST_OWN_GPUS": "1"}, ([0, 1], False), ([0, 1], False), id="told"
        ),
        pytest.param(
            # A container of its own shows the driver's GPUs only as far as the task has them.
            *(2, 4, 2, {**STEP, "SLURM_GPUS_PER_TASK": "2"}, ([0, 1], False), ([0, 1], False)),
            id="Slurm has divided",
        ),
        pytest.param(
            *(2, 4, 2, {**STEP, "SLURM_TRES_PER_TASK": "cpu=2,gres/gpu=2"}),
            *(([0, 1], False), ([0, 1], False)),
            id="Slurm has divided by --tres-per-task",
        ),
        pytest.param(
            *(1, 4, 1, {**STEP, "SLURM_GPU_BIND": "verbose,single:1"}, ([0], False), ([0], False)),
            id="Slurm has bound",
        ),
        pytest.param(
            *(4, 4, 4, {**STEP, "SLURM_GPUS_PER_TASK": "1", "SLURM_GPU_BIND": "none"}),
            *(([0], False), ([3], False)),
            id="Slurm was told not to bind",
        ),
        pytest.param(
            *(4, 4, 4, {**STEP, "SLURM_GPUS_PER_TASK": "1", "SLURM_TRES_BIND": "gres/gpu:none"}),
            *(([0], False), ([3], False)),
            id="Slurm 23.11 was told not to bind",
        ),
        pytest.param(
            *(1, 4, 1, {**STEP, "SLURM_TRES_BIND": "gres/x:none+gres/gpu:verbose,single:1"}),
            *(([0], False), ([0], False)),
            id="Slurm 23.11 has bound",
        ),
        pytest.param(
            *(2, 2, 2, {"CUDA_VISIBLE_DEVICES": ",".join(PARTS)}, ([0], False), ([1], False)),
            id="MIG devices for all",
        ),
        pytest.param(
            *(4, 4, 4, {"SLURM_GPUS_PER_TASK": "1"}, ([0], False), ([3], False)),
            id="started by hand in a batch script",
        ),
    ],
)
def test_the_share_of_a_worker_that_was_started_on_its_own(
    visible: int, workers: int, on_machine: int, environment: Environment, first: Any, last: Any
) -> None:
    for place, expected in ((0, first), (workers - 1, last)):
        found = own_share(visible, place, workers, on_machine, environment)
        assert (list(found.gpus), found.is_shared) == tuple(expected)


def test_slurm_tells_which_part_of_a_machine_a_job_has(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(machine_gpus.os, "listdir", lambda _: range(8))
    assert machine_gpus.on_machine({}) == 8
    # With --gpus-per-node=2, both tasks see both.
    assert machine_gpus.on_machine({"SLURM_JOB_ID": "7", "SLURM_GPUS_ON_NODE": "2"}) == 2


@pytest.mark.parametrize(
    "environment, count",
    [
        ({}, 2),
        ({"CUDA_VISIBLE_DEVICES": "1"}, 2),
        ({"CUDA_VISIBLE_DEVICES": ""}, 0),
        ({"CUDA_VISIBLE_DEVICES": "-1"}, 0),
        ({"SLURM_JOB_ID": "7"}, 0),
        ({"SLURM_JOB_ID": "7", "SLURM_GPUS_ON_NODE": "2"}, 2),
    ],
)
def test_gpus_that_tensorflow_does_not_use(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, environment: Environment, count: int
) -> None:
    monkeypatch.setattr(machine_gpus, "_DEVICES", tmp_path)
    for name in ("nvidia0", "nvidia1", "nvidiactl", "nvidia-uvm"):
        (tmp_path / name).touch()
    assert machine_gpus.unused(environment) == count


@pytest.mark.parametrize(
    "text, names",
    [
        ("0,2", ["0", "2"]),
        (" 3 , 1", ["3", "1"]),
        (f"{UUIDS[1]},GPU-0f3c", [UUIDS[1], "GPU-0f3c"]),
        (f"{PARTS[0]},MIG-{UUIDS[0]}/1/0", [PARTS[0], f"MIG-{UUIDS[0]}/1/0"]),
        ("0,0", ["0"]),
        ("1,-1,0", ["1"]),
        *((text, []) for text in ("", "-1", "NoDevFiles", "none")),
    ],
)
def test_what_cuda_visible_devices_names(text: str, names: list[str]) -> None:
    assert [gpu.name for gpu in machine_gpus.named(text)] == names


def test_what_nvidia_smi_prints() -> None:
    assert machine_gpus.listed(FOUR)[3] == (UUIDS[3], "3", "NVIDIA A100-SXM4-40GB")
    assert machine_gpus.listed(WITH_PARTS + FOUR.splitlines()[1]) == [
        (PARTS[0], "0:0", "NVIDIA A100-SXM4-40GB MIG 3g.20gb"),
        (PARTS[1], "0:1", "NVIDIA A100-SXM4-40GB MIG 3g.20gb"),
        (UUIDS[1], "1", "NVIDIA A100-SXM4-40GB"),
    ]
    assert [gpu.name for gpu in machine_gpus.listed(OLD_PARTS)] == [f"MIG-{UUIDS[0]}/9/0"]


def test_each_worker_gets_gpus(nvidia_smi: Callable[..., Environment]) -> None:
    environment = nvidia_smi(FOUR)
    variables, lines = assign(environment, 4)
    assert variables == [
        {"CUDA_VISIBLE_DEVICES": uuid, "TF_SYNCDIST_OWN_GPUS": "1"} for uuid in UUIDS
    ]
    assert lines == ["GPUs: worker 0: 0, worker 1: 1, worker 2: 2, worker 3: 3"]
    variables, lines = assign(environment, 2, 2)
    assert [v["CUDA_VISIBLE_DEVICES"] for v in variables] == [
        ",".join(UUIDS[:2]),
        ",".join(UUIDS[2:]),
    ]
    assert lines == ["GPUs: worker 0: 0 1, worker 1: 2 3"]
    assert "--gpus_per_worker=2" in assign(environment, 2).lines[1]
    # As without a launcher, it has all.
    assert assign(environment, 1) == ([{}], ())
    assert assign(environment, 2, 0).variables == [{"CUDA_VISIBLE_DEVICES": ""}] * 2


def test_a_worker_may_have_several_mig_devices(nvidia_smi: Callable[..., Environment]) -> None:
    variables, lines = assign(nvidia_smi(WITH_PARTS), 1, 2)
    assert variables[0]["CUDA_VISIBLE_DEVICES"] == ",".join(PARTS)
    assert lines[-1].endswith("start one worker for each MIG device instead")


def test_more_workers_than_gpus_share_memory(nvidia_smi: Callable[..., Environment]) -> None:
    variables, lines = assign(nvidia_smi(WITH_PARTS), 3)
    assert [v["CUDA_VISIBLE_DEVICES"] for v in variables] == [PARTS[0], PARTS[1], PARTS[0]]
    assert {v["TF_FORCE_GPU_ALLOW_GROWTH"] for v in variables} == {"true"}
    assert lines[0] == "GPUs: worker 0: 0:0, worker 1: 0:1, worker 2: 0:0"
    assert lines[1].startswith("3 workers share 2 GPUs")


@pytest.mark.parametrize(
    "said, status, each, message",
    [
        (FOUR, 0, 2, "Expected 6 GPUs, 2 for each of 3 workers. Received: 4 GPUs."),
        (BROKEN, 9, 1, "Received: no GPU, because nvidia-smi failed with status 9: NVIDIA-SMI has"),
        ("", 0, 1, "nvidia-smi is missing or lists none"),
    ],
)
def test_gpus_that_cannot_be_had(
    nvidia_smi: Callable[..., Environment], said: str, status: int, each: int, message: str
) -> None:
    with pytest.raises(LaunchError, match=message):
        assign(nvidia_smi(said, status), 3, each)


def test_without_nvidia_smi_nothing_is_said(tmp_path: Path) -> None:
    assert assign({"PATH": str(tmp_path)}, 2) == ([{}, {}], [])
    with pytest.raises(LaunchError, match="nvidia-smi is missing"):
        assign({"PATH": str(tmp_path)}, 2, 1)


def test_an_nvidia_smi_that_fails_leaves_it_to_the_workers(
    nvidia_smi: Callable[..., Environment],
) -> None:
    variables, (line,) = assign(nvidia_smi(BROKEN, 9), 2)
    assert variables == [{}, {}]
    assert line.startswith(
        "each worker selects its own GPUs, because nvidia-smi failed with status"
    )


def test_an_nvidia_smi_that_hangs_is_given_up(nvidia_smi: Callable[..., Environment]) -> None:
    environment = nvidia_smi(FOUR, before="sleep 60")
    begin = time.monotonic()
    with pytest.raises(machine_gpus.UnknownGpusError, match="did not respond within 0.2 s"):
        machine_gpus.find(environment, 0.2)
    assert time.monotonic() - begin < 30


@pytest.mark.timeout(60)
def test_what_workers_are_told(
    launch: Callable[..., Any],
    nvidia_smi: Callable[..., Environment],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    monkeypatch.setenv("PATH", nvidia_smi(FOUR)["PATH"])
    script = "import os; print(os.environ['CUDA_VISIBLE_DEVICES'])"
    job = launch(script, "--num_workers=2", "--gpus_per_worker=2", "script.py")
    assert job.wait() == 0
    assert sorted(job.lines) == [
        "[launcher] GPUs: worker 0: 0 1, worker 1: 2 3",
        f"[worker 0] {UUIDS[0]},{UUIDS[1]}",
        f"[worker 1] {UUIDS[2]},{UUIDS[3]}",
    ]
    # What the user has chosen comes first.
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "3,1")
    job = launch(script, "--num_workers=2", "script.py")
    assert job.wait() == 0
    assert sorted(job.lines) == [
        "[launcher] GPUs: worker 0: 3, worker 1: 1",
        "[worker 0] 3",
        "[worker 1] 1",
    ]
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "")
    job = launch(script, "--num_workers=1", "--gpus_per_worker=1", "script.py")
    assert job.wait() == 2
    (line,) = job.lines
    assert "Received: no GPU, because CUDA_VISIBLE_DEVICES='' selects none" in line
    job = launch(script, "--num_workers=2", "script.py")
    assert job.wait() == 0
    assert "[launcher] no GPU is used, because CUDA_VISIBLE_DEVICES='' selects none" in job.lines
