"""What `simulate` says of strategies, and of priorities for one's own model."""

from pathlib import Path

import keras
import numpy as np
import pytest

from tf_syncdist.simulation import asynchronous, other_choices, propagation
from tf_syncdist.simulation.propagation import Layer

from .parsed import parsed


def test_steps_wait_for_the_slowest_worker_for_the_service_or_for_nobody() -> None:
    seconds = np.tile([1.0, 1.0, 1.0, 3.0], (300, 1))
    took = {
        name: asynchronous.step_seconds(strategy, seconds, exchange_seconds=0.1)
        for name, strategy in asynchronous.STRATEGIES.items()
    }
    assert took["sync"] == pytest.approx(3.15)
    assert took["gossip"] == pytest.approx(1.6)
    # Of the quick ones, each does as many steps as it can; the service is busy for 0.2 s with each.
    assert 1.2 < took["elastic"] == took["async"] < 1.6
    slow = asynchronous.step_seconds(asynchronous.STRATEGIES["async"], seconds, 1.0)
    assert slow == pytest.approx(4 * 2.0, rel=0.02)


def test_a_step_takes_as_long_as_its_computing_and_the_exchange_that_is_not_hidden() -> None:
    # Two layers of a million values each; two machines send each of them half and half, twice.
    layers = [Layer(((1000, 1000),), 0.5)] * 2
    of_layer = 0.032
    # Without priorities, small gradients leave together, when backpropagation has taken 0.6 s. With
    # them, the last layer's has travelled by then.
    fifo = propagation.step_seconds(layers, 0.9, gbps=1.0, machines=2, order="fifo")
    assert fifo == pytest.approx(0.9 + 2 * of_layer, abs=0.002)
    fast = propagation.step_seconds(layers, 0.9, gbps=1.0, machines=2, order="priority")
    assert fast == pytest.approx(0.9 + of_layer, abs=0.002)
    # On a thin link the first layer's values overtake the last one's.
    fifo = propagation.step_seconds(layers, 0.9, gbps=0.05, machines=2, order="fifo")
    fast = propagation.step_seconds(layers, 0.9, gbps=0.05, machines=2, order="priority")
    assert fifo == pytest.approx(0.6 + 40 * of_layer + 0.3, abs=0.01)
    assert fast == pytest.approx(0.3 + 40 * of_layer + 0.15, abs=0.02)


def test_layers_of_a_model_count_by_their_work(tmp_path: Path) -> None:
    inner = keras.Sequential([keras.Input((8, 8, 4)), keras.layers.Conv2D(6, 3)])
    layers = [keras.layers.Conv2D(4, 1), inner, keras.layers.Flatten(), keras.layers.Dense(10)]
    model = keras.Sequential([keras.Input((8, 8, 3)), *layers])
    found = propagation.layers_of(model)
    assert [layer.shapes for layer in found] == [
        ((1, 1, 3, 4), (4,)),
        ((3, 3, 4, 6), (6,)),
        ((216, 10), (10,)),
    ]
    work = np.array([64 * 12, 36 * 216, 2160])
    assert [layer.share for layer in found] == pytest.approx(work / work.sum())
    file = tmp_path / "model.keras"
    keras.Sequential([keras.Input((8,)), keras.layers.Flatten()]).save(file)
    with pytest.raises(ValueError, match=r"trainable variables.*Received: 0 layers"):
        other_choices.priorities(parsed(model=str(file), compute_seconds=0.1))


def test_too_few_workers_are_refused() -> None:
    with pytest.raises(ValueError, match="at least 4 --workers"):
        other_choices.strategies(parsed(workers=3, exchange_seconds=0.0))
