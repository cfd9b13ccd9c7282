"""The examples of docs/pretrained.md, with real models."""

import configparser
import contextlib
import os
import re
import signal
import subprocess
import sys
import venv
from collections.abc import Iterator
from pathlib import Path

import pytest

from ..multi_worker.forked import ForkServer

pytestmark = [pytest.mark.release, pytest.mark.timeout(560)]

ROOT = Path(__file__).parents[2]
PROGRAMS = [
    (ROOT / "examples" / name).read_text() for name in ("finetune_lora.py", "finetune_images.py")
]
# Tracing takes most of the time, so these programs load only some blocks of their models.
SHORTER = {
    "model.fit(data,": "model.fit(data, steps_per_epoch=2,",
    "preprocessor=words": (
        "preprocessor=words, backbone=keras_hub.models.Backbone.from_preset(preset, num_layers=1)"
    ),
    "num_classes=2": (
        "num_classes=2, "
        "backbone=keras_hub.models.Backbone.from_preset(preset, stackwise_num_blocks=[1] * 4)"
    ),
}


def install_extra(directory: Path) -> Path:
    """Installs the extra `pretrained`, which needs another Keras, and returns its site-packages.

    All other packages, including pip, come from the running environment.
    """
    venv.create(directory)
    (packages,) = (directory / "lib").glob("python*/site-packages")
    wanted = ("keras", "pip", "tf_syncdist")
    own = [path for path in sys.path if any(Path(path, name).is_dir() for name in wanted)]
    (packages / "running_environment.pth").write_text("\n".join(map(os.path.abspath, own)))
    settings = configparser.ConfigParser()
    settings.read(ROOT / "setup.cfg")
    extra = settings["options.extras_require"]["pretrained"].split("\n")
    pip = [directory / "bin" / "python", "-m", "pip", "install", "--quiet", "--no-compile"]
    subprocess.run([*pip, *filter(None, extra)], check=True, timeout=400)
    return packages


@pytest.fixture(scope="module")
def server(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ForkServer]:
    """A fork server whose workers use the packages of the extra."""
    path = [install_extra(tmp_path_factory.mktemp("pretrained")), ROOT / "tests" / "core_only"]
    variables = os.environ | {"PYTHONPATH": os.pathsep.join(map(str, path))}
    with contextlib.closing(ForkServer(variables, imports_package=False)) as started:
        yield started


def train(server: ForkServer, directory: Path, program: str | Path, *flags: str) -> str:
    """Runs a program on two workers, and returns what they print."""
    launcher = [sys.executable, "-m", "tf_syncdist.launch", "--num_workers=2"]
    job = subprocess.Popen(
        [*launcher, *server.proxy_for(program), *flags],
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


def test_two_workers_fine_tune_a_language_model(server: ForkServer, tmp_path: Path) -> None:
    # Only the head is trained, and with large batches, so that it takes little of a CPU.
    flags = ("--train=head", "--batch_size=144", "--epochs=2", "--model_file=model.keras")
    output = train(server, tmp_path, ROOT / "examples" / "finetune_text.py", *flags)
    first, second = re.findall(r"weights_sha256=(\w{64})", output)
    assert first == second
    assert float(re.search(r"test accuracy: (\S+)", output)[1]) > 0.7
    assert (tmp_path / "model.keras").exists()


@pytest.mark.slow
@pytest.mark.parametrize("program", PROGRAMS, ids=["text", "pictures"])
def test_the_programs_of_the_page_work(server: ForkServer, tmp_path: Path, program: str) -> None:
    for original, shorter in SHORTER.items():
        program = program.replace(original, shorter)
    (tmp_path / "program.py").write_text(program)
    assert "took part in all" in train(server, tmp_path, "program.py")
