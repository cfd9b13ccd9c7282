"""Step time distributions for simulated jobs."""

import math
from collections.abc import Callable
from typing import NamedTuple

import numpy as np


class Law(NamedTuple):
    """A step time distribution with one parameter, for workers split evenly over nodes."""

    draw: Callable[[np.random.Generator, tuple[int, int], float, int], np.ndarray]
    value: float
    nodes: int = 4

    def sample(self, num_rounds: int, num_workers: int, rng: np.random.Generator) -> np.ndarray:
        """Samples positive step times in seconds, with shape [num_rounds, num_workers]."""
        return self.draw(rng, (num_rounds, num_workers), self.value, self.nodes)


# Lower bound on step times, because a normal distribution has negative values.
_LEAST_SECONDS = 0.01


def _chen2016(rng: np.random.Generator, shape: tuple[int, int], alone: float, _: int) -> np.ndarray:
    """Samples step times like Chen et al.'s 100 GPUs: mostly 1.4 s to 1.6 s, with a long tail.

    Calibrated to the figures that are known of the paper. The smaller `alone`, the more machines
    are delayed in the same round; by default they do not depend on one another.

    References:
        Chen, Pan, Monga, Bengio, Jozefowicz: Revisiting Distributed Synchronous SGD,
        arXiv 1604.00981, on stragglers.
    """
    usual = 1.4 + rng.normal(0, 0.05, shape) + rng.exponential(0.07, shape)
    chance = np.float64(0.012)
    if np.isfinite(alone):
        # Preserve the fraction of rounds in which none of 100 workers is delayed.
        chance = (
            alone * (0.3 ** (-1 / alone) - 1) / 100 * rng.gamma(alone, 1 / alone, (shape[0], 1))
        )
    delay = (rng.random(shape) < chance) * (0.6 + rng.exponential(3.0, shape))
    return usual + delay


def _normal(
    rng: np.random.Generator, shape: tuple[int, int], deviation: float, _: int
) -> np.ndarray:
    return np.maximum(rng.normal(1, deviation, shape), _LEAST_SECONDS)


def regime_switching(
    rng: np.random.Generator,
    shape: tuple[int, int],
    factor: float,
    nodes: int,
    enter: float = 0.01,
    leave: float = 0.03,
) -> np.ndarray:
    """Samples step times for nodes that switch randomly between a normal and a slow state.

    All nodes are normal at first. A normal one is slow in the next round with probability `enter`,
    and a slow one normal again with `leave`.

    References:
        Teng, Wood: High Throughput Synchronous Distributed SGD, arXiv 1803.04209, whose clusters
        (158 workers on 4 nodes, 2,175 on 32) this imitates.
    """
    slow = np.empty((shape[0], nodes), bool)
    state = np.zeros(nodes, bool)
    for row, draw in zip(slow, rng.random(slow.shape), strict=True):
        row[:] = state = np.where(state, draw >= leave, draw < enter)
    return _on_nodes(rng, shape, np.where(slow, factor, 1.0))


def _several_speeds(
    rng: np.random.Generator, shape: tuple[int, int], slowest: float, nodes: int
) -> np.ndarray:
    """Samples step times for nodes that switch among five speeds about every 33 rounds."""
    speeds = np.geomspace(1, slowest, 5)
    factors = np.empty((shape[0], nodes))
    now = np.ones(nodes)
    for row in factors:
        row[:] = now = np.where(rng.random(nodes) < 0.03, rng.choice(speeds, nodes), now)
    return _on_nodes(rng, shape, factors)


def _drift(
    rng: np.random.Generator, shape: tuple[int, int], deviation: float, nodes: int
) -> np.ndarray:
    """Draws times on nodes whose speed drifts slowly, within about 100 rounds."""
    kept = 0.99
    changes = deviation * (1 - kept**2) ** 0.5 * rng.standard_normal((shape[0], nodes))
    logs = np.empty(changes.shape)
    now = deviation * rng.standard_normal(nodes)
    for row, change in zip(logs, changes, strict=True):
        row[:] = now = kept * now + change
    return _on_nodes(rng, shape, np.exp(logs))


def _on_nodes(rng: np.random.Generator, shape: tuple[int, int], factors: np.ndarray) -> np.ndarray:
    """Samples step times of about 1 s, scaled by per-node `factors` of shape [rounds, nodes]."""
    node = np.arange(shape[1]) * factors.shape[1] // shape[1]
    return np.maximum(factors[:, node] * rng.normal(1, 0.05, shape), _LEAST_SECONDS)


# By name: the sampling function, the name of its optional parameter, and its default.
_LAWS: dict[str, tuple[Callable[..., np.ndarray], str, float]] = {
    "chen2016": (_chen2016, "ALONE", math.inf),
    "normal": (_normal, "CV", 0.1),
    "lognormal": (lambda rng, shape, sigma, _: rng.lognormal(0, sigma, shape), "SIGMA", 0.1),
    "exponential": (lambda rng, shape, mean, _: 1 + rng.exponential(mean, shape), "MEAN", 0.1),
    "pareto": (lambda rng, shape, a, _: 1 + rng.pareto(a, shape), "A", 3.0),
    "regime_switching": (regime_switching, "FACTOR", 2.5),
    "several_speeds": (_several_speeds, "SLOWEST", 4.0),
    "drift": (_drift, "DEVIATION", 0.4),
}
NAMES = tuple(_LAWS)


def law(text: str, nodes: int | None = None) -> Law:
    """Parses "name" or "name:parameter" into a step time distribution.

    Example:

    >>> law("regime_switching:1.6").value
    1.6
    """
    name, colon, value = text.partition(":")
    if name not in _LAWS:
        raise ValueError(f"`law` must be one of {', '.join(NAMES)}. Received: {text!r}.")
    draw, unit, number = _LAWS[name]
    if colon:
        number = positive_number(value, f"{name}:{unit}", text)
    return Law(draw, number, nodes or Law._field_defaults["nodes"])


def positive_number(value: str, form: str, text: str) -> float:
    """Parses `value`, a part of the option `text`, as a positive number."""
    try:
        number = float(value)
    except ValueError:
        number = 0.0
    if not 0 < number < float("inf"):
        raise ValueError(f"Expected {form} with a positive number. Received: {text!r}.")
    return number
