"""Records how long each test file takes: `pytest --record_durations` updates durations.json."""

import collections
import contextlib
import json
import os
from pathlib import Path

import pytest

_FILE = Path(__file__).with_suffix(".json")
_PROPERTY = "cpu_seconds"
_TEST_COUNT = "tests_in_file"


def recorded() -> dict[str, dict[str, float]]:
    """Returns the `seconds` and `cpu_seconds` of each file, by its path from the project's root."""
    return json.loads(_FILE.read_text())


def _cpu_seconds(pid: int) -> float:
    """Returns the CPU time of a process and of all its descendants, living or reaped."""
    seconds = 0.0
    with contextlib.suppress(OSError):  # A process may end at any time.
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        # utime, stime, cutime and cstime; see proc(5).
        seconds = sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
        for children in Path(f"/proc/{pid}/task").glob("*/children"):
            seconds += sum(_cpu_seconds(int(child)) for child in children.read_text().split())
    return seconds


class Recorder:
    """A pytest plugin. With pytest-xdist, the workers measure and the controller writes.

    A file is recorded only if all its tests, except the slow ones, ran without a failure. The time
    of a partial run could move a long file into the core. For the same reason, a run with skipped
    tests never shortens a recorded time.
    """

    def __init__(self) -> None:
        self._totals: dict[str, dict[str, float]] = {}
        self._cpu_at_start = 0.0
        self._collected: collections.Counter[Path] = collections.Counter()
        self._remaining: dict[str, int] = {}
        self._failed: set[str] = set()
        self._with_skips: set[str] = set()

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self):
        # Later hooks do not see the other tests of a file that is given as FILE::TEST.
        report = yield
        for node in report.result:
            if isinstance(node, pytest.Item) and not node.get_closest_marker("slow"):
                self._collected[node.path] += 1
        return report

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self) -> None:
        self._cpu_at_start = _cpu_seconds(os.getpid())

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self, item: pytest.Item):
        try:
            return (yield)
        finally:
            item.user_properties.append((_PROPERTY, _cpu_seconds(os.getpid()) - self._cpu_at_start))
            item.user_properties.append((_TEST_COUNT, self._collected[item.path]))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if "slow" in report.keywords:
            return
        file = report.nodeid.partition("::")[0]
        properties = dict(report.user_properties)
        if report.failed:
            self._failed.add(file)
        if report.skipped:
            self._with_skips.add(file)
        if report.when == "teardown":
            self._remaining[file] = self._remaining.get(file, properties[_TEST_COUNT]) - 1
        totals = self._totals.setdefault(file, {"seconds": 0.0, "cpu_seconds": 0.0})
        totals["seconds"] += report.duration
        totals["cpu_seconds"] += max(0.0, properties.get(_PROPERTY, 0.0))

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if hasattr(session.config, "workerinput"):
            return
        complete = {
            file: totals
            for file, totals in self._totals.items()
            if self._remaining.get(file) == 0 and file not in self._failed
        }
        for file in self._with_skips & complete.keys() & recorded().keys():
            if complete[file]["seconds"] < recorded()[file]["seconds"]:
                del complete[file]
        if others := sorted(self._totals.keys() - complete.keys()):
            print(f"\nNot recorded, because tests failed or did not run: {', '.join(others)}")
        lines = [
            f"  {json.dumps(file)}: {json.dumps({k: round(v, 1) for k, v in totals.items()})}"
            for file, totals in sorted((recorded() | complete).items())
            if (session.config.rootpath / file).exists()
        ]
        _FILE.write_text("{\n" + ",\n".join(lines) + "\n}\n")
