"""Trains public Keras programs on workers, and compares them with plain Keras.

    python -m benchmarks.public_programs --keras_core=PATH --keras_io=PATH --output=DIR

The exit status is 1 if a program crashes, differs silently or has no reference. See
README.md in this folder for the checkouts, the method and the results.
"""

from __future__ import annotations

import fnmatch
import importlib
import importlib.util
import os
import pathlib
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING

from absl import app, flags

from benchmarks.common import quick
from benchmarks.public_programs import tables, verdicts
from benchmarks.public_programs.program import Program

if TYPE_CHECKING:
    from benchmarks.public_programs.comparison import Comparison

_CHECKOUTS = [
    flags.DEFINE_string("keras_core", None, "A checkout of keras-team/keras-core."),
    flags.DEFINE_string("keras_io", None, "A checkout of keras-team/keras-io."),
    flags.DEFINE_string("keras_rs", None, "A checkout of keras-team/keras-rs."),
]
_WORKERS = flags.DEFINE_list("workers", ["2", "3"], "Numbers of workers.")
_ONLY = flags.DEFINE_list("only", ["*"], "Patterns of programs, such as 'vision/*,*/vae'.")
_OUTPUT = flags.DEFINE_string("output", None, "The folder for results and logs.", required=True)
_AGAIN = flags.DEFINE_enum(
    "again",
    "nothing",
    ["nothing", "faults", "workers", "all"],
    "What to repeat although --output has its result: the jobs with a fault, all jobs of workers, "
    "or plain Keras as well, which is necessary after a change of a recipe.",
)
_TIMEOUT = flags.DEFINE_float("timeout_seconds", 600, "The time limit of one training.")
flags.register_validator(
    _WORKERS,
    lambda counts: bool(counts) and all(count.isdigit() and int(count) > 1 for count in counts),
    "each number of workers must be at least 2, as in --workers=2,3",
)

_ENVIRONMENT = {
    "CUDA_VISIBLE_DEVICES": "-1",
    "TF_CPP_MIN_LOG_LEVEL": "2",
    # Idle threads of the pool spin, which would count as CPU time.
    "TF_NUM_INTRAOP_THREADS": "1",
}


def main(argv: Sequence[str]) -> int:
    if len(argv) > 1:
        raise app.UsageError(f"Only flags are accepted. Received: {argv[1:]}.")
    quick.shrink(only=["applications/perceptron"], workers=["2"])
    checkouts = _checkouts()
    # TensorFlow reads these variables when it is imported.
    os.environ.update(_ENVIRONMENT | dict(os.environ))
    from benchmarks.public_programs import recipes
    from benchmarks.public_programs.comparison import Comparison

    output = pathlib.Path(_OUTPUT.value).resolve()
    programs = _selected(recipes.PROGRAMS)
    by_workers: dict[int, dict] = {int(count): {} for count in _WORKERS.value}
    # The trainings of a program follow each other, so that they meet a similar load.
    for program in programs:
        comparison = Comparison(program, checkouts, output, _TIMEOUT.value)
        if _AGAIN.value == "all":
            comparison.forget_reference()
        for num_workers, by_name in by_workers.items():
            by_name[program.name] = _outcome(program, comparison, num_workers, checkouts)
    print(f"\n{tables.report(by_workers)}")
    outcomes = [outcome for by_name in by_workers.values() for outcome in by_name.values()]
    return int(any(outcome and outcome.verdict in verdicts.FAULTS for outcome in outcomes))


def _checkouts() -> dict[str, pathlib.Path]:
    checkouts = {flag.name: pathlib.Path(flag.value).resolve() for flag in _CHECKOUTS if flag.value}
    for name, path in checkouts.items():
        if not (path / "examples").is_dir():
            raise app.UsageError(
                f"A checkout must have a folder `examples`. Received: --{name}={path}. Pass the "
                "root of the repository."
            )
    return checkouts


def _selected(programs: Sequence[Program]) -> list[Program]:
    names = [program.name for program in programs]
    for pattern in _ONLY.value:
        if not fnmatch.filter(names, pattern):
            raise app.UsageError(
                f"Each pattern must match a program. Received: --only={pattern}. Choose from: "
                f"{', '.join(names)}."
            )
    return [p for p in programs if any(fnmatch.fnmatch(p.name, only) for only in _ONLY.value)]


def _outcome(
    program: Program,
    comparison: Comparison,
    num_workers: int,
    checkouts: Mapping[str, pathlib.Path],
) -> verdicts.Outcome | None:
    """Returns the stored outcome, or else a new one; `None` if the program cannot be run."""
    stored = comparison.stored_outcome(num_workers)
    if stored and _AGAIN.value == "nothing":
        return stored
    if stored and _AGAIN.value == "faults" and stored.verdict not in verdicts.FAULTS:
        return stored
    if program.source and program.source.checkout not in checkouts:
        print(f"{program.name} needs --{program.source.checkout}.")
        return None
    if program.library:
        if not importlib.util.find_spec(program.library):
            print(f"{program.name} needs the module {program.library}.")
            return None
        importlib.import_module(program.library)  # Once, instead of in each fork.
    outcome = comparison.run(num_workers)
    print(tables.progress(program.name, num_workers, outcome), flush=True)
    return outcome


if __name__ == "__main__":
    app.run(main)
