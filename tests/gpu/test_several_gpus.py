"""Workers with two GPUs each overlap their transfers, and end with the weights of plain Keras."""

import re
import signal

import numpy as np
import pytest

from .gpu_jobs import on_gpus

pytestmark = pytest.mark.timeout(500)

STEPS = 10
JOBS = {
    "all_needed": on_gpus(2, gpus=2) | {"statuses": {"worker 1": -signal.SIGKILL}},
    "late": on_gpus(2, gpus=2, backup_workers=1),
    "plain": on_gpus(0),
}


@pytest.fixture(params=["deferred", "scaled"])
def case(request):
    return request.param


def test_the_weights_change_as_in_plain_keras(all_needed, plain, case):
    assert all_needed.common(case, "updates") == plain[case]["updates"]
    assert plain[case]["updates"] == STEPS - (case == "scaled")
    # float16 has three digits.
    tolerance = 1e-2 if case == "scaled" else 1e-4
    pairs = zip(all_needed.common(case, "changes"), plain[case]["changes"], strict=True)
    for found, expected in pairs:
        np.testing.assert_allclose(found, expected, atol=tolerance * np.abs(expected).max() + 1e-8)


@pytest.mark.parametrize("name", ["all_needed", "late"])
def test_all_devices_and_workers_keep_the_same_bits(jobs, name, case):
    assert jobs[name].common(case, "devices_agree")
    jobs[name].common(case, "weights_sha256")
    jobs[name].common(case, "optimizer_sha256")
    assert not any("resynchroniz" in log for log in jobs[name].logs.values())
    assert (jobs[name].results[1][case]["replayed"] > 0) == (name == "late")


@pytest.mark.parametrize("name", ["all_needed", "late"])
def test_all_devices_start_their_collectives_in_the_same_order(jobs, name, case):
    counts = []
    for step in (step for steps in jobs[name].each(case, "steps") for step in steps):
        first, second = (
            [key for device, key in step["collectives"] if device.endswith(f"GPU:{number}")]
            for number in range(2)
        )
        assert first == second
        counts.append(len(first))
    assert max(counts) >= 3


def test_a_bucket_is_summed_before_the_backward_pass_has_ended(all_needed, case):
    segments = all_needed.common(case, "segments")
    assert len(set(segments)) >= 3 and segments == sorted(segments)
    assert all_needed.common(case, "all_reduces") == 1


def test_only_loss_scaling_keeps_the_update_from_being_deferred(all_needed, case):
    deferred = sum(step["is_deferred"] for step in all_needed.results[0][case]["steps"])
    log = all_needed.logs["worker 0"].partition(f"begins: {case}\n")[2].partition("begins: ")[0]
    lines = re.findall(r"switched off: (.*)\. That affects only the speed", log)
    if case == "scaled":
        assert not deferred
        assert lines == [
            "deferred updates, because loss scaling needs all gradients before the first update"
        ]
    else:
        assert deferred >= STEPS // 2 and not lines


def test_no_kernel_gets_memory_of_the_wrong_kind(all_needed, case):
    result = all_needed.results[0][case]
    # `ScatterNd` makes the table's gradient dense. Its output is the simulator's known false alarm.
    assert {size for step in result["steps"] for size in step["misplaced"]} <= {
        result["table_bytes"]
    }


def test_a_lost_peer_leaves_no_collective_half_started(all_needed):
    """TensorFlow would cancel it, and destroy all NCCL communicators."""
    events = all_needed.results[0]["lost_peer"]
    first, second = ([key for device, key in events if device.endswith(n)] for n in "01")
    assert first == second != []
