"""What the commands of the documentation must have printed and written."""

import json
import re
import struct
from pathlib import Path

import numpy as np
import pytest

MNIST_WITHOUT_A_DOWNLOAD = """
import keras, numpy
numbers = numpy.random.default_rng(0).integers(0, 10, 512)
images = numpy.repeat(numbers, 28 * 28).reshape(-1, 28, 28).astype("uint8")
keras.datasets.mnist.load_data = lambda: ((images, numbers), (images, numbers))
"""


def write_digits(directory: Path) -> None:
    """Writes scikit-learn's digits as MNIST's files."""
    digits = pytest.importorskip("sklearn.datasets").load_digits()
    directory.mkdir()
    half = len(digits.target) * 4 // 5
    for prefix, part in (("train", slice(half)), ("t10k", slice(half, None))):
        images = (digits.images[part] * 15.9).astype(np.uint8)
        for name, array in (("images-idx3", images), ("labels-idx1", digits.target[part])):
            header = struct.pack(f">BBBB{array.ndim}I", 0, 0, 8, array.ndim, *array.shape)
            content = header + array.astype(np.uint8).tobytes()
            (directory / f"{prefix}-{name}-ubyte").write_bytes(content)


def _is_a_figure(path: Path) -> bool:
    return path.read_bytes().startswith(b"\x89PNG")


def aggregator(directory: Path, output: str) -> None:
    """The service has listened, and ended."""
    assert re.search(r"listening on 127\.0\.0\.1:\d+\n", output)


def launch(directory: Path, output: str) -> None:
    """All workers have trained, or have at least been started."""
    assert "steps with" in output or output.count("started ") >= 2


def simulation(directory: Path, output: str) -> None:
    """A law and a trace have been simulated."""
    assert "chen2016: 100 workers, 150 rounds" in output
    assert "backup:4" in output and "oracle" in output
    assert "late per worker: min" in output and "best: b = " in output
    assert "5 workers, 150 rounds" in output
    assert _is_a_figure(directory / "curve.png")


def write_model(path: Path) -> None:
    """Writes a Keras model."""
    import keras

    layers = [keras.layers.Conv2D(8, 3), keras.layers.Flatten(), keras.layers.Dense(10)]
    keras.Sequential([keras.Input((28, 28, 1)), *layers]).save(path)


def speed_ups(directory: Path, output: str) -> None:
    """The reader's own model has a speed-up for each bandwidth."""
    assert "model.keras: 54,170 parameters, 4 machines" in output
    gains = [float(line.split()[-1]) for line in output.splitlines() if line.count(" s ") == 2]
    assert len(gains) == 13 and min(gains) > 0.9 and max(gains) > 1.05
    assert _is_a_figure(directory / "speedup.png")


def papers(directory: Path, output: str) -> None:
    """The page has the claims that were measured."""
    assert "claims: 1 number reproduced, 2 trend only, 1 not reproduced" in output
    assert "implementation checks: 2 passed" in output
    assert "| P3 | P3 speeds up ResNet-50" in (directory / "claims.md").read_text()


def training(directory: Path, output: str) -> None:
    """There is a model, and the way to use it is said."""
    assert "LearnedCutoff.load('model.npz')" in output
    assert (directory / "model.npz").exists()


def verification(directory: Path, output: str) -> None:
    """README.md's script trains the same on workers."""
    assert "Result on 2 workers: same (fit calls: 1 same)" in output


def cutoffs(directory: Path, output: str) -> None:
    """There are rows of all policies that need no model."""
    assert "of oracle" in output
    rows = json.loads((directory / "cutoffs.json").read_text())
    cases = {(row["law"], row["factor"]) for row in rows}
    assert cases == {("regime_switching", 2.5), ("chen2016", None)}
    by_policy = {row["policy"]: row for row in rows if row["law"] == "chen2016"}
    assert set(by_policy) == {
        "full",
        "backup:1",
        "backup:best",
        "deadline:best",
        "elfving",
        "order_statistics",
        "learned:smoother",
    }
    assert by_policy["backup:best"]["static_ratio"] == pytest.approx(1)
    assert by_policy["full"]["oracle_ratio"] < by_policy["backup:best"]["oracle_ratio"] < 1
    for row in rows:
        assert row["workers"] == 8 and row["seeds"] == [0, 1]
        assert row["throughput"] > 0 and 0 < row["oracle_ratio"] < 1.05
        assert (row["decision_seconds"] > 0) == row["policy"].startswith(
            ("elfving", "order_statistics", "learned")
        )


def peers(directory: Path, output: str) -> None:
    """A job and the baseline have step times, and their ratio is printed."""
    rows = json.loads((directory / "peers.json").read_text())
    assert [row["system"] for row in rows] == ["ours", "baseline+single"]
    assert all(row["step_seconds"] > 0 for row in rows)
    assert "times as long" in output


def filled(directory: Path, output: str) -> None:
    """The tables of the page have the new rows in them."""
    page = (directory / "docs" / "performance.md").read_text()
    assert "| model | tf-syncdist | no communication, one worker |" in page
