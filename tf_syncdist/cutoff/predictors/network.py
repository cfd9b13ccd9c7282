"""Prediction by a deep Markov model. Its formulas are written once, for NumPy and for Keras."""

from typing import Any, NamedTuple

import numpy as np

from tf_syncdist.cutoff.planning import RoundTimes
from tf_syncdist.cutoff.predictors.predictor import (
    LastDeviations,
    Logs,
    log_score,
    logs_of,
    num_draws,
    seconds,
)

# Standard deviations in the latent space are no less than this.
_LATENT_FLOOR = 0.01

# With more workers than this, all share one deviation, and the latent space is larger. A diagonal
# normal law cannot say that now and then a whole machine slows down; with so many workers it has
# to, and joint deviations of the last rounds can.
LARGE = 500


class Weights(NamedTuple):
    """A deep Markov model: what is learned of the latent state z and the standardised times x.

    All arrays are float32 unless they say otherwise. Matrices are applied from the right: x @ A.

    Args:
        scale: float64, [2]. Mean and deviation that standardise log-seconds.
        window: int64, []. How many rounds back the encoder looks.
        floor: float64, []. Standard deviations of standardised times are no less than this.
        start: [latent]. z before the first round of a window.
        read_times, read_state, read_bias: The gated recurrent unit that reads rounds.
        infer_in, infer_bias, infer_out, infer_out_bias: q(z | z before, unit's output).
        move_in, move_bias, move_out, move_out_bias: p(z | z before).
        emit_in, emit_bias: The hidden layer of p(x | z).
        mean_hidden, mean_latent, mean_bias: From it, and from z directly, the means of x.
        spread_hidden, spread_bias: The deviations of x; of one column if all workers share one.
    """

    scale: Any
    window: Any
    floor: Any
    start: Any
    read_times: Any
    read_state: Any
    read_bias: Any
    infer_in: Any
    infer_bias: Any
    infer_out: Any
    infer_out_bias: Any
    move_in: Any
    move_bias: Any
    move_out: Any
    move_out_bias: Any
    emit_in: Any
    emit_bias: Any
    mean_hidden: Any
    mean_latent: Any
    mean_bias: Any
    spread_hidden: Any
    spread_bias: Any


class DeepMarkov:
    """The formulas of the model. All of its laws are normal, given as (mean, deviation).

    z_t ~ N(z_{t-1} + f(z_{t-1}), ...) and x_t ~ N(g(z_t), ...), inferred by q(z_t | z_{t-1}, h_t)
    where h is a recurrent unit's output.

    Args:
        weights: Arrays, or variables of Keras.
        ops: `numpy`, or `keras.ops`.
    """

    def __init__(self, weights: Weights, ops: Any = np) -> None:
        self._weights = weights
        self._ops = ops

    def read(self, times: Any) -> Any:
        """Returns what the recurrent unit needs of rounds, so that each is multiplied once."""
        return times @ self._weights.read_times + self._weights.read_bias

    def remember(self, read: Any, state: Any) -> Any:
        """Returns the unit's output after another round."""
        ops, size = self._ops, state.shape[-1]
        kept = state @ self._weights.read_state
        gates = 0.5 * ops.tanh(0.5 * (read[..., : 2 * size] + kept[..., : 2 * size])) + 0.5
        update, reset = gates[..., :size], gates[..., size:]
        new = ops.tanh(read[..., 2 * size :] + reset * kept[..., 2 * size :])
        return update * state + (1 - update) * new

    def infer(self, z: Any, state: Any) -> tuple[Any, Any]:
        """Returns q(z_t | z_{t-1}, h_t)."""
        w = self._weights
        both = self._ops.concatenate((z, state), axis=-1)
        hidden = self._ops.tanh(both @ w.infer_in + w.infer_bias)
        return self._moved(z, hidden @ w.infer_out + w.infer_out_bias)

    def move(self, z: Any) -> tuple[Any, Any]:
        """Returns p(z_t | z_{t-1})."""
        w = self._weights
        hidden = self._ops.tanh(z @ w.move_in + w.move_bias)
        return self._moved(z, hidden @ w.move_out + w.move_out_bias)

    def emit(self, z: Any) -> tuple[Any, Any]:
        """Returns p(x_t | z_t)."""
        w = self._weights
        hidden = self._ops.tanh(z @ w.emit_in + w.emit_bias)
        mean = hidden @ w.mean_hidden + z @ w.mean_latent + w.mean_bias
        return mean, self._softplus(hidden @ w.spread_hidden + w.spread_bias) + float(w.floor)

    def _moved(self, z: Any, change: Any) -> tuple[Any, Any]:
        latent = z.shape[-1]
        spread = self._softplus(change[..., latent:]) + _LATENT_FLOOR
        return z + change[..., :latent], spread

    def _softplus(self, x: Any) -> Any:
        ops = self._ops
        return ops.maximum(x, 0) + ops.log(1 + ops.exp(-ops.abs(x)))


class Network:
    """Infers the cluster's latent state from a window of rounds, and draws what comes next.

    The inferred means are followed through the window and 100 draws are made at its end; with many
    workers, the means are followed to the end. Late workers' times are drawn from what was
    predicted for them, truncated to exceed the round's end, before the round enters the window.
    """

    def __init__(self, weights: Weights, seed: int = 0) -> None:
        self._model = DeepMarkov(weights)
        self._mean, self._deviation = (float(v) for v in weights.scale)
        self._floor = float(weights.floor)
        self._window = int(weights.window)
        # Of the unit and of z. All windows that have begun go on together, the oldest one first.
        self._first = np.zeros((1, len(weights.read_state)), np.float32), weights.start[None]
        self._states, self._zs = self._first
        self._random = np.random.default_rng(seed)
        self._num_workers = len(weights.mean_bias)
        draws, latent = num_draws(self._num_workers), len(weights.start)
        self._noise = self._random.standard_normal((draws, self._num_workers), np.float32)
        self._inference_noise, self._move_noise = np.zeros((2, 1, latent), np.float32)
        if self._num_workers <= LARGE:
            self._inference_noise = self._random.standard_normal((draws, latent), np.float32)
            self._move_noise = self._random.standard_normal((draws, latent), np.float32)
        self._last = LastDeviations(self._num_workers)
        self._means = np.zeros((0, 0), np.float32)
        self._spreads = self._means

    def observe(self, times: RoundTimes) -> None:
        logs = logs_of(times)
        values = ((logs.values - self._mean) / self._deviation).astype(np.float32)
        if self._means.size:
            self._impute(values, logs)
            if self._num_workers > LARGE:
                self._last.add(values - self._means.mean(axis=0))
        self._predict(self._model.read(values))

    def samples(self, workers: np.ndarray) -> np.ndarray:
        drawn = self._last.draws()
        if drawn is None:
            drawn = self._noise * self._spreads
            drawn += self._means
        else:
            drawn += self._means.mean(axis=0)
        drawn *= np.float32(self._deviation)
        drawn += np.float32(self._mean)
        return seconds(drawn, workers)

    def log_score(self, times: RoundTimes) -> float:
        scale = np.float32(self._deviation)
        means = self._means * scale + np.float32(self._mean)
        return log_score(times, means, self._spreads * scale, np.float32(1 / len(means)))

    def _impute(self, values: np.ndarray, logs: Logs) -> None:
        """Draws late workers' times from what was predicted, given that they are late."""
        absent = ~logs.seen
        absent[logs.late] = False
        values[absent] = self._means[:, absent].mean(axis=0)
        late = logs.late
        if not len(late):
            return
        spreads = np.broadcast_to(self._spreads, self._means.shape)[:, late]
        drawn = self._means[:, late] + spreads * self._noise[:, : len(late)]
        chance = (drawn > values[late]) * self._random.random(drawn.shape, np.float32)
        picked = drawn[chance.argmax(axis=0), np.arange(len(late))]
        # Where no draw is late, the model did not expect it at all; it is late by a little.
        little = np.abs(self._random.standard_normal(len(late), np.float32))
        barely = values[late] + little * np.float32(self._floor)
        values[late] = np.where(chance.any(axis=0), picked, barely)

    def _predict(self, read: np.ndarray) -> None:
        model = self._model
        states = model.remember(read, self._states)
        zs, spreads = model.infer(self._zs, states)
        self._states = np.concatenate((states, self._first[0]))[-self._window :]
        self._zs = np.concatenate((zs, self._first[1]))[-self._window :]
        moved, spread = model.move(zs[0] + spreads[0] * self._inference_noise)
        self._means, self._spreads = model.emit(moved + spread * self._move_noise)
