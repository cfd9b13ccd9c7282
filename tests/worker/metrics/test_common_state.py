"""What workers have in common after an epoch: logs, metrics, and what layers keep."""

from typing import Any

import numpy as np
import pytest

from ...multi_worker.harness import JobResult, Jobs

pytestmark = pytest.mark.timeout(560)

# Labels are 2 to 65, in 4 batches; worker 0 has the first half of each, worker 1 the second.
LABELS = np.arange(64) + 2.0
BATCHES = LABELS.reshape(4, 2, 8)
LAST = 63.0  # The last input.


JOBS = {
    "all_needed": {"workers": 2, "arguments": {"backup_workers": 0}},
    "one_more": {"workers": 2, "arguments": {"backup_workers": 1}},
}


def test_logs_that_are_no_metrics_are_those_of_one_process(all_needed: JobResult) -> None:
    history = all_needed.common("logs")
    expected: dict[str, Any] = {
        "rate": 0.25,
        "last": LAST,
        "label": LAST,
        "rows": [48.0, 49.0],
        "text": "row 63.0",
        "inner": 2 * LAST,
        # The model gives its inputs back; labels are larger by 2.
        "loss": 4.0,
        "mae": 2.0,
    }
    assert history == {key: [value] * 2 for key, value in expected.items()}


def test_metrics_are_combined_as_they_are_updated(all_needed: JobResult) -> None:
    history, moving = all_needed.common("metrics"), 0.0
    for batch in BATCHES:
        moving = moving * 0.5 + batch.mean() * 0.5
    expected = {
        "total": LABELS.sum(),
        "largest": 65.0,
        "smallest": -65.0,
        "moving": moving,
        "mean": BATCHES[-1].mean(),
        "last": LABELS[-1],
        # These aggregations ask for the value of the first replica.
        "one": BATCHES[-1, 0, -1],
        "none": BATCHES[-1, 0, -1],
    }
    assert history["read"] == pytest.approx(expected)
    assert {k: history[k] for k in expected} == {k: [pytest.approx(v)] for k, v in expected.items()}


def test_optimizers_that_wrap_others_may_be_made_outside_the_scope(all_needed: JobResult) -> None:
    weights = all_needed.common("wrapped")
    assert weights["plain"] != [1.0, 0.0]
    assert weights == dict.fromkeys(weights, pytest.approx(weights["plain"]))


def test_the_user_is_told_once_of_metrics_that_are_no_sums(jobs: Jobs) -> None:
    # Only with backup workers; otherwise such metrics get the whole batch.
    assert "is not updated as a sum" not in jobs["all_needed"].logs["worker 0"]
    logs = jobs["one_more"].logs
    lines = [line for line in logs["worker 0"].splitlines() if "is not updated as a sum" in line]
    assert len(lines) == 2
    for name, line in zip(("last/state", "moving/state"), sorted(lines), strict=True):
        assert name in line and "add_variable" in line
    assert "is not updated as a sum" not in logs["worker 1"]


def test_layers_keep_what_they_keep_in_one_process(all_needed: JobResult) -> None:
    first, second = all_needed.common("kept", "after")
    all_needed.common("kept", "weights")
    moving = 0.0
    for batch in BATCHES:
        moving = moving * 0.5 + (batch[-1, -1] - 2) * 0.5
    assert first.pop("moving") == pytest.approx(moving)
    assert second.pop("moving") == pytest.approx(moving * (1 + 0.5**4))
    assert first == {
        **dict.fromkeys(("last", "label", "averaged_last", "first_label"), LAST),
        "queue": [31.0, 47.0, 63.0],
        "rows": 64.0,
        "all_rows": 64,
    }
    assert (second["rows"], second["all_rows"]) == (128.0, 128)


def test_nobody_is_told_that_what_layers_keep_differs(all_needed: JobResult) -> None:
    assert "diverged from worker" not in "".join(all_needed.logs.values())


def test_recurrent_layers_keep_the_states_of_their_rows(all_needed: JobResult) -> None:
    # Six batches an epoch, two epochs, and three batches by themselves.
    assert all_needed.each("recurrent", "states") == [[6.0, 12.0, 15.0], [600.0, 1200.0, 1500.0]]


def test_recurrent_states_are_refused_if_rows_move(jobs: Jobs) -> None:
    error = jobs["one_more"].common("error")
    assert "with backup workers, the assignment of batch pieces to workers changes" in error
    assert "Use backup_workers=0 without `cutoff`, or remove `stateful=True`" in error


def test_masked_words_weigh_the_same_if_losses_are_summed(all_needed: JobResult) -> None:
    # The only word with a gradient at 0 has the input 2 and the label 1; there are four words.
    assert all_needed.common("masked") == 2 * 2 * 1 / 4


def test_worker_0_may_build_models_of_its_own(all_needed: JobResult) -> None:
    assert len(all_needed.common("folds", "weights")) == 2
