"""Every test is in the gate or in one part, and CI chooses a part by the latest changes."""

import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from . import tiers

ROOT = Path(__file__).parents[1]


@pytest.mark.parametrize(
    ("group", "cpu_seconds", "tier"),
    [
        ("tests/test_new.py", None, "launch"),
        ("tests/step/new/test_new.py", None, "steps"),
        ("tests/data/new/test_new.py", None, "data"),
        ("tests/gpu/test_new.py", 100, "strategies"),
        ("tests/gpu/test_new.py", 1, "gate"),
        ("tests/gpu/test_new.py slow", 1, "strategies"),
        ("tests/gpu/test_new.py release", 1, "release"),
        ("tests/gpu/test_new.py slow examples release", None, "release"),
        ("tests/faults/test_workers.py", 100, "gate"),
        ("tests/checkpoints/test_s3.py", 1, "data"),
    ],
)
def test_the_tier_of_a_group(group, cpu_seconds, tier):
    recorded = {} if cpu_seconds is None else {group: {"cpu_seconds": cpu_seconds}}
    assert tiers.tier_of(group, recorded) == tier


def test_each_listed_folder_exists_and_is_in_one_part():
    folders = [folder for listed in tiers.PARTS.values() for folder in listed]
    assert len(folders) == len(set(folders))
    for folder in folders:
        assert (ROOT / "tests" / folder).is_dir() or (ROOT / "tf_syncdist" / folder).is_dir()


@pytest.mark.parametrize(
    ("paths", "part"),
    [
        (["tf_syncdist/cli.py", "tf_syncdist/transport/a.py", "tests/gpu/a.py"], "strategies"),
        (["tests/data/a.py", "tests/step/a.py"], "steps"),
        (["benchmarks/gpu/a.py"], "launch"),
        (["README.md", "tests/durations.json", "tests/multi_worker/programs/a.py"], None),
    ],
)
def test_the_most_touched_part(paths, part):
    assert tiers.most_touched(paths) == part


@pytest.mark.parametrize(("depth", "part"), [(3, "steps"), (2, "data"), (1, None)])
def test_a_shallow_detached_clone_uses_the_history_that_it_has(tmp_path, git, depth, part):
    for folder, count in (("cluster", 3), ("step", 2), ("data", 1)):
        (tmp_path / "tests" / folder).mkdir(parents=True)
        for number in range(count):
            (tmp_path / "tests" / folder / f"{number}.py").touch()
        git("add", ".")
        git("commit", "--quiet", f"--message={folder}")
    git("clone", "--quiet", f"--depth={depth}", tmp_path.as_uri(), "clone")
    git("-C", "clone", "checkout", "--quiet", "--detach")
    assert tiers.part_to_run(tmp_path / "clone") in ([part] if part else tiers.PARTS)


def test_ci_gets_the_status_and_the_cpu_time_of_a_command_with_an_orphan():
    program = """
import os, time
if os.fork() == 0:
    print(os.getpid())
    while time.process_time() < 1: pass
"""
    script = 'pid=$("$0" -c "$1"); while [ -e /proc/$pid ]; do sleep 0.1; done; exit 3'
    command = [ROOT / "tests/cpu_time.py", "sh", "-c", script, sys.executable, program]
    done = subprocess.run([sys.executable, *command], capture_output=True, text=True, timeout=200)
    assert done.returncode == 3
    assert int(re.fullmatch(r"CPU time: (\d+) s\n", done.stdout)[1]) >= 1


def test_the_workflow_runs_every_tier():
    workflow = yaml.safe_load((ROOT / ".github/workflows/ci.yml").read_text())
    listed = workflow["jobs"]["tests"]["strategy"]["matrix"]["tier"]
    assert listed == [tiers.GATE, *tiers.PARTS]
    assert f".ci/run --only={tiers.RELEASE}" in (ROOT / ".github/workflows/release.yml").read_text()


def test_ci_runs_the_python_that_pip_accepts():
    setup = (ROOT / "setup.cfg").read_text()
    first, end = re.search(r"python_requires = >=3\.(\d+),<3\.(\d+)", setup).groups()
    accepted = [f"3.{minor}" for minor in range(int(first), int(end))]
    assert (ROOT / ".python-version").read_text().split() == accepted
    assert re.findall(r"Python :: (3\.\d+)", setup) == accepted
