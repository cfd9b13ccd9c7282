"""Counts each example's uses in the weights of jobs that train on drawn pipelines.

    python -m tests.multi_worker.use_oracle --first=0 --count=200

The cases are drawn in `programs/counted_grammar.py`. In each job, one of them restarts a worker.
"""

import argparse
import json
import sys
import tempfile
from pathlib import Path

import numpy as np

from . import worker_slots
from .harness import PROGRAMS, Processes, fork_server

# The number of workers, `whole_batches` and `worker_shares`.
SETUPS = [
    *[(2, True), (3, True), (2, False), (3, True), (2, True)],
    *[(3, True, "auto"), (2, True, [2, 1]), (2, False, "auto"), (2, True, "auto")],
]
_CASES_PER_JOB = 5
# With fewer examples, a worker could get a single class by chance.
_MIN_SEEN = 14
_FALSE_ALARMS = ("read different data", "examples differently", "cannot join")


def faults_in(folder, seeds, workers, whole_batches, shares=None, restart=None):
    """Runs some cases in one job; returns a line for each fault."""
    options = {"whole_batches": whole_batches, "worker_shares": shares}
    options |= {"min_workers": 1, "skip_lost_examples": True}
    flags = {"directory": str(folder), "seeds": list(seeds), "restart": restart, "options": options}
    launch = ["-m", "tf_syncdist.launch", f"--num_workers={workers}", "--max_restarts=1"]
    with worker_slots.reserved(workers), Processes(folder, warns=["missing"]) as job:
        program = fork_server().proxy_for(PROGRAMS / "counted_uses.py")
        job.start("job", [*launch, *program, json.dumps(flags)], {})
        job.wait(500, {})
    faults = [
        line for line in job.text("job").splitlines() if any(s in line for s in _FALSE_ALARMS)
    ]
    for seed, case in json.loads((folder / "uses.json").read_text()).items():
        found = _judge(case, workers, whole_batches)
        faults += [f"seed {seed}, {' '.join(case['steps'])}: {fault}" for fault in found]
    return faults


def _judge(case, workers, whole_batches):
    if not case["is_back"]:
        yield "the restarted worker never trains"
    expected = np.array(case["expected"])
    # Each worker may drop a short batch, and a shuffle decides which examples are in it.
    dropped = 8 * workers if any(step.endswith("True)") for step in case["steps"]) else 0
    for uses in map(np.array, case["epochs"]):
        copies = max(expected) if dropped else expected
        if np.any(uses > copies) or abs(expected.sum() - uses.sum()) > dropped:
            yield f"wrong uses of {np.flatnonzero(uses != expected).tolist()}"
    classes = {number % workers for number in case["seen"]}
    if whole_batches and len(case["seen"]) >= _MIN_SEEN and len(classes) == 1:
        yield "worker 0 has a single class"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=200, help="the number of cases")
    parser.add_argument("--shares", action="store_true", help="only jobs with worker_shares")
    given = parser.parse_args()
    setups = [setup for setup in SETUPS if len(setup) > 2 or not given.shares]
    end, total = given.first + given.count, 0
    for first in range(given.first, end, _CASES_PER_JOB):
        seeds = range(first, min(first + _CASES_PER_JOB, end))
        setup = setups[first // _CASES_PER_JOB % len(setups)]
        with tempfile.TemporaryDirectory() as folder:
            try:
                faults = faults_in(Path(folder), seeds, *setup, restart=seeds[:2][-1])
            except AssertionError as failed_job:
                faults = [str(failed_job)[-3000:]]
        print(f"{setup} from seed {first}: {len(faults)} faults", *faults, sep="\n  ", flush=True)
        total += len(faults)
    sys.exit(1 if total else 0)


if __name__ == "__main__":
    main()
