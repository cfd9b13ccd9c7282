"""Whole programs give plain Keras' result. `program_oracle.py` draws many more."""

import pytest

from ..multi_worker.program_oracle import verdicts_of

pytestmark = pytest.mark.timeout(900)


def test_drawn_programs_equal_plain_keras(tmp_path):
    verdicts = verdicts_of(tmp_path, {str(seed): seed for seed in range(2)}, "deferred")
    assert [found for found in verdicts.values() if found[1] != "right"] == []
