"""The totals of metrics follow from the sum of the workers' arrays."""

import numpy as np
import pytest

from tf_syncdist.step.runtime.totals import Column, Layout, Total
from tf_syncdist.transport.collectives.reductions import Combination


def after_round(column, total, base, own, shares, logs=(0.0, 0.0, 0.0)):
    """Three workers have one `total`, and their variables have changed from `base` to `own`."""
    layout = Layout([column], ["output"], "float32", 3)
    totals = [[Total(np.float32(total), np.float32(value))] for value in base]
    sums = sum(
        layout.pack(totals[worker], [np.float32(own[worker])], worker, share, logs[worker] * share)
        for worker, share in enumerate(shares)
    )
    return layout.unpack(totals[0], sums)[0].tolist(), layout.logs_of(sums)


@pytest.mark.parametrize(
    ("combination", "is_shared", "expected"),
    [
        (Combination.SUM, False, 7 + 1 + 8),
        (Combination.SUM, True, 7 + (1 + 8) / 2),
        (Combination.LARGEST, False, 11),
        (Combination.SMALLEST, False, 3),
        (Combination.MEAN, False, 0.25 * 3 + 0.75 * 11),
        (Combination.ONE, False, 3),
    ],
)
def test_a_worker_without_examples_does_not_count(combination, is_shared, expected):
    column = Column("metric", (), combination, is_shared)
    total, logs = after_round(column, 7, [-5, 2, 3], [-5, 3, 11], [0, 0.25, 0.75], [9.0, 4.0, 8.0])
    assert (total, logs) == (expected, {"output": 7.0})


def test_a_maximum_outlives_the_worker_that_has_found_it():
    column = Column("metric", (2,), Combination.LARGEST)
    zeros = [[0, 0]] * 3
    total, _ = after_round(column, [9, 1], zeros, [[1, 2], [3, 1], [0, 0]], [0.5, 0.5, 0])
    assert total == [9, 2]


def test_an_infinite_sum_stays_infinite():
    column = Column("loss", (), Combination.SUM)
    total, _ = after_round(column, np.inf, [np.inf, 1, 1], [np.inf, 2, 2], [0.5, 0.25, 0.25])
    assert total == np.inf
