"""A version of TensorFlow or Keras that has moved something private is refused in one sentence."""

import re
from pathlib import Path

import pytest

import tf_syncdist

from ..multi_worker.harness import fork_server

pytestmark = pytest.mark.timeout(280)

# The fork server has imported the package already.
FORGET = """
import sys
for name in [name for name in sys.modules if name.startswith("tf_syncdist")]:
    del sys.modules[name]
"""
# Each of them takes something away before the package is imported.
SEAMS = {
    "keras": (
        "import keras; del keras.optimizers.LossScaleOptimizer.check_finite",
        r"uses `keras\.[\w.]+\.LossScaleOptimizer\.check_finite`, which Keras \S+ does not have\. "
        r"Install a supported version of Keras",
    ),
    "backend": (
        "import keras; keras.config.backend = lambda: 'jax'",
        r"Received: the backend 'jax'\. Set the environment variable KERAS_BACKEND=tensorflow",
    ),
    "tensorflow": (
        "from tensorflow.python.distribute import values; del values.SyncOnReadVariable",
        r"uses `tensorflow\.python\.distribute\.values\.SyncOnReadVariable`, which TensorFlow \S+ "
        r"does not have\. Install a supported version of TensorFlow",
    ),
}


@pytest.mark.parametrize("name", SEAMS)
def test_what_has_moved_is_named(name: str, tmp_path: Path) -> None:
    before, expected = SEAMS[name]
    program, log = tmp_path / "program.py", tmp_path / "log"
    program.write_text(f"{FORGET}\n{before}\nimport tf_syncdist\ntf_syncdist.SyncReplicasStrategy")
    assert fork_server().start([str(program)], {}, tmp_path, log).wait(240) == 1
    last = log.read_text().strip().splitlines()[-1]
    assert last.startswith("tf_syncdist.errors.UnsupportedVersionError: ")
    assert re.search(expected, last), last


def test_only_the_adapters_touch_private_modules() -> None:
    package = Path(tf_syncdist.__file__).parent
    private = re.compile(r"tensorflow\.python|keras\.src")
    found = {path for path in package.rglob("*.py") if private.search(path.read_text())}
    adapters = set(package.glob("tf_internals/*_adapter.py"))
    assert [path.name for path in found - adapters] == ["internals.py"]


def test_threads_without_work_sleep_where_workers_share_a_machine(tmp_path: Path) -> None:
    program, log = tmp_path / "program.py", tmp_path / "log"
    program.write_text(
        "import tensorflow as tf\n"
        "from tf_syncdist.tf_internals import graph_adapter\n"
        "graph_adapter.let_threads_sleep()\n"
        "assert int(tf.constant(1) + 1) == 2\n"
        "graph_adapter.let_threads_sleep()\n"
        "config = graph_adapter.eager_context().config\n"
        "print('spins:', not config.experimental.disable_thread_spinning)\n"
    )
    assert fork_server().start([str(program)], {}, tmp_path, log).wait(240) == 0
    assert log.read_text().strip().endswith("spins: False")
