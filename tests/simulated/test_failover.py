"""Scripted jobs for faults of the control plane that once split or ended a healthy job."""

import pytest

from .strange_faults import fail_sum
from .test_scenarios import run


@pytest.mark.parametrize("host", range(3))
def test_no_sum_is_published_between_an_error_and_its_handler(host: int) -> None:
    result = run(host, 3, 0, (4.0, lambda job: fail_sum(job, job.hosts[host])))
    assert any("Delivery.claim fails" in text for *_, text in result.log)
    assert not result.wrong
