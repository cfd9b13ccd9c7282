"""Variables are numbers to Python, as they are without a strategy."""

from collections.abc import Callable

import keras
import numpy as np
import pytest
import tensorflow as tf

import tf_syncdist

RATE = 0.125
X = np.arange(4, dtype="float32")[:, None]


class Total(keras.metrics.Metric):
    """Returns its state itself, as Keras' own guide does."""

    def __init__(self) -> None:
        super().__init__(name="total")
        self.state = self.add_variable((), "zeros", name="state")

    def update_state(
        self, y_true: tf.Tensor, y_pred: tf.Tensor, sample_weight: tf.Tensor | None = None
    ) -> None:
        self.state.assign(self.state + tf.reduce_sum(y_true))

    def result(self) -> keras.Variable:
        return self.state


@pytest.mark.parametrize(
    "strategy_of",
    [
        tf_syncdist.SyncReplicasStrategy,
        tf_syncdist.ModelAveragingStrategy,
        tf_syncdist.ElasticAveragingStrategy,
        tf_syncdist.GossipStrategy,
        tf_syncdist.AsyncStrategy,
    ],
)
def test_python_converts_what_optimizers_and_metrics_hold(
    strategy_of: Callable, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("TF_CONFIG", raising=False)
    with strategy_of().scope():
        metric = Total()
        model = keras.Sequential([keras.Input((1,)), keras.layers.Dense(1)])
        model.compile(keras.optimizers.SGD(RATE), "mse", metrics=[metric])
    history = model.fit(X, X, batch_size=2, epochs=2, verbose=0).history
    assert history["total"] == [X.sum()] * 2
    assert float(metric.result()) == X.sum()
    rate, steps = model.optimizer.learning_rate, model.optimizer.iterations
    assert (float(rate), complex(rate.value), int(steps)) == (RATE, RATE, 4)
    model.optimizer.learning_rate = float(rate) / 2
    assert f"{float(model.optimizer.learning_rate):.4f}" == f"{RATE / 2:.4f}"
    with pytest.raises(TypeError, match="scalar"):
        float(model.layers[-1].kernel)
