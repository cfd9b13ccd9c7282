"""Divides the tests into a gate, which CI runs for every commit, and four parts with all others.

Tests with the marker `release` belong to neither, and run only on request.

The unit is a *group* (see `durations.group_of`), because the tests of a file share their jobs.
`.ci/run` imports this module before it installs anything, so it needs only the standard library.
"""

import collections
import subprocess
from collections.abc import Iterable, Mapping
from pathlib import Path, PurePosixPath

from . import selection

GATE, RELEASE = "gate", "release"
# The folders of tests/ in each part. A file belongs to the innermost folder that is listed.
PARTS = {
    "launch": (".", "checkpoints/fit_results", "worker"),
    "steps": (
        "capabilities",
        "keras_hooks",
        "loss_weighting",
        "step",
        "strategies/inference",
        "strategies/runners",
        "tf_internals",
        "worker/evaluation",
        "worker/metrics",
    ),
    "strategies": (
        "aggregation",
        "control",
        "cutoff",
        "faults",
        "gpu",
        "mixing",
        "propagation",
        "simulated",
        "simulation",
        "step/compression",
        "step/elastic",
        "strategies",
        "transport",
    ),
    "data": ("balancing", "checkpoints", "data", "step/runtime", "tf_internals/datasets"),
}
_PART_OF_FOLDER = {folder: part for part, folders in PARTS.items() for folder in folders}
# A push usually has several commits, and CI does not know how many.
_RECENT_COMMITS = 20

# Files of at most this many CPU seconds are unit tests or small jobs, and belong to the gate.
_MAX_SMALL_CPU_SECONDS = 8
_IN_GATE = (
    # Simulated jobs with random faults of every kind, and with those that once revealed a bug.
    "tests/simulated/test_found.py",
    "tests/simulated/test_jobs.py",
    "tests/simulated/test_regressions.py",
    # Compatibility with released versions.
    "tests/test_manual_names.py",
    "tests/checkpoints/test_released_checkpoints.py",
    "tests/cutoff/test_models.py",
    "tests/cutoff/test_traces.py",
    # A real job for each of the main features: one process's result, fault tolerance, stragglers,
    # elastic training, preemption, and launching over ssh and from a notebook.
    "tests/loss_weighting/test_losses.py",
    "tests/step/test_drawn_programs.py",
    "tests/worker/test_failures.py",
    "tests/cluster/test_restarted_fit.py",
    "tests/faults/test_workers.py",
    "tests/strategies/test_stragglers.py",
    "tests/step/elastic/test_elastic.py",
    "tests/checkpoints/test_preemption.py",
    "tests/cluster/test_fault_table.py",
    "tests/cluster/run_function/test_notebook.py",
    # All strategies with the defaults for GPUs.
    "tests/gpu/test_every_strategy.py",
)
# These stay out of the gate, because .ci/run installs optional libraries only for their parts.
_NEED_EXTRAS = (
    "tests/examples/test_ray.py",
    "tests/checkpoints/test_s3.py",
    "tests/data/test_whole_batches.py",
    "tests/keras_hooks/test_legacy_keras.py",
)


def tier_of(group: str, recorded: Mapping[str, Mapping[str, float]]) -> str:
    """Returns `GATE`, `RELEASE`, or the part that runs a group."""
    if group.endswith(f" {RELEASE}"):
        return RELEASE
    is_small = group in recorded and recorded[group]["cpu_seconds"] <= _MAX_SMALL_CPU_SECONDS
    is_slow = not group.endswith(".py")
    if (is_small or group in _IN_GATE) and not is_slow and group not in _NEED_EXTRAS:
        return GATE
    return _part_of(group)


def _part_of(path: str) -> str:
    """Returns the part for a path in tests/, or in the package, whose folders are the same."""
    folders = map(str, PurePosixPath(path.partition("/")[2]).parents)
    return next(_PART_OF_FOLDER[folder] for folder in folders if folder in _PART_OF_FOLDER)


def most_touched(paths: Iterable[str]) -> str | None:
    """Returns the part with the most changed paths, the first one in a tie, or `None`."""
    counts: collections.Counter[str] = collections.Counter()
    for path in paths:
        # All parts use the harness and its programs.
        is_shared = path.startswith("tests/multi_worker/") or path.rpartition("/")[0] == "tests"
        if path.startswith(("benchmarks/", "examples/")):
            counts[_part_of(f"tests/{path}")] += 1
        elif path.startswith(("tests/", "tf_syncdist/")) and not is_shared:
            counts[_part_of(path)] += 1
    return max(PARTS, key=counts.__getitem__) if counts else None


def part_to_run(root: Path) -> str:
    """Returns the part that the latest commits and the uncommitted changes touch most.

    If they touch none, as in a clone of depth 1, the hash of the commit selects a part.
    """
    command = ["git", "rev-list", "--first-parent", f"--max-count={_RECENT_COMMITS + 1}", "HEAD"]
    commits = subprocess.check_output(command, cwd=root, text=True).split()
    fallback = list(PARTS)[int(commits[0], 16) % len(PARTS)]
    return most_touched(selection.changed_paths(root, commits[-1])) or fallback
