"""One damaged worker of three ruins neither the model nor its backup."""

import re

import numpy as np
import pytest

from tf_syncdist.step.runtime.nan_origin import NanOrigin
from tf_syncdist.step.traced_step import TracedStep

pytestmark = pytest.mark.timeout(560)

# The damaged worker of each case.
DAMAGED = {"chief": 0, "other": 2, "between_fits": 0, "saved_steps": 0}
ASSIGNED = ["assigned", "assigned_between_fits", "assigned_by_graph"]
JOBS = {
    "all_needed": {"workers": 3, "arguments": {"cases": [*DAMAGED, *ASSIGNED, "nan"]}},
    "deferred": {"workers": 3, "arguments": {"cases": ["chief", "nan"], "priority": True}},
}
for settings in JOBS.values():
    settings["warns"] = ["diverged", "nan"]


def log_of(job, case):
    parts = (part for log in job.logs.values() for part in re.split(r"(?m)^case ", log))
    return "".join(part for part in parts if part.startswith(f"{case}\n"))


@pytest.mark.parametrize(
    ("name", "case"), [*(("all_needed", case) for case in DAMAGED), ("deferred", "chief")]
)
def test_the_majority_repairs_a_damaged_worker(jobs, name, case):
    job = jobs[name]
    assert re.findall(r"worker (\d) diverged", log_of(job, case)) == [str(DAMAGED[case])]
    assert job.common(case, "largest") < 1
    job.common(case, "weights_sha256")
    job.common(case, "optimizer_sha256")


def test_no_checkpoint_within_the_epoch_has_the_damage(all_needed):
    saved = all_needed.common("saved_steps", "saved")
    assert len(saved) > 3 and all(largest < 1 for _, largest in saved)


@pytest.mark.parametrize("case", ASSIGNED)
def test_an_assignment_on_worker_0_applies_to_all(all_needed, case):
    assert all_needed.common(case, "largest") > 500
    all_needed.common(case, "weights_sha256")


@pytest.mark.parametrize("name", JOBS)
def test_nan_names_its_worker_and_spares_the_last_finite_checkpoint(jobs, name):
    job = jobs[name]
    log = log_of(job, "nan")
    assert re.findall(r"worker (\d) has computed NaN", log) == ["2"]
    assert log.count("saves no backups") == log.count("is set aside") == 1
    ((epoch, largest),) = job.common("nan", "saved")
    assert epoch == 1 and largest < 1
    assert sorted(file.suffix for file in (job.directory / "nan").iterdir()) == [".aside", ".npz"]


@pytest.mark.parametrize(("dtype", "names_overflow"), [("float16", True), ("float32", False)])
def test_the_warning_names_an_overflow_of_compressed_gradients(dtype, names_overflow):
    sent = {0: np.full(3, np.inf, dtype)}
    warning = NanOrigin(worker=1).on_sent(0, TracedStep(), 0, sent, count=1)
    assert warning.startswith("worker 1 has computed NaN or Inf")
    assert ("overflows above 65,504" in warning) == names_overflow
