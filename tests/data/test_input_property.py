"""Workers read what one process reads, for drawn pipelines and histories."""

import pytest

from ..multi_worker import use_oracle
from ..multi_worker.input_oracle import SETUPS, faults_in

pytestmark = pytest.mark.timeout(560)

FIRST_SEEDS = {"three_workers": 100, "global_seed": 200, "elastic": 300}


@pytest.mark.parametrize(("name", "first"), FIRST_SEEDS.items())
def test_drawn_pipelines_are_read_as_in_one_process(tmp_path, first, name):
    assert faults_in(tmp_path, first, 2, **SETUPS[name]) == []


def test_a_restarted_worker_rejoins_epochs_that_have_no_step_without_it(tmp_path):
    assert use_oracle.faults_in(tmp_path, [196], workers=2, whole_batches=True, restart=196) == []


def test_the_last_worker_returns_to_a_share_of_zero(tmp_path):
    assert use_oracle.faults_in(tmp_path, [11], 2, False, shares="auto", restart=11) == []
