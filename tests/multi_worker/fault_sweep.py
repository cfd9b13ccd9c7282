"""Makes a worker fail at every step and hook of a script, and compares the job with plain Keras.

    python -m tests.multi_worker.fault_sweep --first=0 --count=50

The cases are a fixed permutation of all combinations, so every range of them is a fair sample.
"""

import argparse
import functools
import itertools
import json
import os
import random
import signal
import sys
import tempfile
from pathlib import Path
from typing import NamedTuple

import numpy as np

from . import alarms, worker_slots
from .harness import PROGRAMS, Processes, fork_server

WORKERS = 3
_JOB_SECONDS = 280.0
_EPOCHS, _STEPS = 2, (4, 3)
_FAULTS = ("kill", "restart", "pause", "kill_job")


class Case(NamedTuple):
    """One job. `point` is the `fit`, the epoch, the hook and the batch at which `victim` fails."""

    point: tuple
    fault: str
    accumulates: bool = False
    defers: bool = False
    xla: bool = False
    two_devices: bool = False
    victim: int = WORKERS - 1
    reads_logs: bool = True
    own_log: bool = False


def _points():
    for fit, steps in enumerate(_STEPS):
        yield fit, 0, "train_begin", 0
        for epoch in range(_EPOCHS):
            yield fit, epoch, "epoch_begin", 0
            for batch in range(steps):
                yield from ((fit, epoch, hook, batch) for hook in ("batch_begin", "batch_end"))
            yield from ((fit, epoch, hook, 0) for hook in ("test_begin", "epoch_end"))
        yield fit, _EPOCHS - 1, "train_end", 0


@functools.cache
def all_cases():
    dice, flags = random.Random(0), [(False, True)] * 4
    # Until its first step, a job waits for all of its workers.
    points = [*_points()][3:]
    cases = [
        Case(
            *combination,
            victim=dice.randrange(WORKERS),
            reads_logs=combination[0][2] == "batch_end" or dice.random() < 0.5,
            own_log=dice.random() < 0.5,
        )
        for combination in itertools.product(points, _FAULTS, *flags)
    ]
    dice.shuffle(cases)
    return cases


def _end_of_job(case):
    """Returns the hook at which the other workers are killed: that of the third following step."""
    points = [*_points()]
    later = points[points.index(case.point) + 1 :] if case.point else []
    steps = [point for point in later if point[2] == "batch_begin"]
    return steps[2] if case.fault == "kill_job" and len(steps) > 2 else None


def _run(case, directory, workers, status=0):
    argument = json.dumps(
        case._asdict() | {"directory": str(directory), "end_of_job": _end_of_job(case)}
    )
    command = [str(PROGRAMS / "fault_sweep.py")]
    if workers:
        options = [f"--num_workers={workers}", f"--max_restarts={int(case.fault == 'restart')}"]
        command = ["-m", "tf_syncdist.launch", *options, *fork_server().proxy_for(*command)]
    name = f"job-{len([*directory.glob('job-*')])}"
    warns = alarms.PATTERNS.keys() - {"nan", "diverged"}
    with worker_slots.reserved(workers or 1), Processes(directory, warns) as processes:
        processes.start(name, [*command, argument], {})
        processes.wait(_JOB_SECONDS, {name: status})
    return [json.loads(path.read_text()) for path in sorted(directory.glob("result-*.json"))]


@functools.cache
def _plain(accumulates, two_devices, own_log, is_resumed):
    fault = "kill_job" if is_resumed else "kill"
    case = Case((), fault, accumulates, two_devices=two_devices, own_log=own_log)
    with tempfile.TemporaryDirectory() as folder:
        return _run(case, Path(folder), workers=0)[0]


def _differences(found, expected, path):
    if not isinstance(found, dict):
        is_close = np.shape(found) == np.shape(expected) and np.allclose(
            found, expected, 1e-4, 1e-5
        )
        return [] if is_close else [f"{path}: {found} instead of {expected}"]
    if path != "batch_logs" and found.keys() != expected.keys():
        return [f"{path}: the keys {[*found]} instead of {[*expected]}"]
    inner = (_differences(found[key], expected[key], f"{path} {key}".strip()) for key in found)
    return [each for differences in inner for each in differences]


def differences_of(case, directory):
    """Runs a case, and returns how the workers' results differ from those of plain Keras.

    Raises:
        AssertionError: If a job hangs, or ends with an unexpected status.
    """
    if _end_of_job(case):
        _run(case, directory, WORKERS, status=128 + signal.SIGKILL)
    results = _run(case, directory, WORKERS)
    assert (directory / "fault").exists(), "the victim has not reached its fault"
    assert len(results) >= WORKERS - 1
    expected = _plain(case.accumulates, case.two_devices, case.own_log, case.fault == "kill_job")
    return [each for result in results for each in _differences(result, expected, "")]


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the number of the first case")
    parser.add_argument("--count", type=int, default=len(all_cases()), help="the number of cases")
    parser.add_argument("--keep", type=Path, help="keep the jobs' output in this directory")
    given = parser.parse_args()
    # As in conftest.py; it saves a tenth of the CPU time.
    os.environ.setdefault("TF_ENABLE_ONEDNN_OPTS", "0")
    chosen, wrong = [*enumerate(all_cases())][given.first :][: given.count], []
    with tempfile.TemporaryDirectory() as scratch:
        for number, case in chosen:
            directory = (given.keep or Path(scratch)).resolve() / str(number)
            directory.mkdir(parents=True)
            try:
                differences = differences_of(case, directory)
            except AssertionError as error:
                differences = [str(error)[-2000:]]
            print(number, case, *differences[:3] or ["right"], sep="\n  ", flush=True)
            wrong += [number] * bool(differences)
    print(f"{len(chosen)} cases, {len(wrong)} of them wrong: {wrong}")
    sys.exit(bool(wrong))


if __name__ == "__main__":
    main()
