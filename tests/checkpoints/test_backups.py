"""A job that is killed as a whole goes on from its last backup when it is started again."""

import re
import shutil
import signal
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from ..multi_worker.harness import JobResult, run_job

pytestmark = pytest.mark.timeout(560)

WORKERS, STEPS, EPOCHS = 2, 6, 4
KILLED = {f"worker {w}": -signal.SIGKILL for w in range(WORKERS)}


def run(directory: Path, statuses: dict[str, int] | None = None, **arguments: Any) -> JobResult:
    given = {"shared": False, "save_freq": "epoch", "keep": 1, "kill_at": None}
    given |= {"backup_workers": 0, "compare": False} | arguments
    return run_job(
        "backups.py", directory, workers=WORKERS, arguments=given, statuses=statuses, seconds=250
    )


def test_a_killed_job_ends_as_if_it_had_not_been_killed(tmp_path: Path) -> None:
    run(tmp_path, KILLED, kill_at=[2, 3])
    # Each directory has a copy, so the job does not need worker 0's.
    first, second = tmp_path.glob("own-*/*.npz")
    assert first.name == second.name
    shutil.rmtree(tmp_path / "own-0")

    resumed = run(tmp_path, compare=True)
    assert resumed.common("epochs") == [2, 3]
    assert resumed.common("rounds") == 2 * STEPS
    assert re.search("resuming in epoch 3 from .* on worker 1", resumed.logs["worker 0"])
    assert resumed.common("iterations") == EPOCHS * STEPS
    assert resumed.common("left"), "backups outlive `fit`"
    assert not [*tmp_path.glob("own-*")], "each host deletes them at the end of the script"
    # A later fit begins where it is told to.
    assert resumed.common("again", "epochs") == [0]
    assert resumed.common("again", "losses") == 1
    resumed.common("again", "weights_sha256")
    for name in ("weights_sha256", "optimizer_sha256"):
        assert resumed.common(name) == resumed.common("whole", name)
    assert resumed.common("loss") == resumed.common("whole", "loss")


def test_workers_can_share_a_directory_and_save_within_an_epoch(tmp_path: Path) -> None:
    given = {"shared": True, "save_freq": 4, "keep": 2, "backup_workers": 1}
    run(tmp_path, KILLED, kill_at=[2, 2], **given)
    # After steps 4, 8 and 12, the last of which was that of an epoch.
    names = sorted(p.name for p in tmp_path.glob("shared/*"))
    assert len(names) == 2 and all(n.startswith("backup-") for n in names)

    resumed = run(tmp_path, **given)
    resumed.common("weights_sha256")
    assert resumed.common("epochs") == [2, 3]
    assert resumed.common("iterations") == EPOCHS * STEPS
    assert not (tmp_path / "shared").exists()


def test_all_workers_refuse_what_worker_0_cannot_read(tmp_path: Path) -> None:
    (tmp_path / "own-0").mkdir()
    file = tmp_path / "own-0" / "backup-00000007.npz"
    np.savez(file, weights=np.zeros(3))
    job = run(tmp_path, {f"worker {w}": 1 for w in range(WORKERS)})
    assert not job.results
    logs = [job.logs[f"worker {w}"] for w in range(WORKERS)]
    assert re.search(rf"BackupError: .*{re.escape(str(file))}.*Delete it", logs[0])
    # Without a `ps` task, worker 0 may take the service with it before its error has arrived.
    assert all("worker 0" in log for log in logs[1:])


@pytest.mark.parametrize("strategy", ["backup workers", "averaging"])
def test_a_job_resumes_from_a_straggler_and_copies_its_checkpoint(
    strategy: str, tmp_path: Path
) -> None:
    job = run_job("backup_copies.py", tmp_path, workers=2, arguments={"strategy": strategy})
    assert job.common("second", "epochs") == [2, 3]
    assert job.results[1]["first"]["files"][-1] in job.results[0]["second"]["files"]
