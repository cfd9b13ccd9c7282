"""Workers are restarted while the callbacks of a `fit` train other models."""

import json

import pytest

from ..multi_worker import worker_slots
from ..multi_worker.harness import PROGRAMS, Processes, fork_server

pytestmark = pytest.mark.timeout(400)

CASES = {
    "chief": {
        "hooks": {"epoch_begin": "train_on_batch", "epoch_end": "fit", "train_end": "new"},
        "victims": [0],
        "kill_in": "epoch_end",
        "min_workers": 1,
    },
    "job": {"hooks": {"train_begin": "new", "epoch_end": "fit"}, "victims": [0, 1]},
}


@pytest.mark.parametrize("case", CASES)
def test_both_workers_end_with_the_same_models_and_no_epoch_is_repeated(tmp_path, case):
    arguments = json.dumps({"directory": str(tmp_path), "min_workers": 2} | CASES[case])
    program = fork_server().proxy_for(PROGRAMS / "nested_fits.py")
    flags = ["--num_workers=2", "--max_restarts=1", *program, arguments]
    with worker_slots.reserved(2), Processes(tmp_path, warns=["missing"]) as processes:
        processes.start("launcher", ["-m", "tf_syncdist.launch", *flags], {})
        processes.wait(360, {})
    chief, other = (json.loads((tmp_path / f"worker-{w}.json").read_text()) for w in range(2))
    assert chief == other
    epochs = sum(map(len, chief["losses"]))
    steps, probe_steps = chief["iterations"]
    assert steps == 2 * epochs
    # A backup does not contain the optimizer of a model that a callback trains.
    assert case == "job" or probe_steps == 3 * epochs
    assert processes.text("launcher").count("restarting it") == len(CASES[case]["victims"])
