"""Which arguments are the launcher's, and what it says about wrong ones."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

import tf_syncdist

ROOT = Path(tf_syncdist.__file__).parents[1]


SPLIT = """
import json, sys
from tf_syncdist import launch
from tf_syncdist.cluster.launcher.arguments import parse_flags
for line in json.loads(sys.argv[1]):
    launch.flags.FLAGS.unparse_flags()
    command = parse_flags(["launch", *line.split()], "")[1:]
    print(json.dumps([launch.flags.FLAGS.num_workers, command]))
"""


@pytest.mark.timeout(60)
def test_flags_end_where_the_command_begins() -> None:
    cases = {
        "--num_workers=3 s.py --num_workers=9 x": ["s.py", "--num_workers=9", "x"],
        "--num_workers 3 s.py --flag": ["s.py", "--flag"],
        "-num_workers 3 s.py": ["s.py"],
        "--num_workers=3 --stop_on_failure s.py": ["s.py"],
        "--nostop_on_failure --num_workers=3 s.py -m x": ["s.py", "-m", "x"],
        "--num_workers 3 -m package.module --num_ps=4": ["-m", "package.module", "--num_ps=4"],
        "--num_workers 3 -- s.py -- x": ["s.py", "--", "x"],
        "--num_workers=3": [],
    }
    found = subprocess.run(
        [sys.executable, "-c", SPLIT, json.dumps(list(cases))],
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        stdout=subprocess.PIPE,
        check=True,
        timeout=50,
    )
    assert [json.loads(line) for line in found.stdout.splitlines()] == [
        ["3", command] for command in cases.values()
    ]


def run_launcher(tmp_path: Path, *args: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [sys.executable, "-m", "tf_syncdist.launch", *args],
        cwd=tmp_path,
        env={**os.environ, "PYTHONPATH": str(ROOT)},
        capture_output=True,
        text=True,
        timeout=50,
    )


@pytest.mark.timeout(60)
@pytest.mark.parametrize(
    ("args", "want"),
    [
        (["--num_workers=0", "s.py"], "Received: none."),
        (["s.py"], "Set the number of workers"),
        (["--num_workers=1", "--num_ps=-1", "s.py"], "--num_ps=-1"),
        (["--num_workers=1", "--max_restarts=-1", "s.py"], "--max_restarts=-1"),
        (["--num_workers=1", "--gpus_per_worker=-1", "s.py"], "--gpus_per_worker=-1"),
        (["--num_workers=1", "--grace_seconds=-1", "s.py"], "--grace_seconds=-1"),
        (["--num_workers=1", "--grace_seconds=inf", "s.py"], "Received: grace_seconds=inf."),
        (["--num_workers=1", "--grace_seconds=nan", "s.py"], "Received: grace_seconds=nan."),
        (["--restart_window_seconds=60", "s.py"], "needs --max_restarts"),
        (["--max_restarts=1", "--restart_window_seconds=nan", "s.py"], "window_seconds=nan"),
        (["--num_workers=1"], "Expected a script to run."),
        (["--num_workers=1", "-m"], "after -m"),
        (["--num_workers=1", "missing.py"], "Received: 'missing.py'"),
        (["--num_worker=1", "s.py"], "num_worker'"),
        (["--num_workers=many", "s.py"], "num_workers=many"),
        (["--num_workers"], "num_workers"),
    ],
)
def test_bad_input_is_one_line_and_exit_code_2(tmp_path: Path, args: list[str], want: str) -> None:
    (tmp_path / "s.py").write_text("print('started')")
    result = run_launcher(tmp_path, *args)
    assert result.returncode == 2
    assert result.stdout == ""
    assert result.stderr.count("\n") == 1
    assert result.stderr.startswith("tf_syncdist.launch: error: ")
    assert want in result.stderr


@pytest.mark.timeout(60)
@pytest.mark.parametrize("flag", ["--help", "-h"])
def test_help_fits_on_one_screen(tmp_path: Path, flag: str) -> None:
    result = run_launcher(tmp_path, "--num_workers=2", flag)
    assert result.returncode == 0 and result.stderr == ""
    lines = result.stdout.splitlines()
    assert len(lines) <= 24 and max(map(len, lines)) <= 80
    for text in ("usage: ", "--num_workers=N", "--helpfull", "--num_workers=3 train.py"):
        assert text in result.stdout


@pytest.mark.timeout(60)
def test_the_full_help_explains_every_flag(tmp_path: Path) -> None:
    result = run_launcher(tmp_path, "--helpfull")
    for flag in ("num_workers", "num_ps", "max_restarts", "grace_seconds", "[no]stop_on_failure"):
        assert f"--{flag}:" in result.stdout


@pytest.mark.timeout(60)
def test_help_after_the_script_is_that_of_the_script(tmp_path: Path) -> None:
    (tmp_path / "s.py").write_text("import sys; print(sys.argv[1:])")
    result = run_launcher(tmp_path, "--num_workers=1", "s.py", "--help")
    assert result.returncode == 0 and "['--help']" in result.stdout
