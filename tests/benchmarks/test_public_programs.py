"""The verdicts of `benchmarks.public_programs`, and a run on an example of our own."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from .. import hosts  # noqa: F401 - it finds the benchmarks
from ..verification.made_up import fit_record

from benchmarks.public_programs import verdicts  # isort: skip
from benchmarks.public_programs.results import Result  # isort: skip

ROOT = Path(__file__).parents[2]


def _result(off: float = 0.0, warnings: tuple[str, ...] = (), **fields: object) -> Result:
    fit = fit_record(kernel=[1.0 + off, 1.0])
    fit.warnings += warnings
    return Result(fit, **{"startup_seconds": 2.0, **fields})


@pytest.mark.parametrize(
    ("second_worker", "rounding", "verdict"),
    [
        (_result(1e-5), None, verdicts.SAME),
        (_result(warnings=("differs",)), None, verdicts.NEEDLESS_WARNING),
        (_result(warnings=("every replica computes the whole batch",)), None, verdicts.UNDIVIDED),
        (_result(0.01, warnings=("every replica computes the whole batch",)), 0, verdicts.SILENT),
        (_result(0.01, warnings=("BatchNormalization is synchronized",)), 0, verdicts.SILENT),
        (_result(0.01), 0.005, verdicts.SAME),
        (_result(0.01), 1e-6, verdicts.SILENT),
        (_result(0.01, warnings=("differs",)), 1e-6, verdicts.WARNED),
        (_result(0.01, warnings=("one summed gradient per embedding row",)), 0, verdicts.SILENT),
        (_result(0.01, warnings=("after 10 s; waiting for worker 0",)), 0, verdicts.SILENT),
        (_result(warnings=("after 10 s; waiting for worker 0",)), None, verdicts.SAME),
        (_result(0.01, warnings=("computes all of the validation data",)), 0, verdicts.SILENT),
        (_result(0.5), 0.4, verdicts.NO_REFERENCE),
        (_result(error="use a mask"), None, verdicts.CRASH),
    ],
)
def test_verdict(second_worker: Result, rounding: float | None, verdict: str) -> None:
    def nudged(sign: int) -> Result:
        assert rounding is not None, "The control costs a training, and only a difference needs it."
        return _result(sign * rounding)

    outcome = verdicts.judge(_result(), [_result(), second_worker], nudged, refusal="use a mask")
    assert outcome.verdict == verdict


@pytest.mark.parametrize(
    ("refusal", "verdict"),
    [("use a mask", verdicts.REFUSED), ("pad", verdicts.CRASH), (None, verdicts.CRASH)],
)
def test_only_the_documented_error_is_a_refusal(refusal: str | None, verdict: str) -> None:
    workers = [Result(error="ValueError: use a mask")] * 2
    assert verdicts.judge(_result(), workers, _result, refusal).verdict == verdict


def test_start_up_is_that_of_the_slowest_worker() -> None:
    workers = [_result(startup_seconds=3.0), _result(startup_seconds=5.0)]
    assert verdicts.judge(_result(), workers, _result, None).startup_ratio == 2.5


_EXAMPLE = """
import os
import a_plotting_library as plt
import keras_core as keras

units = 10**9
x_train, y_train = download()
model = keras.Sequential(
    [keras.layers.Dense(units), keras.layers.Dropout(0.5), keras.layers.Dense(1)]
)
plt.show(model)
model.compile(keras.optimizers.SGD(0.1), "mse")
model.fit(x_train, y_train, epochs=1000)
"""

_RUNNER = """
from absl import app
from benchmarks.public_programs import __main__, recipes
from benchmarks.public_programs.program import Category, keras_core
from benchmarks.public_programs.synthetic import normal

category = Category("own")

@category.add(keras_core("own"))
def unchanged(example):
    example.define(units=4, x_train=normal(3), y_train=normal(1))
    return example.run_to_fit("x_train, y_train =")

@category.add(keras_core("own"))
def faster_on_workers(example):
    example.replace("SGD(0.1)", "SGD(0.11 if 'TF_CONFIG' in os.environ else 0.1)")
    return unchanged(example)

recipes.PROGRAMS = category.programs
app.run(__main__.main)
"""


@pytest.mark.release
def test_a_run_finds_a_planted_difference(tmp_path: Path) -> None:
    example = tmp_path / "examples" / "keras_io" / "own.py"
    example.parent.mkdir(parents=True)
    example.write_text(_EXAMPLE)
    flags = [f"--keras_core={tmp_path}", "--workers=2", f"--output={tmp_path / 'results'}"]
    # Without pandas and SciPy, Keras is imported faster.
    path = os.pathsep.join([str(ROOT), str(ROOT / "tests" / "core_only")])
    run = subprocess.run(
        [sys.executable, "-c", _RUNNER, *flags],
        env=os.environ | {"PYTHONPATH": path},
        capture_output=True,
        text=True,
        timeout=240,
    )
    assert "| unchanged | same |" in run.stdout, run.stdout + run.stderr
    assert "| faster_on_workers | differs silently |" in run.stdout
    assert "| all | 2 | same: 1, differs silently: 1 |" in run.stdout
    assert run.returncode == 1
