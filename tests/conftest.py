"""Options, test order and the fixtures for jobs that the tests of one file share."""

import collections
import gc
import math
import os
import signal
import subprocess
import sys
from typing import Any

import hypothesis
import pytest

from . import durations, selection, tiers
from .multi_worker.harness import JobResult, Jobs

# Files that were recorded at no more than this belong to the core without a marker.
_MAX_CORE_SECONDS = 4.0

_CHANGED_PATHS = pytest.StashKey[list[str]]()
_COLLECTED = pytest.StashKey[list[pytest.Item]]()

# TensorFlow enables oneDNN only on some CPUs. There, its rewriting of each new graph takes a tenth
# of the tests' time. This must precede the import of TensorFlow.
os.environ.setdefault("TF_ENABLE_ONEDNN_OPTS", "0")

# Hypothesis takes an example of 0.2 s for an error, but other tests may have the cores meanwhile.
hypothesis.settings.register_profile(
    "shared_cores", deadline=None, suppress_health_check=[hypothesis.HealthCheck.too_slow]
)
hypothesis.settings.load_profile("shared_cores")


class _FailureAnnouncer:
    """Names each failure at once: the summary can be hours away, and a time limit prevents it."""

    def __init__(self, config: pytest.Config) -> None:
        self._config = config

    @pytest.hookimpl(trylast=True)
    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        terminal = self._config.pluginmanager.get_plugin("terminalreporter")
        if report.failed and terminal:
            errors = [line for line in report.longreprtext.splitlines() if line.startswith("E ")]
            terminal.write_line("\n".join(["", f"{report.nodeid} failed:", *errors[:10]]))
            terminal.flush()


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption(
        "--changed_since",
        metavar="REVISION",
        help="run the core tests, and those for the paths that differ from this git revision",
    )
    parser.addoption(
        "--tier",
        action="append",
        choices=[tiers.GATE, *tiers.PARTS, tiers.RELEASE],
        help="run only the tests of this tier; may be repeated. Add `-m ''` for the slow tests",
    )
    parser.addoption(
        "--record_durations",
        action="store_true",
        help="write the time of each test file that runs to tests/durations.json",
    )


def pytest_configure(config: pytest.Config) -> None:
    """Lets the processes that tests start have signals, also under nohup and behind a `&`.

    Whoever starts pytest like that has signals ignored, and what a process ignores, those that it
    starts ignore too. What it handles, they do not inherit.
    """
    for number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
        if signal.getsignal(number) is signal.SIG_IGN:
            signal.signal(number, lambda *_: None)
    config.addinivalue_line("markers", "release: runs only with --tier=release")
    # pytest-xdist would begin with the files that have the most tests.
    config.option.loadscopereorder = False
    config.pluginmanager.register(_FailureAnnouncer(config))
    if config.option.changed_since:
        config.stash[_CHANGED_PATHS] = _changed_paths(config)
    if config.option.record_durations:
        config.pluginmanager.register(durations.Recorder())


@pytest.hookimpl(wrapper=True)
def pytest_collection():
    """Keeps the garbage collector from scanning the imported libraries and the test items."""
    gc.disable()
    try:
        return (yield)
    finally:
        gc.collect()
        gc.freeze()
        gc.enable()


def pytest_runtest_teardown(item: pytest.Item, nextitem: pytest.Item | None) -> None:
    """Removes what a file has left before the tests of another one begin.

    TensorFlow may wait up to a minute where an input pipeline is deleted, and nothing else runs in
    the process meanwhile: a service would miss all its workers.
    """
    if nextitem is not None and nextitem.path == item.path:
        return
    if tensorflow := sys.modules.get("tensorflow"):
        # A global seed changes how later shuffles are seeded, and the order of the files varies.
        tensorflow.random.set_seed(None)
    if not {"tf", "keras"}.isdisjoint(vars(item.module)):
        gc.collect()


@pytest.hookimpl(tryfirst=True)  # `-m` must see the markers that this adds.
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """Marks the quick files as core, applies the selections, and puts long files first."""
    config.stash[_COLLECTED], recorded = list(items), durations.recorded()
    groups = {durations.group_of(item) for item in items}
    tier_of = {group: tiers.tier_of(group, recorded) for group in groups}

    def seconds(group: str) -> float:
        return recorded[group]["seconds"] if group in recorded else math.inf

    for item in items:
        group = durations.group_of(item)
        if seconds(group) <= _MAX_CORE_SECONDS and tier_of[group] == tiers.GATE:
            item.add_marker(pytest.mark.core)
    if config.option.changed_since:
        files = selection.tests_for(config.rootpath, config.stash[_CHANGED_PATHS])
        _keep(config, items, lambda item: item.path in files or item.get_closest_marker("core"))
    chosen = config.option.tier or [tiers.GATE, *tiers.PARTS]
    _keep(config, items, lambda item: tier_of[durations.group_of(item)] in chosen)
    # Otherwise one worker of pytest-xdist could be left alone with a long file at the end.
    by_file = collections.Counter()
    for group in sorted({*map(durations.group_of, items)}):
        by_file[config.rootpath / durations.file_of(group)] += seconds(group)
    items.sort(key=lambda item: -by_file[item.path])


def pytest_terminal_summary(terminalreporter, config: pytest.Config) -> None:
    """Lists the changed paths for which a passing run proves little."""
    for path in config.stash.get(_CHANGED_PATHS, []):
        is_present = (config.rootpath / path).exists()
        if is_present and not selection.tests_for(config.rootpath, [path]):
            terminalreporter.write_line(f"--changed_since: {path!r} selects no tests", yellow=True)


def _changed_paths(config: pytest.Config) -> list[str]:
    revision = config.option.changed_since
    try:
        return selection.changed_paths(config.rootpath, revision)
    except subprocess.CalledProcessError:
        raise pytest.UsageError(
            f"--changed_since must be a git revision, such as main. Received: {revision!r}"
        ) from None


def _keep(config: pytest.Config, items: list[pytest.Item], is_kept) -> None:
    kept, deselected = [], []
    for item in items:
        (kept if is_kept(item) else deselected).append(item)
    config.hook.pytest_deselected(items=deselected)
    items[:] = kept


@pytest.fixture
def collected_tests(request: pytest.FixtureRequest) -> list[pytest.Item]:
    """All tests that pytest has collected, including the deselected ones."""
    return request.config.stash[_COLLECTED]


@pytest.fixture(scope="module")
def jobs(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Jobs:
    """The file's `JOBS` by name. test_NAME.py runs multi_worker/programs/NAME.py or `PROGRAM`."""
    program = getattr(request.module, "PROGRAM", request.path.name.removeprefix("test_"))
    return Jobs(program, tmp_path_factory, request.module.JOBS)


@pytest.fixture(scope="module")
def job(jobs: Jobs, request: pytest.FixtureRequest) -> JobResult:
    """The first of the file's jobs."""
    return jobs[next(iter(request.module.JOBS))]


@pytest.fixture(scope="module")
def all_needed(jobs: Jobs) -> JobResult:
    """The job in which each round waits for all workers."""
    return jobs["all_needed"]


@pytest.fixture(scope="module")
def one_slow(jobs: Jobs) -> JobResult:
    """The job with a straggler."""
    return jobs["one_slow"]


@pytest.fixture(scope="module")
def plain(jobs: Jobs) -> dict[str, Any]:
    """The results of one process without a strategy."""
    return jobs["plain"].results[0]


@pytest.fixture
def git(tmp_path):
    """Runs git commands in a new repository at `tmp_path`."""

    def git(*arguments):
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
        subprocess.run(["git", *identity, *arguments], cwd=tmp_path, check=True)

    git("init", "--quiet")
    return git
