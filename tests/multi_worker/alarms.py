"""The warnings that fail a job unless its test expects them, because they would be false alarms."""

import re
from collections.abc import Collection, Mapping

PATTERNS = {
    "nan": r"computed NaN or Inf|last epoch is nan or inf|ended with NaN",
    "diverged": r"diverged from worker",
    "missing": r"continuing with \d+ of \d+ workers|a worker was lost during",
}


def unexpected(logs: Mapping[str, str], expected: Collection[str]) -> str:
    """Returns a failure message if a log has a kind of warning that is not in `expected`."""
    unknown = set(expected) - set(PATTERNS)
    assert not unknown, f"`warns` takes a list of {list(PATTERNS)}. Received: warns={expected!r}"
    found = {
        kind: f"{name}: {line}"
        for kind in PATTERNS.keys() - set(expected)
        for name, log in logs.items()
        for line in log.splitlines()
        if re.search(PATTERNS[kind], line)
    }
    if not found:
        return ""
    kinds = sorted({*expected, *found})
    advice = (
        f"If the test causes that on purpose, pass `warns={kinds}` to `run_job` or `Processes`, "
        "or add it to the job in `JOBS`. Otherwise it is a false alarm, which is a bug"
    )
    return "\n".join(["The job has warned unexpectedly:", *found.values(), advice])
