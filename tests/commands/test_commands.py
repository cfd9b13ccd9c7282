"""Every command that README.md and the pages of docs/ name works.

The pages are read as they are: a new command is run, or fails here if small_settings.py does not
say how. What .ci/run executes word for word is not run again.
"""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from tf_syncdist.cutoff import traces
from tf_syncdist.simulation import laws

from ..multi_worker.harness import forking_variables
from . import checks, pages, small_settings

# The longest command needs over a minute of CPU time, and other tests share the cores.
COMMAND_SECONDS = 600
pytestmark = pytest.mark.timeout(COMMAND_SECONDS + 20)

ROOT = Path(__file__).parents[2]
PAGES = pages.read(ROOT)
COMMANDS = [command for page, text in PAGES.items() for command in pages.commands(page, text)]
EXAMPLES = [c for c in COMMANDS if c.text.startswith("examples/")]
# tests/cluster/test_tutorial.py runs the tutorial's blocks.
TUTORIAL = [c for c in COMMANDS if c.page == "docs/tutorial.md" and c.is_block]
# tests/cluster/test_long_job_recipe.py and test_spot_recipe.py run these.
RECIPE = [c for c in COMMANDS if c.page == "docs/cluster.md" and "logs/long" in c.text]
RECIPE += [c for c in COMMANDS if c.page == "docs/scripts.md" and "--hosts" in c.text]
SCRIPTS = pages.to_run([c for c in COMMANDS if c not in EXAMPLES + TUTORIAL + RECIPE])
FOR_RELEASES = [
    name
    for name, script in SCRIPTS.items()
    if any(line.startswith(small_settings.RELEASE) for line in script.splitlines())
]


@pytest.fixture(scope="module")
def checkout(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory like a checkout, with the files that a reader has by then."""
    directory = tmp_path_factory.mktemp("checkout")
    for name in ("benchmarks", "examples", "tests"):
        (directory / name).symlink_to(ROOT / name)
    shutil.copytree(ROOT / "docs", directory / "docs")
    seconds = laws.law("lognormal:0.3").sample(300, 5, np.random.default_rng(0))
    traces.save(directory / "trace.npz", traces.of_seconds(seconds))
    np.savez(directory / "microbatches.npz", seconds=np.repeat(seconds[:, :, None], 4, axis=2))
    (directory / "hello.py").write_text("import os; print('started', os.environ['TF_CONFIG'])")
    for name in ("script.py", "train.py"):
        (directory / name).write_text(_script_of_the_readme())
    checks.write_digits(directory / "DIR")
    checks.write_model(directory / "model.keras")
    return directory


def _script_of_the_readme() -> str:
    """Returns README.md's first program; only its data are not fetched from elsewhere."""
    program = re.search(r"```python\n(.*?)```", PAGES["README.md"], re.S)[1]
    return f"{checks.MNIST_WITHOUT_A_DOWNLOAD}\n{program}"


def _type(text: str, directory: Path, forks: bool = True) -> str:
    """Types lines into a shell, and returns what they print."""
    prelude = f'set -euo pipefail\npython() {{ "{sys.executable}" "$@"; }}\n'
    environment = {name: value for name, value in os.environ.items() if name != "TF_CONFIG"}
    path = [str(ROOT / "tests" / "core_only"), os.environ.get("PYTHONPATH")]
    environment["PYTHONPATH"] = os.pathsep.join(filter(None, path))
    if forks:
        environment |= forking_variables()
    shell = subprocess.Popen(
        # Without this parent, the recorded CPU time would lack the workers of some benchmarks.
        [sys.executable, ROOT / "tests" / "cpu_time.py", "bash", "-c", prelude + text],
        cwd=directory,
        env=environment,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        errors="replace",
        start_new_session=True,
    )
    try:
        output, _ = shell.communicate(timeout=COMMAND_SECONDS)
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(shell.pid, signal.SIGKILL)
        shell.wait()
    assert shell.returncode == 0, output
    return output


def _marks(name: str) -> list[pytest.MarkDecorator]:
    is_slow = any(beginning in SCRIPTS[name] for beginning in small_settings.SLOW)
    return [pytest.mark.slow] * is_slow + [pytest.mark.release] * (name in FOR_RELEASES)


@pytest.mark.parametrize("name", [pytest.param(name, marks=_marks(name)) for name in SCRIPTS])
def test_a_command_works(name: str, checkout: Path) -> None:
    text = small_settings.small(SCRIPTS[name])
    assert text is not None, f"Say in small_settings.py how to run:\n{SCRIPTS[name]}"
    for beginning, why_not in small_settings.OBSTACLES.items():
        if beginning in text and (reason := why_not()):
            pytest.skip(reason)
    forks = not name.startswith(small_settings.NOT_FORKED)
    output = _type(f"{text}\n{small_settings.AFTERWARDS.get(name, '')}", checkout, forks)
    for beginning, check in CHECKS.items():
        if beginning in text:
            check(checkout, output)


@pytest.mark.parametrize("name", FOR_RELEASES)
def test_a_command_for_developers_accepts_its_flags(name: str, checkout: Path) -> None:
    """Abseil's flag ends a program after its imports. A page's other commands run as usual."""
    text = small_settings.small(SCRIPTS[name])
    assert text is not None, f"Say in small_settings.py how to run:\n{SCRIPTS[name]}"
    for beginning in small_settings.RELEASE:
        text = text.replace(f"{beginning} ", f"{beginning} --only_check_args ")
    _type(text, checkout)


@pytest.mark.parametrize("page", PAGES)
def test_no_command_is_overlooked(page: str) -> None:
    assert not pages.overlooked(PAGES[page]), "Put it into a shell block or a code span."


@pytest.mark.parametrize("command", sorted({example.text for example in EXAMPLES}))
def test_an_example_runs_with_its_documented_flags(command: str, checkout: Path) -> None:
    assert "weights_sha256=" in _type(f"python {command} --epochs=1", checkout)


CHECKS: dict[str, Callable[[Path, str], None]] = {
    "benchmarks.cutoffs": checks.cutoffs,
    "benchmarks.fill --rows=peers.json": checks.filled,
    "benchmarks.papers": checks.papers,
    "benchmarks.peers --json_out": checks.peers,
    "tf_syncdist.aggregator": checks.aggregator,
    "tf_syncdist.launch": checks.launch,
    "tf_syncdist.simulate --workers": checks.simulation,
    "tf_syncdist.simulate --model": checks.speed_ups,
    "tf_syncdist.train_cutoff": checks.training,
    "tf_syncdist.verify": checks.verification,
}
