"""Every Python block of the pages works, with what its page takes for granted around it.

README.md's program is one that test_commands.py runs as several workers.
"""

import re
from collections.abc import Iterator
from typing import Any

import keras
import numpy as np
import pytest
import tensorflow as tf

import tf_syncdist

from ..multi_worker.harness import forking_variables
from . import checks
from .test_commands import PAGES, ROOT

pytestmark = pytest.mark.timeout(280)

# Pages whose blocks are run elsewhere, or cannot be run here.
ELSEWHERE = {
    "README.md": "test_commands.py",
    "docs/input.md": "examples/test_images.py, with files",
    "docs/migration.md": "test_migration.py",
    "docs/pretrained.md": "examples/test_finetuning.py, with a model",
    "docs/platforms.md": "examples/test_ray.py",
    "docs/search.md": "examples/test_search.py",
    "docs/tutorial.md": "cluster/test_tutorial.py",
}
# What a reader puts in place of the dots.
DOTS = {
    "model = ...": "model = keras.Sequential([keras.layers.Flatten(), keras.layers.Dense(1)])",
    "(...)": '("sgd", "mse")',
    "min_workers=2": "min_workers=1",
    ", ...)": ', "mse")',
}


def blocks() -> Iterator[Any]:
    for page, text in PAGES.items():
        found = re.findall(r"```python\n(.*?)```", text, re.S)
        for number, block in enumerate(found if page not in ELSEWHERE else ()):
            yield pytest.param(block, id=f"{page}-{number}")


@pytest.fixture
def before() -> dict[str, Any]:
    """What a program has by then."""
    x, y = np.ones((256, 4), "f4"), np.arange(256) % 10
    strategy = tf_syncdist.SyncReplicasStrategy()
    with strategy.scope():
        model = keras.Sequential([keras.layers.Flatten(), keras.layers.Dense(10)])
        model.compile("sgd", keras.losses.SparseCategoricalCrossentropy(from_logits=True))
        optimizer = keras.optimizers.SGD()
    data = tf.data.Dataset.from_tensor_slices((x, y)).batch(128)
    modules = {"keras": keras, "np": np, "tf": tf, "tf_syncdist": tf_syncdist}
    names = {"x": x, "y": y, "data": data, "strategy": strategy, "model": model}
    return {**modules, **names, "optimizer": optimizer}


@pytest.mark.parametrize("block", list(blocks()))
def test_a_block_works(
    block: str, before: dict[str, Any], monkeypatch: pytest.MonkeyPatch, tmp_path: Any
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(keras.datasets.mnist, "load_data", keras.datasets.mnist.load_data)
    exec(checks.MNIST_WITHOUT_A_DOWNLOAD, {})
    if "mlflow" in block:
        pytest.importorskip("mlflow")
    if "tf_syncdist.run(" in block:
        for name, value in forking_variables().items():
            monkeypatch.setenv(name, value)
        # `run` derives the workers' PYTHONPATH from `sys.path`.
        monkeypatch.syspath_prepend(ROOT / "tests" / "core_only")
    for dots, code in DOTS.items():
        block = block.replace(dots, code)
    exec(compile(block, "<block>", "exec"), before)
    if "def step(" in block:
        for x, y in before["strategy"].experimental_distribute_dataset(before["data"]):
            assert np.isfinite(before["step"](x, y))
