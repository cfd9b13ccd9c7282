"""`tf-syncdist verify` from end to end. A slow test in tests/commands covers exit status 0."""

import subprocess
import sys
from pathlib import Path

import pytest

from tf_syncdist import verify

from ..multi_worker.harness import environment

_TESTS = Path(__file__).parents[1]


def _verify(folder: Path, *arguments: object) -> tuple[int, str]:
    """Returns the exit status and the report, after checking that no scratch folder is left."""
    temporary = folder.parent / "tmp"
    temporary.mkdir()
    variables = environment() | {"TMPDIR": str(temporary)}
    variables["PYTHONPATH"] += f":{_TESTS / 'core_only'}"
    command = [sys.executable, "-m", "tf_syncdist.verify", *map(str, arguments)]
    done = subprocess.run(
        command, cwd=folder, env=variables, capture_output=True, text=True, timeout=280
    )
    assert not list(temporary.iterdir())
    return done.returncode, " ".join((done.stdout + done.stderr).split())


@pytest.fixture
def project(tmp_path: Path) -> Path:
    (tmp_path / "project" / "backups").mkdir(parents=True)
    return tmp_path / "project"


def test_a_script_with_several_fits(project: Path) -> None:
    files = [project / "model.weights.h5", project / "backups" / "latest.weights.h5"]
    for file in files:
        file.write_text("the user's")
    script = _TESTS / "verification" / "programs" / "several_fits.py"
    status, output = _verify(project, script, "--steps=own")

    assert status == 1, output
    _, first, second, third = output.split(" at several_fits.py:")
    assert ": same In 2 epochs with batches of 8, 8, 5," in first, output
    assert "rounding alone causes" in first
    assert ": different First difference at step 1 of epoch 1:" in second
    assert "batches of 10, 10, 3," in second
    # Adam's weights hardly show the factor, but its momentum does.
    assert "Likely cause: The update is 2 times that of plain Keras." in second
    assert "not compared: the script trains in a custom loop" in third
    assert ": different The workers prepare different arrays" in third
    assert {path for path in project.rglob("*") if path.is_file()} == set(files)
    assert [file.read_text() for file in files] == ["the user's"] * 2


def test_a_script_that_does_not_end(project: Path) -> None:
    (project / "wait.py").write_text("import time; time.sleep(600)")
    status, output = _verify(project, "--timeout_seconds=1", "-m", "wait")
    assert status == 3
    assert "Nothing was compared: the script did not end within 1 s in plain Keras" in output


@pytest.mark.parametrize(
    ("arguments", "command"),
    [
        (["--steps=5", __file__, "--steps=6", "-m", "x"], [__file__, "--steps=6", "-m", "x"]),
        (["--steps", "5", "-m", "module", "--help"], ["-m", "module", "--help"]),
        (["--steps=5", "--", __file__], [__file__]),
    ],
)
def test_arguments_after_the_script_are_its_own(arguments: list[str], command: list[str]) -> None:
    options = verify.parse(arguments)
    assert (options.steps, options.command) == (5, command)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--num_workers=1", __file__], "at least 2. Received: num_workers=1."),
        (["--timeout_seconds=nan", __file__], "Received: timeout_seconds=nan."),
        ([], "Expected a script"),
        (["missing.py"], "Received: 'missing.py'"),
    ],
)
def test_invalid_arguments(
    arguments: list[str], message: str, capsys: pytest.CaptureFixture
) -> None:
    with pytest.raises(SystemExit, match="2"):
        verify.parse(arguments)
    assert message in capsys.readouterr().err
