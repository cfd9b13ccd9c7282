"""Workers that contribute a part of their microbatches: what each tells, and what is refused."""

from collections.abc import Callable

import keras
import numpy as np
import pytest

from tf_syncdist import SyncReplicasStrategy
from tf_syncdist.cutoff import Deadline
from tf_syncdist.propagation import PriorityPropagation
from tf_syncdist.step.partial_steps import Microbatches


def play(workers: list[Microbatches], seconds: list[float], microbatches: int) -> float:
    """Plays a round of workers that take so long for each microbatch; returns the factor."""
    records, ends = [], []
    for worker, took in zip(workers, seconds, strict=True):
        now = 100.0
        for _ in range(microbatches):
            if worker.begin(now):
                now += took
                worker.end(now)
        records.append(worker.give(now, microbatches))
        ends.append(now)
    factors = {worker.take(sum(records)) for worker in workers}
    for worker in workers:
        worker.end_round(max(ends))
        worker.pause()
    (factor,) = factors
    return factor


def test_a_slow_worker_leaves_out_what_others_would_wait_for() -> None:
    workers = [Microbatches(w, 3) for w in range(3)]
    assert play(workers, [1.0, 1.0, 4.0], 4) == 1
    # From then on it does one microbatch while the others do four.
    for _ in range(5):
        assert play(workers, [1.0, 1.0, 4.0], 4) == pytest.approx(12 / 9)
    for worker in workers:
        assert worker.used.tolist() == [24, 24, 9]
        assert worker.possible.tolist() == [24, 24, 24]


def test_workers_that_are_not_there_count_for_nothing() -> None:
    worker = Microbatches(0, 3)
    worker.begin(0.0)
    worker.end(1.0)
    # The mean of one contribution times three.
    record = worker.give(1.0, 2)
    assert record.tolist() == [[1, 0, 1, 0], [0] * 4, [0] * 4]
    assert worker.take(3 * record) == 2
    assert worker.used.tolist() == [1, 0, 0] and worker.possible.tolist() == [2, 0, 0]
    # Where nobody has anything, a worker contributes zeros.
    assert worker.take(np.zeros((3, 4))) == 0


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"backup_workers": 1}, "combined with `backup_workers` or `cutoff`"),
        ({"cutoff": Deadline(1.0)}, "combined with `backup_workers` or `cutoff`"),
        ({"propagation": PriorityPropagation()}, "combined with `propagation`"),
    ],
)
def test_arguments_that_do_not_fit_are_refused(arguments: dict, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        SyncReplicasStrategy(partial=True, **arguments)


def train_alone(make: Callable, monkeypatch: pytest.MonkeyPatch) -> list[float]:
    """Makes one update of weights that are 0, and returns them."""
    monkeypatch.delenv("TF_CONFIG", raising=False)
    strategy = SyncReplicasStrategy(partial=True)
    with strategy.scope():
        dense = keras.layers.Dense(1, use_bias=False, kernel_initializer="zeros")
        model = keras.Sequential([keras.Input((2,)), dense])
        model.compile(make(), "mse")
    model.fit(np.ones((4, 2)), np.ones((4, 1)), batch_size=2, verbose=0)
    return dense.kernel.numpy()[:, 0].tolist()


@pytest.mark.parametrize(
    ("make", "message"),
    [
        (lambda: keras.optimizers.SGD(0.1), "gradient_accumulation_steps=None in SGD"),
        (
            lambda: keras.optimizers.LossScaleOptimizer(
                keras.optimizers.SGD(0.1, gradient_accumulation_steps=2)
            ),
            "cannot be combined with loss scaling",
        ),
    ],
)
def test_optimizers_without_microbatches_are_refused(
    make: Callable, message: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(ValueError, match=message):
        train_alone(make, monkeypatch)


def test_a_single_worker_leaves_nothing_out(monkeypatch: pytest.MonkeyPatch) -> None:
    def make() -> keras.optimizers.Optimizer:
        return keras.optimizers.SGD(0.1, gradient_accumulation_steps=2)

    # The errors of both microbatches are -1, so the gradient is -2.
    assert train_alone(make, monkeypatch) == pytest.approx([0.2, 0.2])
