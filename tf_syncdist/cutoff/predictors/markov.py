"""Prediction by hidden Markov chains: each group of workers is in its normal or in a slow state."""

from typing import NamedTuple

import numpy as np

from tf_syncdist.cutoff.planning import RoundTimes
from tf_syncdist.cutoff.predictors.predictor import log_score, log_tail, logs_of, num_draws

# No worker says more than this for or against a state, whatever strange time it takes.
_MOST_EVIDENCE = 8.0
_MOST_EVIDENCE_OF_GROUP = 50.0


class Chains(NamedTuple):
    """What is learned: one chain per group, and what each worker does in each of its states.

    Args:
        group: int64, [num_workers].
        means: float64, [num_workers, 2]. Of the log-seconds in the normal and in the slow state.
        deviations: float64, [num_workers, 2].
        transitions: float64, [groups, 2, 2]. The probability to go from a state to a state.
        occupancy: float64, [groups, 2]. How often a group is in which state.
    """

    group: np.ndarray
    means: np.ndarray
    deviations: np.ndarray
    transitions: np.ndarray
    occupancy: np.ndarray


class Markov:
    """Filters the states of the groups, and draws what comes next.

    Late workers tell by being late. All workers of a group change together in a draw, so draws know
    how likely it is that a whole machine slows down.
    """

    def __init__(self, chains: Chains, seed: int = 0) -> None:
        self._chains = chains
        random = np.random.default_rng(seed)
        num_groups, num_workers = len(chains.transitions), len(chains.group)
        self._order = np.argsort(chains.group, kind="stable")
        self._begins = np.searchsorted(chains.group[self._order], np.arange(num_groups))
        draws = num_draws(num_workers)
        self._dice = random.random((draws, num_groups))
        noise = random.standard_normal((draws, num_workers), np.float32)
        # Seconds in either state, [draws, num_workers]; only which state it is changes.
        drawn = chains.means.T[:, None] + chains.deviations.T[:, None] * noise
        self._normal, self._slow = np.exp(drawn).astype(np.float32, order="C")
        self._log_deviations = np.log(chains.deviations)
        self._next = chains.occupancy

    def observe(self, times: RoundTimes) -> None:
        logs = logs_of(times)
        z = (logs.values[:, None] - self._chains.means) / self._chains.deviations
        evidence = np.where(logs.seen[:, None], -0.5 * z * z - self._log_deviations, 0.0)
        evidence[logs.late] = log_tail(z[logs.late])
        evidence = np.maximum(evidence, evidence.max(axis=1, keepdims=True) - _MOST_EVIDENCE)
        together = np.add.reduceat(evidence[self._order], self._begins, axis=0)
        together -= together.max(axis=1, keepdims=True)
        state = self._next * np.exp(np.maximum(together, -_MOST_EVIDENCE_OF_GROUP))
        state /= state.sum(axis=1, keepdims=True)
        self._next = np.einsum("gi,gij->gj", state, self._chains.transitions)

    def samples(self, workers: np.ndarray) -> np.ndarray:
        slow = (self._dice < self._next[:, 1]).take(self._chains.group, axis=1)
        drawn = np.where(slow, self._slow, self._normal)
        return drawn if workers.all() else drawn[:, workers]

    def log_score(self, times: RoundTimes) -> float:
        weights = self._next[self._chains.group]
        return log_score(times, self._chains.means.T, self._chains.deviations.T, weights.T)


_LEAST_CORRELATION = 0.5

# In short traces workers of two machines may have been slow at the same time by chance; those of
# one machine go together much better.
_OF_BEST = 0.8


def grouped(log_seconds: np.ndarray) -> np.ndarray:
    """Puts workers whose times go up and down together into groups, numbered from 0."""
    centred = np.asarray(log_seconds, np.float32)
    centred = centred - centred.mean(axis=0)
    centred /= np.sqrt((centred**2).sum(axis=0)) + 1e-9
    group = np.full(centred.shape[1], -1)
    count = 0
    for worker in range(len(group)):
        if group[worker] < 0:
            correlation = centred[:, worker] @ centred
            correlation[worker] = 0
            least = max(_LEAST_CORRELATION, _OF_BEST * correlation.max())
            together = (correlation > least) & (group < 0)
            together[worker] = True
            group[together] = count
            count += 1
    return group


_ITERATIONS = 15

# What groups have in common weighs as much as so many rounds of a group: one that was never slow
# is taken to become so by the factor, and as rarely, as others do.
_COMMON_ROUNDS = 2.0
_COMMON_TRANSITIONS = np.array([[0.97, 0.03], [0.03, 0.97]])

_LEAST_DEVIATION = 1e-3
_TINY = 1e-30


def fit(log_seconds: np.ndarray, seen: np.ndarray) -> Chains:
    """Finds the chains of greatest likelihood by expectation and maximisation.

    Args:
        log_seconds: float, [rounds, num_workers]; imputed where a worker was late or absent.
        seen: bool, [rounds, num_workers]. Where it was neither. Imputed values help to tell the
            state; what a state is like is learned from the others.
    """
    values = np.asarray(log_seconds, np.float32)
    group = grouped(values)
    member = (group[:, None] == np.arange(group.max() + 1)).astype(np.float32)
    slow = _first_guess(values @ member / member.sum(axis=0))
    transitions = np.tile(_COMMON_TRANSITIONS, (member.shape[1], 1, 1))
    weights = seen.astype(np.float32)
    for _ in range(_ITERATIONS):
        means, deviations = _emissions(values, weights, slow, group, member)
        evidence = _evidence(values, means, deviations, member)
        slow, transitions = _smoothed(evidence, transitions)
    occupancy = np.stack((1 - slow.mean(axis=0), slow.mean(axis=0)), axis=1).astype(np.float64)
    return Chains(group, means, deviations, transitions, occupancy)


def _first_guess(means: np.ndarray) -> np.ndarray:
    """Returns which groups are slow when, [rounds, groups], from their means."""
    low, high = np.percentile(means, (2, 98), axis=0)
    span = high - low
    # Where others change much more, this one was never slow.
    changes = span > 0.5 * span.max()
    return ((means > (low + high) / 2) & changes).astype(np.float32)


def _emissions(
    values: np.ndarray, weights: np.ndarray, slow: np.ndarray, group: np.ndarray, member: np.ndarray
) -> tuple[np.ndarray, np.ndarray]:
    of_worker = slow[:, group] * weights
    rounds = np.stack((weights.sum(axis=0) - of_worker.sum(axis=0), of_worker.sum(axis=0)))
    sums = np.stack(((values * weights).sum(axis=0), (values * of_worker).sum(axis=0)))
    sums[0] -= sums[1]
    normal, slower = sums / np.maximum(rounds, 1e-3)
    both = rounds.min(axis=0)
    step = ((slower - normal) * both).sum() / max(both.sum(), 1e-3)
    # Whichever state a worker was hardly seen in, the other one says where it is.
    mean = np.empty((2, len(group)))
    mean[0] = (sums[0] + _COMMON_ROUNDS * (slower - step)) / (rounds[0] + _COMMON_ROUNDS)
    mean[0] = np.where(rounds[1] > rounds[0], mean[0], normal)
    mean[1] = (sums[1] + _COMMON_ROUNDS * (mean[0] + step)) / (rounds[1] + _COMMON_ROUNDS)
    squares = np.stack(
        (
            ((values - mean[0].astype(np.float32)) ** 2 * (weights - of_worker)).sum(axis=0),
            ((values - mean[1].astype(np.float32)) ** 2 * of_worker).sum(axis=0),
        )
    )
    common = squares.sum(axis=1, keepdims=True) / np.maximum(
        rounds.sum(axis=1, keepdims=True), 1e-3
    )
    total = squares @ member + _COMMON_ROUNDS * common
    variance = total / (rounds @ member + _COMMON_ROUNDS)
    deviation = np.sqrt(np.maximum(variance, _LEAST_DEVIATION**2))
    return mean.T, deviation[:, group].T


def _evidence(
    values: np.ndarray, means: np.ndarray, deviations: np.ndarray, member: np.ndarray
) -> np.ndarray:
    """Returns the likelihood of each group's states, up to a factor, [rounds, groups, 2]."""
    logs = []
    for mean, deviation in zip(means.T, deviations.T, strict=True):
        z = (values - mean.astype(np.float32)) / deviation.astype(np.float32)
        logs.append((-0.5 * z * z - np.log(deviation).astype(np.float32)) @ member)
    both = np.stack(logs, axis=2).astype(np.float64)
    return np.exp(both - both.max(axis=2, keepdims=True))


def _smoothed(evidence: np.ndarray, transitions: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Returns the probabilities to be slow, [rounds, groups], and new transitions."""
    num_rounds = len(evidence)
    forward = np.empty_like(evidence)
    state = np.full(evidence.shape[1:], 0.5)
    for t in range(num_rounds):
        if t:
            state = np.einsum("gi,gij->gj", state, transitions)
        state = state * evidence[t] + _TINY
        state /= state.sum(axis=1, keepdims=True)
        forward[t] = state
    slow = np.empty(evidence.shape[:2], np.float32)
    slow[-1] = forward[-1][:, 1]
    went = np.zeros_like(transitions)
    later = np.ones(evidence.shape[1:])
    for t in range(num_rounds - 2, -1, -1):
        ahead = evidence[t + 1] * later
        step = forward[t][:, :, None] * transitions * ahead[:, None, :]
        went += step / (step.sum(axis=(1, 2), keepdims=True) + _TINY)
        later = np.einsum("gij,gj->gi", transitions, ahead)
        later /= later.sum(axis=1, keepdims=True) + _TINY
        both = forward[t] * later
        slow[t] = both[:, 1] / (both.sum(axis=1) + _TINY)
    went += _COMMON_ROUNDS * _COMMON_TRANSITIONS
    return slow, went / went.sum(axis=2, keepdims=True)
