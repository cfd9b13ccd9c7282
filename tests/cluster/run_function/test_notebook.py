"""`tf_syncdist.run` in a real Jupyter kernel."""

import json
import os
import re
import signal
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest
from jupyter_client.manager import KernelManager

import tf_syncdist

pytestmark = pytest.mark.timeout(280)

EXAMPLE = Path(__file__).parents[3] / "examples" / "notebook.ipynb"
_CELL_SECONDS = 500.0


class Kernel:
    """A Jupyter kernel, as a notebook's front end sees it."""

    def __init__(self, directory: Path, *python_path: Path) -> None:
        self.manager = KernelManager(transport="ipc", ip=str(directory / "k"))
        environment = {
            **os.environ,
            "PYTHONPATH": os.pathsep.join(map(str, python_path)),
            "IPYTHONDIR": str(directory / "ipython"),
        }
        # With this variable, ipykernel stops capturing some output.
        environment.pop("PYTEST_CURRENT_TEST", None)
        self.manager.start_kernel(cwd=str(directory), env=environment)
        self.client = self.manager.client()
        self.client.start_channels()
        self.client.wait_for_ready(120)

    def execute(self, code: str, on_output: Callable[[str], bool] = lambda _: False) -> str:
        """Returns a cell's output when the cell ends, or as soon as `on_output` returns true."""
        self.client.execute(code, stop_on_error=False)
        return self.read(on_output)

    def read(self, on_output: Callable[[str], bool] = lambda _: False) -> str:
        """Reads on in the output of the running cell."""
        output = ""
        while True:
            message = self.client.get_iopub_msg(timeout=_CELL_SECONDS)
            content = message["content"]
            output += content.get("text", "") + "\n".join(content.get("traceback", ()))
            is_cell = message["parent_header"].get("msg_type") == "execute_request"
            if (is_cell and content.get("execution_state") == "idle") or on_output(output):
                return re.sub(r"\x1b\[[\d;]*m", "", output)


@pytest.fixture
def kernel(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Kernel]:
    python_path = [Path(tf_syncdist.__file__).parents[1]]
    if request.node.originalname != "test_the_example_notebook":
        # This keeps Keras from importing pandas, SciPy and scikit-learn.
        python_path.append(Path(__file__).parents[2] / "core_only")
    # The path of a Unix socket must be short.
    started = Kernel(tmp_path_factory.mktemp("k"), *python_path)
    yield started
    started.client.stop_channels()
    started.manager.shutdown_kernel(now=True)


def start_waiting_workers(kernel: Kernel) -> list[Path]:
    """Returns the /proc directories of two workers, whose output arrives while the cell runs."""
    cell = "tf_syncdist.run(lambda: (print('pid', os.getpid()), time.sleep(400)), num_workers=2)"
    output = kernel.execute(cell, lambda text: len(re.findall(r"pid \d+\n", text)) == 2)
    workers = [Path("/proc", pid) for pid in re.findall(r"\[worker \d\] pid (\d+)", output)]
    assert len(workers) == 2 and all(map(is_running, workers)), output
    return workers


def is_running(process: Path) -> bool:
    try:
        return bool((process / "cmdline").read_bytes())
    except OSError:
        return False


def test_exceptions_interrupts_and_a_killed_kernel(kernel: Kernel) -> None:
    kernel.execute("import os, time, tf_syncdist\ndef divide(x):\n    return 1 / x")
    assert kernel.execute("print(tf_syncdist.run(divide, (4,), num_workers=2))") == "[0.25, 0.25]\n"
    output = kernel.execute("tf_syncdist.run(divide, (0,), num_workers=1)")
    assert "in divide\n    return 1 / x" in output
    assert output.endswith("ZeroDivisionError: division by zero")

    workers = start_waiting_workers(kernel)
    kernel.manager.interrupt_kernel()
    assert "job was stopped by SIGINT" in kernel.read()
    assert not any(map(is_running, workers))

    workers = start_waiting_workers(kernel)
    os.kill(kernel.manager.provisioner.pid, signal.SIGKILL)
    deadline = time.monotonic() + 60
    while any(map(is_running, workers)):
        assert time.monotonic() < deadline
        time.sleep(0.05)


CUSTOM_OBJECTS = """
import keras, numpy as np, tf_syncdist

class Scale(keras.layers.Layer):
    def call(self, inputs):
        return 2 * inputs

def train():
    def loss(y_true, y_pred):
        return keras.ops.mean(keras.ops.abs(y_true - y_pred), axis=-1)

    class Network(keras.Model):
        def __init__(self, **kwargs):
            super().__init__(**kwargs)
            self.dense, self.scale = keras.layers.Dense(1), Scale()

        def call(self, inputs):
            return self.scale(self.dense(inputs))

    with tf_syncdist.SyncReplicasStrategy(timeout_seconds=400).scope():
        model = Network()
        model.compile("adam", loss)
    model.fit(x, x[:, :1], batch_size=8, verbose=0)
    return {"model": model, "predictions": model.predict(x, verbose=0)}

x = np.random.default_rng(0).normal(size=(32, 4))
first, second = tf_syncdist.run(train, num_workers=2)
model = first["model"]
assert model.history.epoch == [0] and len(model.history.history["loss"]) == 1
np.testing.assert_allclose(model.predict(x, verbose=0), second["predictions"], rtol=1e-5)
model.fit(x, x[:, :1], batch_size=8, verbose=0)
print("usable:", isinstance(model.scale, Scale), int(model.optimizer.iterations))
"""


@pytest.mark.timeout(560)
def test_a_returned_model_with_custom_objects_is_usable(kernel: Kernel) -> None:
    output = kernel.execute(CUSTOM_OBJECTS)
    assert "usable: True 8" in output, output


@pytest.mark.slow
@pytest.mark.timeout(560)
def test_the_example_notebook(kernel: Kernel) -> None:
    cells = json.loads(EXAMPLE.read_text())["cells"]
    code = ["".join(cell["source"]) for cell in cells if cell["cell_type"] == "code"]
    output = "".join(map(kernel.execute, code))
    accuracy = re.search(r"test accuracy: (\S+)", output)
    assert accuracy and float(accuracy[1]) > 0.8 and "Epoch 5/5" in output, output
