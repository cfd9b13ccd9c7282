"""`--changed_since` finds the tests for a change, and tests/ keeps mirroring the package."""

import json
import os
import shutil
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from . import selection
from .multi_worker import worker_slots
from .test_layout import WORKER_PACKAGES

ROOT = Path(__file__).parents[1]
TESTS = ROOT / "tests"


@pytest.mark.parametrize(
    "changed, selected, not_selected",
    [
        ("tf_syncdist/step/update.py", "step/test_models.py", "cutoff"),
        ("tf_syncdist/data/order/shuffles.py", "data/test_inputs.py", "cluster"),
        ("tf_syncdist/launch.py", "cluster/test_restarted_fit.py", "cutoff"),
        ("tests/multi_worker/programs/models.py", "step/test_models.py", "cluster"),
        ("tests/data/dividing.py", "data/test_sharding.py", "step"),
        ("tf_syncdist/launch.py", "cluster/test_launcher.py", "cutoff"),
        ("protos/tf_syncdist.proto", "transport/test_service_fuzz.py", "examples"),
        ("tf_syncdist/proto/tf_syncdist_pb2.py", "transport/test_service_fuzz.py", "examples"),
        ("tests/certificates/p384.pem", "transport/test_credentials.py", "step"),
        ("benchmarks/startup/jobs.py", "commands/test_commands.py", "step"),
        ("examples/kubernetes/job.yaml", "platforms/test_kubernetes.py", "step"),
        ("examples/train_mnist.py", "platforms/test_slurm.py", "step"),
        ("docs/tutorial.md", "cluster/test_tutorial.py", "step"),
        ("docs/search.md", "examples/test_search.py", "step"),
        ("docs/input.md", "commands/test_commands.py", "step"),
        ("examples/train_mnist.py", "examples/test_examples.py", "step"),
    ],
)
def test_a_path_selects_its_tests_only(changed, selected, not_selected):
    files = selection.tests_for(ROOT, [changed])
    assert TESTS / selected in files
    assert not [file for file in files if file.is_relative_to(TESTS / not_selected)]


def test_a_new_package_without_tests_selects_none():
    assert not selection.tests_for(ROOT, ["tf_syncdist/untested/module.py"])


@pytest.mark.parametrize("name", WORKER_PACKAGES)
def test_a_change_in_any_folder_of_a_worker_selects_tests(name):
    for path in (ROOT / "tf_syncdist" / name).rglob("__init__.py"):
        selected = selection.tests_for(ROOT, [str(path.relative_to(ROOT))])
        assert any(test.is_relative_to(TESTS / name) for test in selected), path


def test_the_summary_lists_changed_paths_that_select_no_tests(tmp_path, git):
    shutil.copytree(TESTS, tmp_path / "tests", ignore=shutil.ignore_patterns("test_*", "*.pyc"))
    shutil.copy(ROOT / ".gitignore", tmp_path)
    git("add", ".")
    git("commit", "--quiet", "--message=harness")
    (tmp_path / "tests/test_new.py").write_text("def test_new(): pass")
    (tmp_path / "untested.sh").touch()
    options = ["-n1", "--import-mode=importlib", "--rootdir=.", "--changed_since=HEAD"]
    command = [sys.executable, "-m", "pytest", *options, "tests/test_new.py"]
    output = subprocess.check_output(command, cwd=tmp_path, text=True, timeout=200)
    assert "1 passed" in output
    notices = [line for line in output.splitlines() if "selects no tests" in line]
    assert notices == ["--changed_since: 'untested.sh' selects no tests"]


def test_committed_modified_and_untracked_files_count_as_changed(tmp_path, git):
    for names in (["unchanged", "modified"], ["committed file"]):
        for name in names:
            (tmp_path / name).write_text(name)
        git("add", ".")
        git("commit", "--quiet", "--message=files")
    (tmp_path / "modified").write_text("other")
    (tmp_path / "untracked").touch()
    latin1_name = os.fsdecode(b"caf\xe9")
    (tmp_path / latin1_name).touch()
    changed = selection.changed_paths(tmp_path, "HEAD~1")
    assert sorted(changed) == [latin1_name, "committed file", "modified", "untracked"]


def test_only_complete_and_passing_files_get_a_duration(tmp_path):
    (tmp_path / "suite").mkdir()
    for name in ("durations.py", "selection.py", "tiers.py"):
        shutil.copy(TESTS / name, tmp_path / "suite")
    before = {"test_skipping.py": {"seconds": 500.0, "cpu_seconds": 500.0}}
    before["test_whole.py slow"] = before["test_skipping.py"]
    obsolete = {"test_named.py slow": before["test_skipping.py"]}
    (tmp_path / "suite" / "durations.json").write_text(json.dumps(before | obsolete))
    (tmp_path / "conftest.py").write_text(
        "from suite import durations\n"
        "def pytest_configure(config): config.pluginmanager.register(durations.Recorder())"
    )
    second_tests = {
        "whole": "@pytest.mark.slow\ndef test_omitted(): pass",
        "filtered": "def test_omitted(): pass",
        "failing": "def test_second(): assert False",
        "skipping": "def test_second(): pytest.skip()",
        "named": "def test_second(): pass",
    }
    for name, second in second_tests.items():
        (tmp_path / f"test_{name}.py").write_text(
            f"import pytest\ndef test_first(): pass\n{second}"
        )
    files = ["test_whole.py", "test_filtered.py", "test_failing.py", "test_named.py::test_first"]
    command = [
        sys.executable,
        "-m",
        "pytest",
        "-n1",
        "-k",
        "not omitted",
        "test_skipping.py",
        *files,
    ]
    subprocess.run(command, cwd=tmp_path, timeout=200)
    after = json.loads((tmp_path / "suite" / "durations.json").read_text())
    assert after.pop("test_whole.py") and after == before


def test_a_job_waits_until_enough_worker_slots_are_free(tmp_path):
    started = threading.Event()

    def second_job():
        with worker_slots.reserved(2, tmp_path):
            started.set()

    with worker_slots.reserved(worker_slots.SLOTS - 1, tmp_path):
        thread = threading.Thread(target=second_job)
        thread.start()
        assert not started.wait(0.5)
    thread.join(60)
    assert started.is_set()
