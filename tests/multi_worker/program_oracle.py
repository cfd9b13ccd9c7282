"""Compares drawn Keras programs on several workers with plain Keras.

    python -m tests.multi_worker.program_oracle --first=0 --count=300

`programs/program_grammar.py` combines layers, reshapes, label shapes, losses, optimizers and their
subclasses, callbacks that change settings, and short batches. One job trains many programs.
"""

import argparse
import collections
import sys
import tempfile
from pathlib import Path

import numpy as np

from .harness import run_job

SETUPS = {
    "deferred": {"workers": 2, "prioritized": True},
    "default": {"workers": 2},
    "elastic": {"workers": 2, "options": {"elastic": True}},
    "shares": {"workers": 2, "options": {"worker_shares": [2, 1]}},
    "xla": {"workers": 2, "prioritized": True, "xla": True},
    "devices": {"workers": 2, "devices": 2},
}
_PROGRAMS_PER_JOB = 20
# Relative to the change of the weights, and to the loss.
_TOLERANCE = 1e-3
# No other message excuses a different result.
_NOT_EAGER = "`run_eagerly=True` has no effect"
_UNDIVIDED, _REFUSED = "computes the whole batch", "The step needs the whole batch"


def verdicts_of(directory, cases, setup):
    """Returns each case's program and verdict. `cases` maps names to seeds or to fields.

    A verdict is "right", or begins with "undivided", "refused", "warned", "fault", or "invalid" if
    plain Keras fails.
    """
    plain = _run(directory / "plain", cases, workers=0).results[0]
    valid = {name: case for name, case in cases.items() if _is_valid(plain[name])}
    job = _run(directory / "job", valid, repeats_warnings=True, **SETUPS[setup])
    verdicts = {name: f"invalid: {plain[name].get('error', 'NaN')[-200:]}" for name in cases}
    verdicts |= {name: _verdict(plain[name], job.each(name)) for name in valid}
    return {name: (plain[name]["program"], verdict) for name, verdict in verdicts.items()}


def _run(directory, cases, workers, **arguments):
    directory.mkdir()
    return run_job(
        "drawn_programs.py",
        directory,
        workers=workers,
        arguments=arguments | {"cases": cases},
        seconds=240.0 + 20 * len(cases),
    )


def _is_valid(result):
    return "error" not in result and np.isfinite(result["end"]).all()


def _verdict(plain, workers):
    if errors := [worker["error"] for worker in workers if "error" in worker]:
        is_refused = sum(_REFUSED in error for error in errors) == len(workers)
        return f"{'refused' if is_refused else 'fault'}: {errors[0][-1200:]}"
    lines = [line for worker in workers for line in worker["messages"].splitlines()]
    difference = _difference(plain, workers, lines)
    if difference:
        return f"{'warned' if any(_NOT_EAGER in line for line in lines) else 'fault'}: {difference}"
    return next((f"undivided: {line}" for line in lines if _UNDIVIDED in line), "right")


def _difference(plain, workers, messages):
    chief, expected = workers[0], np.array(plain["end"])
    # A job repairs diverged weights after each epoch.
    if any(w["end"] != chief["end"] for w in workers) or any("diverged" in m for m in messages):
        return "the workers have diverged"
    error = np.linalg.norm(expected - chief["end"]) / np.linalg.norm(expected - plain["start"])
    if not error <= _TOLERANCE:
        return f"the weights are off by {error:.2%} of their change"
    if not np.allclose(chief["losses"], plain["losses"], rtol=_TOLERANCE):
        return f"the losses are {chief['losses']} instead of {plain['losses']}"
    return ""


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=300, help="the number of programs")
    parser.add_argument("--setup", choices=list(SETUPS), nargs="+", default=list(SETUPS))
    given = parser.parse_args()
    end, totals = given.first + given.count, collections.Counter()
    for turn, first in enumerate(range(given.first, end, _PROGRAMS_PER_JOB)):
        setup = given.setup[turn % len(given.setup)]
        cases = {str(seed): seed for seed in range(first, min(first + _PROGRAMS_PER_JOB, end))}
        with tempfile.TemporaryDirectory() as folder:
            verdicts = verdicts_of(Path(folder), cases, setup)
        for seed, (program, verdict) in verdicts.items():
            totals[verdict.partition(":")[0]] += 1
            if verdict != "right":
                print(f"  seed {seed}: {program}\n    {verdict}")
        print(f"{setup} from seed {first}; so far {dict(totals)}", flush=True)
    sys.exit(1 if totals["fault"] else 0)


if __name__ == "__main__":
    main()
