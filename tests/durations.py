"""Records how long the tests take: `pytest --record_durations` updates durations.json."""

import collections
import contextlib
import json
import os
from pathlib import Path

import pytest

from . import tiers

_FILE = Path(__file__).with_suffix(".json")
_PROPERTY = "cpu_seconds"
_GROUP = "group_and_sizes"


def recorded() -> dict[str, dict[str, float]]:
    """Returns the `seconds` and `cpu_seconds` of each group of tests."""
    return json.loads(_FILE.read_text())


def group_of(test: pytest.Item) -> str:
    """Returns a test's file. Its slow tests are a separate group, which `slow("NAME")` divides.

    Tests with the marker `release` are separate groups too.
    """
    file, slow = test.nodeid.partition("::")[0], test.get_closest_marker("slow")
    group = file if slow is None else " ".join([file, "slow", *slow.args])
    return f"{group} {tiers.RELEASE}" if test.get_closest_marker("release") else group


def file_of(group: str) -> str:
    return group.partition(" ")[0]


def cpu_seconds(pid: int) -> float:
    """Returns the CPU time of a process and of all its descendants, living or reaped."""
    seconds = 0.0
    with contextlib.suppress(OSError):  # A process may end at any time.
        fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
        # utime, stime, cutime and cstime; see proc(5).
        seconds = sum(map(int, fields[11:15])) / os.sysconf("SC_CLK_TCK")
        for thread in os.listdir(f"/proc/{pid}/task"):
            with contextlib.suppress(OSError):  # So may a thread.
                children = Path(f"/proc/{pid}/task/{thread}/children").read_text().split()
                seconds += sum(cpu_seconds(int(child)) for child in children)
    return seconds


class Recorder:
    """A pytest plugin. With pytest-xdist, the workers measure and the controller writes.

    A group is recorded only if all its tests ran without a failure. The time of a partial run could
    move a long file into the gate. For the same reason, a run that skips half of a group's tests
    never shortens its recorded time.
    """

    def __init__(self) -> None:
        self._totals: dict[str, dict[str, float]] = {}
        self._cpu_at_start = 0.0
        self._collected: collections.Counter[str] = collections.Counter()
        self._remaining: dict[str, int] = {}
        self._failed: set[str] = set()
        self._skipped: collections.Counter[str] = collections.Counter()
        self._sizes: dict[str, int] = {}

    @pytest.hookimpl(wrapper=True)
    def pytest_make_collect_report(self):
        # Later hooks do not see the other tests of a file that is given as FILE::TEST.
        report = yield
        for node in report.result:
            if isinstance(node, pytest.Item):
                self._collected[group_of(node)] += 1
        return report

    @pytest.hookimpl(tryfirst=True)
    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        file = file_of(group_of(item))
        sizes = {group: size for group, size in self._collected.items() if file_of(group) == file}
        item.user_properties.append((_GROUP, (group_of(item), sizes)))
        self._cpu_at_start = cpu_seconds(os.getpid())

    @pytest.hookimpl(wrapper=True)
    def pytest_runtest_teardown(self, item: pytest.Item):
        try:
            return (yield)
        finally:
            item.user_properties.append((_PROPERTY, cpu_seconds(os.getpid()) - self._cpu_at_start))

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        properties = dict(report.user_properties)
        if _GROUP not in properties:
            # The process of this test has crashed, so its group stays incomplete.
            return
        group, sizes = properties[_GROUP]
        self._sizes |= sizes
        if report.failed:
            self._failed.add(group)
        if report.skipped:
            self._skipped[group] += 1
        if report.when == "teardown":
            self._remaining[group] = self._remaining.get(group, sizes[group]) - 1
        totals = self._totals.setdefault(group, {"seconds": 0.0, "cpu_seconds": 0.0})
        totals["seconds"] += report.duration
        totals["cpu_seconds"] += max(0.0, properties.get(_PROPERTY, 0.0))

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if hasattr(session.config, "workerinput"):
            return
        complete = {
            group: totals
            for group, totals in self._totals.items()
            if self._remaining.get(group) == 0 and group not in self._failed
        }
        files = {file_of(group) for group in self._sizes}
        # A file that has run may have lost a group, such as its slow tests.
        previous = {
            group: totals
            for group, totals in recorded().items()
            if group in self._sizes or file_of(group) not in files
        }
        for group in complete.keys() & previous.keys():
            is_partial = 2 * self._skipped[group] >= self._sizes[group]
            if is_partial and complete[group]["seconds"] < previous[group]["seconds"]:
                del complete[group]
        if others := sorted(self._totals.keys() - complete.keys()):
            print(f"\nNot recorded, because tests failed or did not run: {', '.join(others)}")
        lines = [
            f"  {json.dumps(group)}: {json.dumps({k: round(v, 1) for k, v in totals.items()})}"
            for group, totals in sorted((previous | complete).items())
            if (session.config.rootpath / file_of(group)).exists()
        ]
        _FILE.write_text("{\n" + ",\n".join(lines) + "\n}\n")
