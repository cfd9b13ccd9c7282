"""Files of run-time models: they come out as they went in, or are refused."""

from pathlib import Path

import numpy as np
import pytest

from tf_syncdist.cutoff import traces
from tf_syncdist.cutoff.predictors import models
from tf_syncdist.cutoff.predictors.models import RunTimeModel
from tf_syncdist.errors import RunTimeModelError

from .models import model
from .regimes import regimes

MODEL = model()


@pytest.mark.parametrize(("trained", "version"), [(MODEL, 1), (MODEL._replace(weights=None), 2)])
def test_a_model_comes_out_of_its_file_as_it_went_in(
    trained: RunTimeModel, version: int, tmp_path: Path
) -> None:
    path = tmp_path / "model.npz"
    models.save(path, trained)
    with np.load(path, allow_pickle=False) as file:
        assert file["version"] == version
    loaded = models.load(path)
    assert loaded.num_workers == 24
    assert loaded.evaluation == MODEL.evaluation
    assert (loaded.weights is None) == (trained.weights is None)
    for given, found in ((trained.weights, loaded.weights), (trained.chains, loaded.chains)):
        for value, again in zip(given or (), found or (), strict=True):
            np.testing.assert_array_equal(again, value)
            assert again.dtype == value.dtype


def changed(path: Path, **arrays: object) -> None:
    models.save(path, MODEL)
    with np.load(path, allow_pickle=False) as file:
        content = dict(file)
    content |= arrays
    np.savez(path, **{name: value for name, value in content.items() if value is not None})


@pytest.mark.parametrize(
    "arrays, part",
    [
        ({"version": 7}, "which has format 7"),
        ({"kind": "trace of run-times"}, "'trace of run-times'"),
        ({"chains.means": None}, "chains.means"),
        ({"evaluation.learned": None}, "evaluation.learned"),
    ],
)
def test_a_file_in_which_something_is_wrong_is_refused(
    arrays: dict, part: str, tmp_path: Path
) -> None:
    path = tmp_path / "model.npz"
    changed(path, **arrays)
    with pytest.raises(RunTimeModelError, match="Received: ") as error:
        models.load(path)
    assert part in str(error.value) and str(path) in str(error.value)


def test_a_file_that_was_cut_off_or_is_a_trace_is_refused(tmp_path: Path) -> None:
    path = tmp_path / "model.npz"
    models.save(path, MODEL)
    path.write_bytes(path.read_bytes()[:-200])
    with pytest.raises(RunTimeModelError, match="truncated"):
        models.load(path)
    traces.save(path, traces.of_seconds(regimes(5, 3, 1, 1.0, seed=0)))
    with pytest.raises(RunTimeModelError, match="'trace of run-times'"):
        models.load(path)
    with pytest.raises(RunTimeModelError, match="which does not exist"):
        models.load(tmp_path / "none.npz")
