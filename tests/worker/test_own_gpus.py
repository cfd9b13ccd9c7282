"""Which of the GPUs that it sees a worker lets TensorFlow take."""

import os

import pytest
from tensorflow.python.eager import context as tf_context

from tf_syncdist.cluster import machine_gpus
from tf_syncdist.cluster.roles import ClusterRole
from tf_syncdist.worker.joining import take_own_gpus, tell_of_unused_gpus

WORKERS = ("n1:1", "n2:1", "n1:2", "n1:3", "n1:4")


@pytest.fixture
def begin_with(monkeypatch: pytest.MonkeyPatch) -> object:
    """Lets TensorFlow begin anew, on a machine with some GPUs."""

    def begin(gpus: int) -> tf_context.Context:
        monkeypatch.setattr(machine_gpus, "on_machine", lambda _: gpus)
        monkeypatch.delitem(os.environ, "CUDA_VISIBLE_DEVICES", raising=False)
        context = tf_context.Context()
        devices = [tf_context.PhysicalDevice("/physical_device:CPU:0", "CPU")]
        for number in range(gpus):
            name = f"/physical_device:GPU:{number}"
            devices.append(tf_context.PhysicalDevice(name, "GPU"))
        context._physical_devices = devices
        context._physical_device_to_index = {d: n for n, d in enumerate(devices)}
        context._pluggable_devices = []
        context._visible_device_list = list(devices)
        context._memory_growth_map = dict.fromkeys(devices[1:])
        monkeypatch.setattr(tf_context, "_context", context)
        return context

    return begin


def options(context: tf_context.Context) -> tuple[str, bool]:
    """Returns what TensorFlow's runtime is told of GPUs when it begins."""
    given = context.config.gpu_options
    return given.visible_device_list, given.allow_growth


def test_each_worker_of_a_machine_takes_its_own(
    begin_with: object, capfd: pytest.CaptureFixture
) -> None:
    for worker, gpu in ((0, "0"), (2, "1"), (4, "3")):
        context = begin_with(4)
        take_own_gpus(ClusterRole("worker", worker, WORKERS, ()))
        assert options(context) == (gpu, False)
        assert f"worker {worker} uses GPU {gpu} of 4, as" in capfd.readouterr().err


def test_more_workers_than_gpus_share_them(
    begin_with: object, capfd: pytest.CaptureFixture
) -> None:
    context = begin_with(2)
    take_own_gpus(ClusterRole("worker", 4, WORKERS, ()))
    assert options(context) == ("1", True)
    assert "uses GPU 1 of 2 and shares its memory" in capfd.readouterr().err


def test_what_the_program_or_who_started_it_has_chosen_stays(
    begin_with: object, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture
) -> None:
    role = ClusterRole("worker", 0, WORKERS, ())
    context = begin_with(4)
    context.set_visible_devices(context.list_physical_devices("GPU")[2:], "GPU")
    take_own_gpus(role)
    assert options(context) == ("2,3", False)
    context = begin_with(4)
    monkeypatch.setenv("TF_SYNCDIST_OWN_GPUS", "1")
    take_own_gpus(role)
    assert options(context) == ("0,1,2,3", False)
    assert capfd.readouterr().err == ""


def test_a_strategy_that_is_made_too_late_says_so(
    begin_with: object, capfd: pytest.CaptureFixture
) -> None:
    context = begin_with(4)
    context._context_handle = object()
    take_own_gpus(ClusterRole("worker", 0, WORKERS, ()))
    (line,) = capfd.readouterr().err.splitlines()
    assert "because TensorFlow was initialized before the strategy was created" in line
    assert "Create the strategy first" in line


def test_gpus_for_which_tensorflow_lacks_cuda_are_named_once(
    begin_with: object, monkeypatch: pytest.MonkeyPatch, capfd: pytest.CaptureFixture
) -> None:
    monkeypatch.setattr(machine_gpus, "unused", lambda _: 4)
    begin_with(0)
    for worker in (0, 2, 3):
        tell_of_unused_gpus(ClusterRole("worker", worker, WORKERS, ()))
    (line,) = capfd.readouterr().err.splitlines()
    assert "none of this machine's 4 GPU(s)" in line and "tensorflow[and-cuda]" in line
    begin_with(4)
    tell_of_unused_gpus(ClusterRole("worker", 0, WORKERS, ()))
    assert capfd.readouterr().err == ""
