"""A drawn training step equals that of plain Keras on the global batch."""

import pytest

from ...multi_worker.loss_oracle import SETUPS, kind_of, verdicts_of

pytestmark = pytest.mark.timeout(560)


@pytest.mark.parametrize(
    ("name", "first", "count"),
    [("two_devices", 0, 4), ("three_devices", 10, 2), ("three_workers", 20, 2), ("xla", 26, 1)],
)
def test_drawn_steps_equal_those_of_plain_keras(tmp_path, name, first, count):
    results = verdicts_of(tmp_path, first, count, **SETUPS[name])
    assert [result for result in results.values() if kind_of(result) == "fault"] == []
    undivided = [result for result in results.values() if kind_of(result) == "undivided"]
    assert all("pairs" in r["form"] or "hardest" in r["form"] for r in undivided), undivided
