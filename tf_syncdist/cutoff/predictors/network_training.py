"""Trains the deep Markov model of step times with Keras. Inference does not import this module."""

import math
from collections.abc import Callable
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.cutoff.predictors.network import LARGE, DeepMarkov, Weights

_WINDOW = 10
_BATCH = 32
_LEARNING_RATE = 2e-3
_RAMP_STEPS = 100
_CLIP_NORM = 10.0
_FLOOR = 0.1
_LEAST_SCALE = 1e-3

# Validation interval in steps, and the number of held-out windows used for validation.
_LOOK_STEPS = 100
_HELD_OUT_WINDOWS = 64

# Fraction of batches in which each group of workers is sampled from different rounds.
_SHUFFLED = 0.75


def fit(
    log_seconds: np.ndarray,
    learned: int,
    group: np.ndarray,
    seed: int,
    steps: int,
    say: Callable[[str], None],
) -> Weights:
    """Trains on the first `learned` rounds; returns the weights that do best on the rest.

    The logged evidence lower bound (ELBO) is per worker and round.

    Args:
        log_seconds: float, [rounds, num_workers]; imputed where a worker was late or absent.
        group: int64, [num_workers]. Groups of workers with correlated step times; see `draw_batch`.
    """
    known = log_seconds[:learned]
    mean, deviation = float(known.mean()), max(float(known.std()), _LEAST_SCALE)
    times = ((log_seconds - mean) / deviation).astype(np.float32)
    scale = np.array([mean, deviation])
    variables = _variables(scale, len(group), seed)
    latent = variables.start.shape[0]
    # Separate generators for batches and for noise.
    dice, random = np.random.default_rng(seed), np.random.default_rng(seed)
    held_out = times[learned:]
    begins = np.unique(np.linspace(0, len(held_out) - _WINDOW, _HELD_OUT_WINDOWS).astype(int))
    held_out = held_out[begins[:, None] + np.arange(_WINDOW)]
    held_out_noise = _noise(random, len(held_out), latent)
    step, look = _functions(variables, steps)
    best, kept = -math.inf, variables
    for number in range(1, steps + 1):
        # Anneal the KL term over the first fifth of training to avoid posterior collapse.
        weight = np.float32(min(1.0, 5 * number / steps))
        step(draw_batch(times[:learned], group, dice), _noise(random, _BATCH, latent), weight)
        if number % _LOOK_STEPS == 0 or number == steps:
            bound = float(look(held_out, held_out_noise)) / len(group)
            mark = ", the best so far" if bound > best else ""
            if bound > best:
                best, kept = bound, Weights(*map(np.array, variables))
            say(f"step {number} of {steps}: held-out ELBO {bound:.4f} nats{mark}")
    return kept


def draw_batch(times: np.ndarray, group: np.ndarray, random: np.random.Generator) -> np.ndarray:
    """Samples a batch of windows from a trace of standardized log step times.

    In most batches, each group of workers comes from a different window. This augments the data and
    keeps the model from learning spurious correlations between independent groups.
    """
    begins = random.integers(0, len(times) - _WINDOW + 1, _BATCH)
    if random.random() >= _SHUFFLED:
        return times[begins[:, None] + np.arange(_WINDOW)]
    of_group = np.tile(begins[:, None], (1, group.max() + 1))
    begins = random.permuted(of_group, axis=0)[:, group]
    rounds = begins[:, None, :] + np.arange(_WINDOW)[:, None]
    return times[rounds, np.arange(len(group))]


def evidence_lower_bound(model: DeepMarkov, start: Any, times: Any, noise: Any) -> tuple[Any, Any]:
    """Returns the likelihood and KL terms of the ELBO, averaged per round.

    They are E[log p(x | z)], and KL(q(z | ...) || p(z | ...)), which is to be subtracted. The noise
    is standard normal, [batch, window, latent].
    """
    ops = keras.ops
    read = model.read(times)
    state = ops.zeros_like(read[:, 0, : read.shape[-1] // 3])
    z = ops.zeros_like(noise[:, 0]) + start
    path, divergence = [], 0.0
    for t in range(times.shape[1]):
        state = model.remember(read[:, t], state)
        prior, prior_spread = model.move(z)
        z, spread = model.infer(z, state)
        ratio = (ops.square(spread) + ops.square(z - prior)) / (2 * ops.square(prior_spread))
        divergence += ops.sum(ops.log(prior_spread / spread) + ratio - 0.5, axis=1)
        z += spread * noise[:, t]
        path.append(z)
    mean, spread = model.emit(ops.stack(path, axis=1))
    # Where all workers share a deviation, its logarithm counts once for each.
    law = ops.square((times - mean) / spread) + 2 * ops.log(spread) + math.log(2 * math.pi)
    return -0.5 * ops.mean(ops.sum(law, axis=2)), ops.mean(divergence) / times.shape[1]


def _functions(weights: Weights, steps: int) -> tuple[Callable, Callable]:
    rate = keras.optimizers.schedules.CosineDecay(
        0.0, steps, warmup_target=_LEARNING_RATE, warmup_steps=min(_RAMP_STEPS, steps // 5)
    )
    optimizer = keras.optimizers.Adam(rate, global_clipnorm=_CLIP_NORM)
    trained = [w for w in weights if isinstance(w, keras.Variable)]
    optimizer.build(trained)
    model = DeepMarkov(weights, keras.ops)

    @tf.function
    def step(times: Any, noise: Any, weight: Any) -> None:
        with tf.GradientTape() as tape:
            likelihood, divergence = evidence_lower_bound(model, weights.start, times, noise)
            loss = weight * divergence - likelihood
        optimizer.apply(tape.gradient(loss, [v.value for v in trained]), trained)

    @tf.function
    def look(times: Any, noise: Any) -> Any:
        likelihood, divergence = evidence_lower_bound(model, weights.start, times, noise)
        return likelihood - divergence

    return step, look


def _noise(random: np.random.Generator, size: int, latent: int) -> np.ndarray:
    return random.standard_normal((size, _WINDOW, latent), np.float32)


# Deviations begin small in the latent space: softplus(-1) = 0.31.
_FIRST_SPREAD = -1.0


def _variables(scale: np.ndarray, workers: int, seed: int) -> Weights:
    """Creates the network's variables, with scaled Glorot initialization for the matrices."""
    latent, spreads = (64, 1) if workers > LARGE else (32, workers)
    unit, inference, move, emission = 64, 64, 64, 128
    shapes = {
        "start": (latent,),
        "read_times": (workers, 3 * unit),
        "read_state": (unit, 3 * unit),
        "read_bias": (3 * unit,),
        "infer_in": (latent + unit, inference),
        "infer_bias": (inference,),
        "infer_out": (inference, 2 * latent),
        "infer_out_bias": (2 * latent,),
        "move_in": (latent, move),
        "move_bias": (move,),
        "move_out": (move, 2 * latent),
        "move_out_bias": (2 * latent,),
        "emit_in": (latent, emission),
        "emit_bias": (emission,),
        "mean_hidden": (emission, workers),
        "mean_latent": (latent, workers),
        "mean_bias": (workers,),
        "spread_hidden": (emission, spreads),
        "spread_bias": (spreads,),
    }
    random = np.random.default_rng(seed)
    values = {name: _first(name, shape, random) for name, shape in shapes.items()}
    variables = {name: keras.Variable(value, name=name) for name, value in values.items()}
    return Weights(scale, np.array(_WINDOW), np.array(_FLOOR), **variables)


def _first(name: str, shape: tuple[int, ...], random: np.random.Generator) -> np.ndarray:
    if len(shape) == 2:
        gain = {"move_out": 0.5, "spread_hidden": 0.1}.get(name, 1.0)
        scale = np.float32(gain * math.sqrt(2 / sum(shape)))
        return scale * random.standard_normal(shape, np.float32)
    value = np.zeros(shape, np.float32)
    if name in ("infer_out_bias", "move_out_bias"):
        value[shape[0] // 2 :] = _FIRST_SPREAD
    return value
