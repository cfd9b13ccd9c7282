"""No callback of a late chief pairs one epoch's logs with another epoch's weights."""

import csv

import pytest

JOBS = {"late": {"workers": 2, "arguments": {"backup_workers": 1}}}
LOSSES = pytest.approx([2, 1, 0, 1, 2, 3, 4], abs=1e-3)


@pytest.mark.parametrize("case", ["late", "overtaken"])
def test_all_workers_return_from_fit_with_the_same_result(job, case):
    for result in job.each(case):
        assert result["restored"] == pytest.approx(3, abs=1e-3)
        assert result["history"] == LOSSES and result["reported"] == LOSSES
        assert result["recorded"] == [1, 2, 3, 4, 5, 6, 7]
    assert "`Recorder.on_epoch_end` is not called" in job.logs["worker 0"]
    assert "skips the callbacks at the end of the epochs" in job.logs["worker 0"]


def test_the_files_cover_the_epochs_that_the_chief_has_missed(job):
    assert job.common("late", "saved") == pytest.approx(3, abs=1e-3)
    rows = csv.DictReader((job.directory / "late.csv").read_text().splitlines())
    assert [float(row["val_loss"]) for row in rows] == LOSSES
    assert rows.fieldnames == ["epoch", "loss", "val_loss"]
    assert len([*job.directory.glob("late-*.weights.h5")]) == 7


@pytest.mark.parametrize("case", ["chief only", "overtaken chief only"])
def test_missing_the_best_epoch_is_an_error_if_no_peer_has_the_callback(job, case):
    assert "missed epoch 3" in job.results[0][case]["error"]


def test_dropped_models_are_freed(job):
    assert job.common("is_freed") == [True, True]
