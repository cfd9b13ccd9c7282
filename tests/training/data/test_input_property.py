"""Workers read what one process reads, for drawn pipelines and histories."""

import pytest

from ...multi_worker.input_oracle import SETUPS, faults_in

pytestmark = pytest.mark.timeout(560)


@pytest.mark.parametrize(("first", "name"), [(100 * n, name) for n, name in enumerate(SETUPS)])
def test_drawn_pipelines_are_read_as_in_one_process(tmp_path, first, name):
    assert faults_in(tmp_path, first, 3, **SETUPS[name]) == []
