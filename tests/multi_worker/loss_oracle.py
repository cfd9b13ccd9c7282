"""Compares drawn training steps on several replicas with plain Keras.

    python -m tests.multi_worker.loss_oracle --first=0 --count=2000

The steps are drawn in `programs/loss_grammar.py`.
"""

import argparse
import collections
import importlib.metadata
import sys
import tempfile
from pathlib import Path

from .harness import run_job

# With older Keras, devices with parts of different sizes do not know these while a step is traced.
_KERAS = tuple(map(int, importlib.metadata.version("keras").split(".")[:2]))
_UNEVEN_ROWS = 11 if _KERAS >= (3, 16) else 12

SETUPS = {
    "two_workers": {"workers": 2},
    "three_workers": {"workers": 3, "rows": 11},
    "two_devices": {"workers": 0, "devices": 2},
    "three_devices": {"workers": 0, "devices": 3, "rows": _UNEVEN_ROWS},
    "xla": {"workers": 2, "xla": True},
    "float16": {"workers": 2, "float16": True},
    "priority": {"workers": 2, "priority": True},
    "elastic": {"workers": 2, "options": {"elastic": True}},
    "backup_workers": {"workers": 3, "backup_workers": 1},
}
_DRAWS_PER_JOB = 50


def verdicts_of(directory, first, count, workers, **arguments):
    """Runs some draws in one job; returns the chief's verdict and the form, by seed."""
    arguments |= {"first": first, "count": count}
    seconds = 240.0 + 20 * count
    job = run_job("loss_steps.py", directory, workers=workers, arguments=arguments, seconds=seconds)
    return job.results[0]


def kind_of(result):
    kind = result["verdict"].partition(":")[0]
    return kind if kind in ("right", "undivided") else "fault"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--count", type=int, default=200, help="the number of draws")
    parser.add_argument("--setup", choices=list(SETUPS), nargs="+", default=list(SETUPS)[:2])
    given = parser.parse_args()
    end, totals = given.first + given.count, collections.Counter()
    for turn, first in enumerate(range(given.first, end, _DRAWS_PER_JOB)):
        name, count = given.setup[turn % len(given.setup)], min(end - first, _DRAWS_PER_JOB)
        with tempfile.TemporaryDirectory() as folder:
            results = verdicts_of(Path(folder), first, count, **SETUPS[name])
        for seed, result in results.items():
            if kind_of(result) != "right":
                print(f"  seed {seed}: {result['form']}\n    {result['verdict'][-1500:]}")
        totals.update(map(kind_of, results.values()))
        print(f"{name} from seed {first}; so far {dict(totals)}", flush=True)
    sys.exit(1 if totals["fault"] else 0)


if __name__ == "__main__":
    main()
