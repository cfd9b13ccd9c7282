"""An interrupted script ends like an uninterrupted one. Add the oracle's failing draws here."""

from pathlib import Path

import pytest

from ..multi_worker.interruption_oracle import differences_of
from ..multi_worker.programs.interruption_grammar import Draw

pytestmark = pytest.mark.timeout(1250)

DRAWS = {
    # The second call reuses the trace of the first, which the resumed job only restores.
    "unseeded_subclassed_model_with_two_fits": Draw(
        interruption="sigterm",
        epoch=4,
        step=3,
        outside="model_attribute",
        model="subclassed",
        seeded=False,
        fits=2,
        shuffle=True,
        observers=("LateSetting",),
    ),
    "records_with_steps_per_epoch_and_no_repeat": Draw(
        interruption="sigkill",
        epoch=1,
        step=1,
        data="records",
        steps_per_epoch=8,
        rate="StepCounter",
        counter="model",
        observers=("LateSetting", "LongHistory", "Stopwatch"),
    ),
    "augmented_pipeline_that_the_job_has_looked_at": Draw(
        interruption="sigterm",
        epoch=2,
        step=4,
        data="dataset",
        shuffle=True,
        normalization="trainable",
        random_layer="pipeline",
    ),
    "step_counter_of_a_restarted_chief": Draw(
        interruption="restart_chief", epoch=1, step=2, rate="StepCounter", counter="class"
    ),
    # The others move their rows in the epoch after the loss, and the worker used its usual ones.
    "rotated_rows_of_a_rejoining_worker": Draw(
        interruption="restart_chief", epoch=0, step=-1, absence=3, data="py_dataset"
    ),
    "curriculum_in_the_hooks_of_a_dataset": Draw(
        interruption="sigterm", epoch=3, step=2, data="py_dataset", curriculum=True
    ),
    "averaged_weights_of_a_restarted_worker": Draw(
        interruption="restart_other",
        epoch=1,
        step=-1,
        absence=3,
        observers=("NumpyAverage", "VariableAverage"),
        model="functional",
    ),
}


@pytest.mark.parametrize("name", DRAWS)
def test_an_interruption_changes_nothing(name: str, tmp_path: Path) -> None:
    differences = differences_of(DRAWS[name], tmp_path)
    assert not differences, "\n".join(map(str, differences))


def test_a_value_that_cannot_be_stored_is_named_once_in_each_job(tmp_path: Path) -> None:
    draw = Draw(interruption="sigterm", epoch=2, step=1, rate="StepCounter", counter="iterator")
    differences_of(draw, tmp_path)
    for job, phrase in [("first", "backups cannot hold"), ("job", "the backup does not restore")]:
        lines = (tmp_path / "interrupted" / f"{job}.log").read_text().splitlines()
        (warning,) = (line for line in lines if "`IteratorStepCounter.steps`" in line)
        assert phrase in warning


def test_no_worker_copies_the_rate_of_a_chief_that_lacks_its_counter(tmp_path: Path) -> None:
    draw = Draw(
        interruption="restart_chief", epoch=1, step=2, rate="StepCounter", counter="iterator"
    )
    differences = differences_of(draw, tmp_path)
    # The chief misses further steps when it copies its peer's weights.
    assert {one.kind for one in differences} <= {"examples"}, differences
    log = (tmp_path / "interrupted" / "job.log").read_text()
    assert log.count("could not restore `IteratorStepCounter.steps`") == 1, log
    assert "worker 1 diverged" not in log, log
