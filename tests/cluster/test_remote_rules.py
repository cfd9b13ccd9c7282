"""The parts of `--hosts` that need no other host."""

import io
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tf_syncdist.cluster.agent import boot, framing, protocol
from tf_syncdist.cluster.departures import Departure
from tf_syncdist.cluster.launcher.arguments import LaunchError
from tf_syncdist.cluster.remote.failed_checks import firewall_fix
from tf_syncdist.cluster.remote.host_list import HostSpec
from tf_syncdist.cluster.remote.host_monitor import consequence
from tf_syncdist.cluster.remote.ssh import ssh_command
from tf_syncdist.cluster.remote.variables import TRAINING_PATTERNS, forwarded

pytestmark = pytest.mark.timeout(60)


def test_messages_survive_framing() -> None:
    messages = [
        protocol.TaskOutput("worker 0", 1, b"\n\xff{}"),
        protocol.TaskExited("worker 0", -9, True, Departure(3, ["a:1"])),
        protocol.SetVariables({"size": os.fsdecode(b"\xff\n")}),
    ]
    data = b"".join(map(framing.encode, messages))
    stream = io.BytesIO(data + framing.encode(messages[0])[:-1])
    assert [framing.read(stream) for _ in messages] == messages
    with pytest.raises(EOFError):
        framing.read(stream)


@pytest.mark.parametrize(
    ("lost", "remaining", "words"),
    [
        ([2], [0, 1], "continue"),
        ([0], [1, 2], "continue"),
        ([1], [0], "continue"),
        ([0], [1], "wait"),
        ([1, 2], [0, 3], "continue"),
        ([1, 2], [0], "wait"),
        ([], [0, 1], "fail over to another aggregator"),
        ([0, 1], [], "no other worker is left"),
    ],
)
def test_the_majority_rule(lost: list[int], remaining: list[int], words: str) -> None:
    assert words in consequence(lost, remaining)


def test_half_of_the_workers_continue_with_ps_tasks() -> None:
    assert "continue" in consequence([0], [1], has_ps=True)
    assert "wait" in consequence([0, 1], [2], has_ps=True)


def test_an_empty_directory_does_not_count_as_an_installed_package(tmp_path: Path) -> None:
    (tmp_path / "keras").mkdir()
    code = f"import runpy; print(list(runpy.run_path({boot.__file__!r})['installed_versions']()))"
    command = [sys.executable, "-E", "-S", "-c", code]
    assert subprocess.check_output(command, cwd=tmp_path, text=True, timeout=50) == "['Python']\n"


def test_a_firewall_is_opened_by_its_own_program() -> None:
    sources = ["10.0.0.1", "10.0.0.3"]
    allow = "sudo ufw allow from 10.0.0.1 && sudo ufw allow from 10.0.0.3"
    assert firewall_fix(HostSpec("me@b", 1), "ufw", sources) == f"ssh -t me@b '{allow}'"
    assert "10.0.0.1, 10.0.0.3" in firewall_fix(HostSpec("b", 1), "", sources)


def test_hosts_get_the_training_variables_and_the_requested_ones() -> None:
    usual = ["KERAS_HOME", "TF_SYNCDIST_SEED", "XLA_FLAGS", "PYTHONPATH", "OMP_NUM_THREADS"]
    secret = ["AWS_SECRET_ACCESS_KEY", "HF_TOKEN", "TF_TOKEN_app", "TF_VAR_db", "PYTHON_PASSWORD"]
    local = ["HF_HOME", "HOME", "SSH_AUTH_SOCK", "TF_CONFIG", "CUDA_VISIBLE_DEVICES"]
    given = dict.fromkeys([*usual, *secret, *local], "x")
    assert set(forwarded(given)) == set(usual)
    requested = {"HF_HOME", "HF_TOKEN", "TF_VAR_db", "CUDA_VISIBLE_DEVICES"}
    assert set(forwarded(given, ["HF_*", "TF_VAR_db", "CUDA_V*"])) == {*usual, *requested}
    page = (Path(__file__).parents[2] / "docs" / "cluster.md").read_text()
    assert [pattern for pattern in TRAINING_PATTERNS if f"`{pattern}`" not in page] == []


@pytest.mark.parametrize("requested", ["HF_TOKN", "WANDB_*", "HF_TOKEN=hidden"])
def test_a_variable_that_is_not_set_is_rejected(requested: str) -> None:
    with pytest.raises(LaunchError, match="--env takes names") as error:
        forwarded({"HF_TOKEN": "hidden"}, [requested])
    assert requested.partition("=")[0] in str(error.value) and "hidden" not in str(error.value)


@pytest.mark.parametrize("shell", ["sh", "bash", "zsh", "fish", "tcsh"])
def test_every_login_shell_starts_the_interpreter(shell: str, tmp_path: Path) -> None:
    if shutil.which(shell) is None:
        pytest.skip(f"{shell} is not installed")
    (tmp_path / "it's $here").symlink_to(sys.executable)

    def output(python: str) -> str:
        options = ssh_command.LoginOptions(python, "echo 'set  up';", "/a b", 30, 50)
        command = [shell, "-c", ssh_command.shell_command(options)]
        environment = {**os.environ, "HOME": str(tmp_path)}
        done = subprocess.run(command, env=environment, input=b"", capture_output=True, timeout=50)
        return done.stdout.decode()

    assert "set  up\n" in (found := output("~/it's $here")) and ssh_command.PYTHON_MARKER in found
    assert output("/no/python").splitlines()[-1] == ssh_command.SETUP_MARKER


@pytest.mark.parametrize(
    ("programs", "message"),
    [
        ({}, "needs the program `openssl`"),
        ({"openssl": "echo OpenSSL 1.0.2k-fips"}, "Install OpenSSL 1.1.1 or newer"),
        ({"openssl": "echo OpenSSL 3.0.0"}, "needs the program `ssh`"),
        (
            {
                "openssl": "echo OpenSSL 3.0.0",
                "ssh": "echo command-line: line 0: Bad configuration option: remotecommand >&2",
            },
            "install OpenSSH 7.6 or newer",
        ),
    ],
)
def test_a_missing_or_old_program_is_named(
    programs: dict[str, str],
    message: str,
    launch: Callable[..., Any],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    for name, script in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{script}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path))
    job = launch("", "--hosts=me@127.0.0.1", "script.py")
    assert job.wait() == 2
    assert message in job.text and "Traceback" not in job.text
