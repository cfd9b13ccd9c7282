"""Plants bugs into a copy of the package, one at a time, and says which ones simulated jobs notice.

python -m tests.simulated.planted --count=300

A bug that is not noticed shows which fault is missing.
"""

import argparse
import pathlib
import re
import shutil
import subprocess
import sys
import tempfile
from typing import NamedTuple

import tf_syncdist

PACKAGE = pathlib.Path(tf_syncdist.__file__).parent


class Bug(NamedTuple):
    """What stands in a file of the package, and what takes its place."""

    what: str
    file: str
    right: str
    wrong: str


BUGS = (
    Bug(
        "half of the members are a majority, whichever half",
        "control/quorum.py",
        "return min(members) in present if wins_tie is None else wins_tie",
        "return True",
    ),
    Bug(
        "a minority goes on",
        "control/quorum.py",
        "return 2 * len(present) >= len(members)",
        "return 3 * len(present) >= len(members)",
    ),
    Bug(
        "the members before a change are not asked",
        "control/quorum.py",
        "for who, names in both if who]",
        "for who, names in both[:1] if who]",
    ),
    Bug(
        "new processes vote at once",
        "control/quorum.py",
        "if processes is None:",
        "if True:",
    ),
    Bug(
        "votes for an older state are kept",
        "control/quorum.py",
        "if self.state.order > order:",
        "if False:",
    ),
    Bug(
        "a few go on alone where few are enough for a round",
        "aggregation/rounds/round_state.py",
        "if 2 * len(contributors) > self.num_workers or",
        "if True or",
    ),
    Bug(
        "a closed connection proves that its process has ended",
        "aggregation/job.py",
        "if worker in self._roster.done:",
        "if True:",
    ),
    Bug(
        "a job begins although some that were there have gone elsewhere",
        "control/membership.py",
        "(has_all and not self.never_connected)",
        "(has_all or not self.never_connected)",
    ),
    Bug(
        "a first service behind a thin link goes on after it has handed over",
        "control/lifecycle.py",
        "        self._transition(ShardEvent.SLOW_LINK)\n",
        "",
    ),
    Bug(
        "an aggregator stays although a worker was let in elsewhere since",
        "control/lifecycle.py",
        "if snapshot.term > self.term and not was_sent_back:",
        "if False:",
    ),
    Bug(
        "a worker keeps results that were computed anew",
        "transport/session/exchanges.py",
        "if welcome.is_void:",
        "if False:",
    ),
    Bug(
        "a worker goes on with other variables than the contributors to a result had",
        "transport/session/exchanges.py",
        'self.differs |= result.HasField("lineage") and',
        "self.differs |= False and",
    ),
    Bug(
        "a stored result is that of another round",
        "transport/session/results.py",
        "found = self.results.get(wanted.step, {})",
        "found = self.results.get(wanted.step - 1, self.results.get(wanted.step, {}))",
    ),
    Bug(
        "strangers are refused after they have changed something",
        "aggregation/joining.py",
        "        self._leadership.check(hello)\n",
        "        self._leadership.compare_snapshot(hello)\n        self._leadership.check(hello)\n",
    ),
    Bug(
        "after an error the aggregator goes on with what is changed by half",
        "aggregation/job.py",
        "if actions := self.lifecycle.on_error(self._failure):",
        "if actions := []:",
    ),
    Bug(
        "other threads run between an error and the step-down",
        "aggregation/workers/job_lock.py",
        "self.on_error(error)",
        "pass",
    ),
    Bug(
        "a checkpoint holds a step that only its worker has completed",
        "transport/session/commits.py",
        "if not self.config.can_move or step is None:",
        "if True:",
    ),
    Bug(
        "a contribution counts twice",
        "aggregation/rounds/rounds.py",
        "if worker in state.contributors:",
        "if False:",
    ),
)


def notices(bug: Bug, options: list[str]) -> str:
    """Returns what simulated jobs say of a bug; empty if they do not notice it."""
    with tempfile.TemporaryDirectory() as folder:
        copy = pathlib.Path(folder)
        for part in (PACKAGE, pathlib.Path(__file__).parents[1]):
            shutil.copytree(part, copy / part.name, ignore=shutil.ignore_patterns("__pycache__"))
        path = copy / PACKAGE.name / bug.file
        source = path.read_text()
        if source.count(bug.right) != 1:
            raise ValueError(f"Expected {bug.right!r} once in {bug.file}. Change `BUGS`.")
        path.write_text(source.replace(bug.right, bug.wrong))
        command = [sys.executable, "-m", "tests.simulated", "--drawn", "--stop", *options]
        environment = {"PYTHONPATH": folder, "PYTHONDONTWRITEBYTECODE": "1"}
        done = subprocess.run(command, cwd=copy, env=environment, capture_output=True, text=True)
        found = re.search(r"^seed .*", done.stdout, re.MULTILINE)
        if done.returncode and not found:
            raise RuntimeError(done.stderr)
        return found.group() if found else ""


def main() -> int:
    """Returns 1 if fewer than nine of ten bugs are noticed."""
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("--count", type=int, default=300, help="how many jobs for each bug")
    parser.add_argument("--first", type=int, default=0, help="the first seed")
    parser.add_argument("--only", default="", help="a part of a bug's description")
    args = parser.parse_args()
    options = [f"--count={args.count}", f"--first={args.first}"]
    bugs = [bug for bug in BUGS if args.only in bug.what]
    noticed = 0
    for bug in bugs:
        said = notices(bug, options)
        noticed += bool(said)
        print(f"{bug.what}: {said[:200] or 'NOT NOTICED'}", flush=True)
    print(f"{noticed} of {len(bugs)} noticed")
    return int(10 * noticed < 9 * len(bugs))


if __name__ == "__main__":
    sys.exit(main())
