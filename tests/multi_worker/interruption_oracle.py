"""Interrupts drawn scripts, and compares them with the uninterrupted job.

    python -m tests.multi_worker.interruption_oracle --first=0 --count=100

The draws are in `programs/interruption_grammar.py`. A difference is a fault unless a message of the
job explains it. To keep a draw as a test, paste it into `checkpoints/test_interruptions.py`.
"""

import argparse
import collections
import dataclasses
import json
import os
import signal
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

from tf_syncdist.checkpoints import backup_names
from tf_syncdist.checkpoints.checkpoint import Checkpoint

from . import alarms, worker_slots
from .harness import PROGRAMS, Processes, fork_server
from .interruption_checks import Difference, Outcome, compare
from .programs.interruption_grammar import RESTARTS, RESUMES, Draw, draw_from

_JOB_SECONDS = 400.0
# A restarted worker has at least these steps to rejoin before the script ends.
_REJOIN_STEPS = 8


def differences_of(draw: Draw, directory: Path) -> list[Difference]:
    """Runs a draw without and with its interruption, and returns the differences.

    Raises:
        AssertionError: If a job hangs, or ends with an unexpected status.
    """
    whole, interrupted = directory / "whole", directory / "interrupted"
    whole.mkdir(parents=True)
    interrupted.mkdir()
    with worker_slots.reserved(draw.workers):
        _run_job(draw, whole, "job")
        expected = _outcome(draw, whole, _epochs_by_step(whole, worker=0))
        plan = _plan(draw, expected)
        (interrupted / "plan.json").write_text(json.dumps(plan))
        check = _check_restart if draw.interruption in RESTARTS else _check_resume
        return check(draw, interrupted, expected, plan)


def _plan(draw: Draw, expected: Outcome) -> dict[str, Any]:
    """Turns the drawn position into a step that the script has."""
    epochs = sorted(set(expected.epochs.values()))
    steps = expected.steps_of(epochs[draw.epoch % len(epochs)])
    step = steps[draw.step % len(steps)]
    last_release = len(expected.epochs) - _REJOIN_STEPS
    if draw.interruption in RESTARTS:
        step = min(step, last_release - 1)
    fit = expected.epochs[step] // draw.epochs_per_fit
    last_of_fit = max(s for s, e in expected.epochs.items() if e // draw.epochs_per_fit == fit)
    # No other worker can compute the victim's whole batches, so the job waits for it.
    absence = 0 if draw.option == "whole_batches" else draw.absence
    return {
        "interruption": draw.interruption,
        "victim": draw.victim,
        "fit": fit,
        "step": step,
        "release": min(step + absence, last_release, last_of_fit),
        "last_step_of_fit": last_of_fit,
    }


def _check_restart(
    draw: Draw, folder: Path, expected: Outcome, plan: dict[str, Any]
) -> list[Difference]:
    _run_job(draw, folder, "job", restarts=1)
    survivor = 1 if draw.victim == 0 else 0
    received = _outcome(draw, folder, _epochs_by_step(folder, survivor))
    is_back = (folder / "back").exists()
    faults = [] if is_back else [Difference("rejoin", "the restarted worker never trains")]
    return faults + compare(draw, expected, received)


def _check_resume(
    draw: Draw, folder: Path, expected: Outcome, plan: dict[str, Any]
) -> list[Difference]:
    if draw.interruption == "sigterm":
        _run_job(draw, folder, "first", status=128 + signal.SIGTERM)
    else:
        _kill_job(draw, folder)
    epochs = _epochs_by_step(folder, worker=0)
    saved = max(epochs) if draw.interruption == "sigterm" else _saved_steps(folder, expected)
    for path in [folder / "plan.json", *folder.glob("journal-*")]:
        path.rename(folder / f"first-{path.name}")
    _run_job(draw, folder, "job")
    resumed = _epochs_by_step(folder, worker=0)
    faults = []
    if repeated := [step for step in resumed if step <= saved]:
        detail = f"steps {min(repeated)} to {max(repeated)} were saved, but are trained again"
        faults.append(Difference("resume", detail))
    kept = {step: epoch for step, epoch in epochs.items() if step <= saved}
    return faults + compare(draw, expected, _outcome(draw, folder, kept | resumed))


def _start(draw: Draw, job: Processes, name: str, restarts: int = 0) -> None:
    flags = [f"--num_workers={draw.workers}", f"--max_restarts={restarts}"]
    script = fork_server().proxy_for(PROGRAMS / "interrupted_script.py")
    arguments = json.dumps({"directory": ".", "draw": dataclasses.asdict(draw)})
    variables = {"TF_SYNCDIST_TEST_TEARDOWN": "0"}
    job.start(name, ["-m", "tf_syncdist.launch", *flags, *script, arguments], variables)


def _run_job(draw: Draw, folder: Path, name: str, restarts: int = 0, status: int = 0) -> None:
    # The comparison shows whether a warning of an interrupted job had consequences.
    warns = alarms.PATTERNS.keys() - {"nan"} if folder.name == "interrupted" else ()
    with Processes(folder, warns) as job:
        _start(draw, job, name, restarts)
        job.wait(_JOB_SECONDS, {name: status})


def _kill_job(draw: Draw, folder: Path) -> None:
    """Runs a job until all workers wait at the planned step, and kills all of its processes."""
    with Processes(folder, warns=["missing"]) as job:
        _start(draw, job, "first")
        launcher = job.started["first"]
        while len(waiting := list(folder.glob("waiting-*"))) < draw.workers:
            if launcher.poll() is not None or job.seconds > _JOB_SECONDS:
                job.fail("the job has not reached the step at which it is killed")
            time.sleep(0.02)
        # Neither the launcher nor a worker may react to the other's end.
        launcher.send_signal(signal.SIGSTOP)
        for path in waiting:
            os.kill(int(path.name.removeprefix("waiting-")), signal.SIGKILL)


def _saved_steps(folder: Path, expected: Outcome) -> int:
    """Returns the number of steps in the newest complete checkpoint."""
    backups, counts = folder / "backups", [0]
    for name in backup_names.checkpoints_in(os.listdir(backups)):
        checkpoint = Checkpoint.from_bytes((backups / str(name)).read_bytes())
        earlier = sum(epoch < checkpoint.epoch for epoch in expected.epochs.values())
        counts.append(earlier + checkpoint.step)
    return max(counts)


def _epochs_by_step(folder: Path, worker: int) -> dict[int, int]:
    """Reads the journal of a worker's first process."""
    journal, epochs, epoch = folder / f"journal-{worker}-0", {}, 0
    for event in map(json.loads, journal.read_text().splitlines() if journal.exists() else []):
        epoch = event.get("epoch", epoch)
        if "step" in event:
            epochs[event["step"]] = epoch
    return epochs


def _outcome(draw: Draw, folder: Path, epochs: dict[int, int]) -> Outcome:
    paths = {worker: folder / f"final-{worker}.json" for worker in range(draw.workers)}
    missing = [worker for worker, path in paths.items() if not path.exists()]
    assert not missing, f"workers {missing} have not reached the end of the script"
    lines = [line for log in sorted(folder.glob("*.log")) for line in log.read_text().splitlines()]
    return Outcome(
        finals={worker: json.loads(path.read_text()) for worker, path in paths.items()},
        epochs=epochs,
        messages=[line for line in lines if "tf_syncdist: " in line],
    )


def _later_resume(draw: Draw, seed: int, workers: int) -> Draw:
    """Turns a draw into a job that resumes within an epoch after its first."""
    interruption, step = RESUMES[seed % 2], 1 + seed % 3
    position = {"interruption": interruption, "epoch": draw.epoch or 1, "step": step}
    return dataclasses.replace(draw, **position, save_freq=1, workers=workers)


def _report(seed: int, directory: Path, resuming: int | None) -> str:
    """Prints the differences of a seed's draw, and returns "right", "explained" or "fault"."""
    draw = _later_resume(draw_from(seed), seed, resuming) if resuming else draw_from(seed)
    try:
        differences = differences_of(draw, directory)
    except AssertionError as failed_job:
        text = str(failed_job)
        differences = [Difference("job", f"{text.splitlines()[0]}\n{text[-3000:]}")]
    faults = [one for one in differences if not one.message]
    verdict = "fault" if faults else "explained" if differences else "right"
    print(f"seed {seed}: {verdict}" + f"\n  {draw}" * bool(differences), flush=True)
    for one in sorted(differences, key=lambda one: bool(one.message)):
        print(f"    {'explained' if one.message else 'FAULT'}: {one}", flush=True)
    return verdict


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=100, help="the number of draws")
    parser.add_argument("--keep", type=Path, help="keep the jobs' output in this directory")
    parser.add_argument(
        "--resumes", type=int, help="only resume this many workers, in a later epoch"
    )
    given = parser.parse_args()
    # As in conftest.py; it saves a tenth of the CPU time.
    os.environ.setdefault("TF_ENABLE_ONEDNN_OPTS", "0")
    seeds = collections.defaultdict(list)
    for seed in range(given.first, given.first + given.count):
        if given.keep:
            given.keep.mkdir(parents=True, exist_ok=True)
            kept = Path(tempfile.mkdtemp("", f"{seed}-", given.keep.resolve()))
            verdict = _report(seed, kept, given.resumes)
        else:
            with tempfile.TemporaryDirectory() as folder:
                verdict = _report(seed, Path(folder), given.resumes)
        seeds[verdict].append(seed)
    print(f"{len(seeds['right'])} right")
    for verdict in ("explained", "fault"):
        print(f"{len(seeds[verdict])} {verdict}: seeds {seeds[verdict]}")
    sys.exit(1 if seeds["fault"] else 0)


if __name__ == "__main__":
    main()
