"""Intact files are read even if something else uses `ast` during a garbage collection."""

import ast
import contextlib
import gc
import io

import numpy as np
import pytest

from tf_syncdist import parsing
from tf_syncdist.checkpoints import state_tree
from tf_syncdist.checkpoints.checkpoint import Checkpoint
from tf_syncdist.cutoff import files
from tf_syncdist.simulation import microbatches


@contextlib.contextmanager
def interrupted_parsing():
    """Makes every plain `ast.parse` fail, in the releases of Python that have the race."""

    def parse(phase, info):
        ast.parse("1")

    thresholds = gc.get_threshold()
    gc.callbacks.append(parse)
    gc.set_threshold(1, 10**9, 10**9)
    try:
        yield
    finally:
        gc.set_threshold(*thresholds)
        gc.callbacks.remove(parse)
    assert gc.isenabled()


def test_an_intact_checkpoint_is_not_reported_as_damaged():
    file = io.BytesIO()
    Checkpoint(epoch=3, variables=[("kernel", np.arange(4.0))]).write(file)
    with interrupted_parsing():
        checkpoint = Checkpoint.from_bytes(file.getvalue())
    assert checkpoint.epoch == 3
    assert checkpoint.variables[0][1].tolist() == [0, 1, 2, 3]


def test_a_state_tree_is_read():
    data = state_tree.to_bytes({"rate": np.float32([0.5])})
    with interrupted_parsing():
        tree = state_tree.from_bytes(data)
    assert tree["rate"].tolist() == [0.5]


def test_a_cutoff_model_is_read(tmp_path):
    files.save(tmp_path / "model.npz", "model", 1, {"weights": np.arange(2)})
    with interrupted_parsing():
        arrays = files.load(tmp_path / "model.npz", "model", [1], ["weights"], ValueError)
    assert arrays["weights"].tolist() == [0, 1]


def test_a_trace_of_microbatches_is_recognized(tmp_path):
    np.savez(tmp_path / "trace.npz", seconds=np.ones((2, 3, 4)))
    with interrupted_parsing():
        seconds = microbatches.load(tmp_path / "trace.npz")
    assert seconds.shape == (2, 3, 4)


def test_source_is_parsed():
    source = "for fold in range(3):\n    model.fit(x, y)"
    with interrupted_parsing():
        tree = parsing.syntax_tree(source)
    assert ast.unparse(tree) == source


def test_invalid_source_still_raises():
    with interrupted_parsing(), pytest.raises(SyntaxError):
        parsing.syntax_tree("for")
