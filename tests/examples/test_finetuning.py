"""examples/finetune_text.py and the programs of docs/pretrained.md, with real models."""

import configparser
import contextlib
import os
import re
import signal
import subprocess
import sys
import venv
from pathlib import Path

import pytest

pytestmark = pytest.mark.timeout(560)

ROOT = Path(__file__).parents[2]
PROGRAMS = re.findall(r"```python\n(.*?)```", (ROOT / "docs" / "pretrained.md").read_text(), re.S)


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Makes an environment with the extra `pretrained`, which wants another Keras than the tests.

    All else is taken from the running one.
    """
    directory = tmp_path_factory.mktemp("pretrained")
    venv.create(directory, with_pip=True)
    (packages,) = (directory / "lib").glob("python*/site-packages")
    wanted = ("keras", "tf_syncdist")
    own = [path for path in sys.path if any(Path(path, name).is_dir() for name in wanted)]
    (packages / "running_environment.pth").write_text("\n".join(map(os.path.abspath, own)))
    settings = configparser.ConfigParser()
    settings.read(ROOT / "setup.cfg")
    extra = settings["options.extras_require"]["pretrained"].split("\n")
    command = [directory / "bin" / "pip", "install", "--quiet", *filter(None, extra)]
    subprocess.run(command, check=True, timeout=400)
    return directory / "bin" / "python"


def train(python: Path, directory: Path, program: str | Path, *flags: str) -> str:
    """Runs a program on two workers, and returns what they print."""
    job = subprocess.Popen(
        [python, "-m", "tf_syncdist.launch", "--num_workers=2", program, *flags],
        cwd=directory,
        env={name: value for name, value in os.environ.items() if name != "TF_CONFIG"},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )
    try:
        output, _ = job.communicate(timeout=500)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(job.pid, signal.SIGKILL)
        job.wait()
    assert job.returncode == 0, output
    return output


def test_two_workers_fine_tune_a_language_model(python: Path, tmp_path: Path) -> None:
    # Only the head is trained, and with large batches, so that it takes little of a CPU.
    flags = ("--train=head", "--batch_size=144", "--epochs=2", "--model_file=model.keras")
    output = train(python, tmp_path, ROOT / "examples" / "finetune_text.py", *flags)
    first, second = re.findall(r"weights_sha256=(\w{64})", output)
    assert first == second
    assert float(re.search(r"test accuracy: (\S+)", output)[1]) > 0.7
    assert (tmp_path / "model.keras").exists()


@pytest.mark.slow
@pytest.mark.parametrize("program", PROGRAMS, ids=["text", "pictures"])
def test_the_programs_of_the_page_work(python: Path, tmp_path: Path, program: str) -> None:
    shorter = program.replace("model.fit(data,", "model.fit(data, steps_per_epoch=2,")
    (tmp_path / "program.py").write_text(shorter)
    assert "took part in all" in train(python, tmp_path, "program.py")
