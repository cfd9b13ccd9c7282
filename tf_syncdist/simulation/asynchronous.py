"""Simulates the time to reach a target loss with synchronous and asynchronous strategies.

The objective is a quadratic with curvatures from 0.05 to 1 and noisy gradients. Each strategy uses
its best learning rate. Asynchronous strategies win while gradient noise dominates. With more
workers, the mean gradient is less noisy and staleness costs more.

References:
    Jin, Yuan, Iandola, Keutzer: How to scale distributed deep learning?, arXiv 1611.04581.
"""

import heapq
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np

from tf_syncdist.mixing import gossip
from tf_syncdist.mixing.averaging import default_moving_rate
from tf_syncdist.mixing.center_policies import AsyncCenter, ElasticCenter

_CURVATURES = np.linspace(0.05, 1.0, 16)
_COPIES = 8
_START = 1.0
_RATES = 2.0 ** np.arange(1, -9, -1)
_MOST_STEPS = 600


class Strategy(NamedTuple):
    """The update rule and communication pattern of a simulated strategy.

    Args:
        step: Takes the workers' models, the central model and a function that computes a local
            update. Returns the workers' models and the central model after one step per worker.
        waits: Whether each step waits for the slowest worker.
        meets_at_aggregator: Whether a single server handles all workers' exchanges sequentially.
    """

    step: Callable[..., tuple[np.ndarray, np.ndarray]]
    waits: bool
    meets_at_aggregator: bool


Step = Callable[[np.ndarray], np.ndarray]


def _sync(
    models: np.ndarray, common: np.ndarray, step: Step, _: np.random.Generator
) -> tuple[np.ndarray, np.ndarray]:
    common = common + step(np.broadcast_to(common, models.shape)).mean(axis=0)
    return models, common


def _async(
    models: np.ndarray, common: np.ndarray, step: Step, random: np.random.Generator
) -> tuple[np.ndarray, np.ndarray]:
    steps, center = step(models) / len(models), AsyncCenter()
    for worker in random.permutation(len(models)):
        common, models[worker] = center.mix(common, steps[worker])
    return models, common


def _elastic(
    models: np.ndarray, common: np.ndarray, step: Step, random: np.random.Generator
) -> tuple[np.ndarray, np.ndarray]:
    steps, center = step(models), ElasticCenter(default_moving_rate(len(models)))
    for worker in random.permutation(len(models)):
        before = common
        common, _ = center.mix(before, models[worker])
        models[worker] += before - common
    return models + steps, common


def _gossip(
    models: np.ndarray, _: np.ndarray, step: Step, random: np.random.Generator
) -> tuple[np.ndarray, np.ndarray]:
    after = models + step(models)
    partners = [gossip.drawn(random, len(models)) for _ in models]
    models = gossip.pulled(after, after[partners])
    return models, models.mean(axis=0)


STRATEGIES = {
    "sync": Strategy(_sync, waits=True, meets_at_aggregator=False),
    "async": Strategy(_async, waits=False, meets_at_aggregator=True),
    "elastic": Strategy(_elastic, waits=False, meets_at_aggregator=True),
    "gossip": Strategy(_gossip, waits=False, meets_at_aggregator=False),
}


def steps_to_loss(
    strategy: Strategy, workers: int, noise: float, target: float, seed: int = 0
) -> int | None:
    """Returns the steps per worker until the loss falls to `target` times its initial value.

    Uses the best learning rate. Returns `None` if no learning rate reaches the target.
    """
    fewest = None
    for rate in _RATES:
        random = np.random.default_rng(seed)
        common = np.full((_COPIES, len(_CURVATURES)), _START)
        models = np.tile(common, (workers, 1, 1))

        def step(at: np.ndarray, rate: float = rate, random: np.random.Generator = random) -> Any:
            return -rate * (_CURVATURES * at + noise * random.standard_normal(at.shape))

        for number in range(1, (fewest or _MOST_STEPS + 1)):
            models, common = strategy.step(models, common, step, random)
            loss = (_CURVATURES * common**2).sum(axis=1).mean() / (_CURVATURES.sum() * _START**2)
            if loss <= target:
                fewest = number
            if loss <= target or not loss < 100:
                break
    return fewest


def step_seconds(strategy: Strategy, seconds: np.ndarray, exchange_seconds: float) -> float:
    """Returns the mean duration of a step, including communication.

    Args:
        seconds: float64, [steps, workers]. Compute time of each step.
        exchange_seconds: Time to transfer the model over a link, in one direction.
    """
    num_steps, workers = seconds.shape
    if strategy.waits:
        # Every machine sends and receives all but its own part, twice.
        around = 2 * (workers - 1) / workers * exchange_seconds
        return float(seconds.max(axis=1).mean() + around)
    if not strategy.meets_at_aggregator:
        return float(seconds.mean() + exchange_seconds)
    arrivals = [(float(first), worker, 0) for worker, first in enumerate(seconds[0])]
    heapq.heapify(arrivals)
    free_at, done = 0.0, 0
    while done < num_steps * workers:
        now, worker, step = heapq.heappop(arrivals)
        free_at = max(free_at, now) + 2 * exchange_seconds
        done += 1
        heapq.heappush(
            arrivals, (free_at + float(seconds[(step + 1) % num_steps, worker]), worker, step + 1)
        )
    return free_at / num_steps
