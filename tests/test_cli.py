"""The console script `tf-syncdist`, built from setup.cfg as pip builds it."""

import configparser
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

import tf_syncdist

pytestmark = pytest.mark.timeout(120)

Run = Callable[..., "subprocess.CompletedProcess[str]"]


@pytest.fixture
def run(tmp_path: Path) -> Run:
    settings = configparser.ConfigParser()
    settings.read(Path(__file__).parents[1] / "setup.cfg")
    name, target = map(str.strip, settings["options.entry_points"]["console_scripts"].split("="))
    module, function = target.split(":")
    script = tmp_path / "bin" / name
    script.parent.mkdir()
    script.write_text(f"import sys\nfrom {module} import {function}\nsys.exit({function}())\n")
    environment = {**os.environ, "PYTHONPATH": str(Path(tf_syncdist.__file__).parents[1])}

    def run_script(*arguments: str) -> subprocess.CompletedProcess[str]:
        command = [sys.executable, str(script), *arguments]
        return subprocess.run(
            command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=100
        )

    return run_script


def test_version_and_help(run: Run) -> None:
    assert run("--version").stdout == f"tf-syncdist {tf_syncdist.__version__}\n"
    assert "train-cutoff" in run("--help").stdout


@pytest.mark.parametrize("arguments", [(), ("lunch",)])
def test_a_missing_or_unknown_command_shows_the_usage(run: Run, arguments: tuple[str, ...]) -> None:
    done = run(*arguments)
    assert done.returncode == 2 and "usage: tf-syncdist COMMAND" in done.stderr


def test_an_unknown_page_lists_the_pages(run: Run) -> None:
    done = run("docs", "../README")
    assert done.returncode == 2
    assert "Received: page='../README'" in done.stderr and "troubleshooting" in done.stderr


def test_the_api_page_has_signatures_and_docstrings(run: Run) -> None:
    done = run("docs", "api")
    assert done.returncode == 0 and ":::" not in done.stdout and "options: {" not in done.stdout
    for expected in (
        "\nSyncReplicasStrategy(\n    backup_workers: int | None = None,\n",
        "\n        timeout_seconds: How long to wait for other workers",
        "\nis_chief\n\n    ",
        "\nbarrier(*, timeout_seconds: float | None = None) -> None\n\n    ",
        "\nResumableLoop.epochs(dataset: tf.data.Dataset, count: int)",
        "\nBackupError(SyncDistError, ValueError)\n\n    ",
    ):
        assert expected in done.stdout
    assert "BackupAndRestore.on_" not in done.stdout


def test_launch_passes_on_arguments_and_the_exit_status(run: Run, tmp_path: Path) -> None:
    (tmp_path / "s.py").write_text("import sys; print(sys.argv[1:]); sys.exit(3)")
    done = run("launch", "--num_workers=1", "s.py", "--version")
    assert (done.returncode, done.stdout) == (3, "[worker 0] ['--version']\n")


@pytest.mark.parametrize(
    ("arguments", "expected"),
    [
        (("aggregator", "--max_seconds=0.1"), "listening on 127.0.0.1"),
        (("simulate", "--workers=4", "--rounds=150"), "4 workers, 150 rounds"),
        (("verify", "--help"), "--max_fits"),
        (("train-cutoff", "--help"), "--trace"),
        (("docs",), "  troubleshooting\n"),
        (("docs", "keras"), "## Losses"),
        (("docs", "limitations"), "# Limitations"),
        (("docs", "docs/troubleshooting.md#debugging"), "## Debugging"),
    ],
)
def test_the_other_commands(run: Run, arguments: tuple[str, ...], expected: str) -> None:
    done = run(*arguments)
    assert expected in done.stdout, done.stderr
