"""Learns from a trace how long workers take, and what that is good for."""

from collections.abc import Callable

import numpy as np

from tf_syncdist.cutoff.planning import PlannedPolicy, least_count
from tf_syncdist.cutoff.policies import replay
from tf_syncdist.cutoff.predictors import markov
from tf_syncdist.cutoff.predictors.last_rounds import LastRounds
from tf_syncdist.cutoff.predictors.markov import Chains, Markov
from tf_syncdist.cutoff.predictors.models import Evaluation, RunTimeModel
from tf_syncdist.cutoff.predictors.network import Network, Weights
from tf_syncdist.cutoff.predictors.predictor import Experts, Predictor
from tf_syncdist.cutoff.predictors.smoothing import Smoother
from tf_syncdist.cutoff.traces import Trace
from tf_syncdist.errors import TraceError

# Shorter traces than this teach nothing.
LEAST_ROUNDS = 100

# How often the network's weights are changed. The bound on held-out rounds hardly rises after it.
STEPS = 1500

# The newest rounds are held out.
_HELD_OUT = 0.15

_KNOWN_ROUNDS = 50
_KNOWN_TIMES = 3000

# What is worth a note about a trace: so many late workers' times. So many workers are named.
_MANY = 0.1
_MOST_NAMED = 10


def untrained(num_workers: int, seed: int = 0) -> dict[str, Predictor]:
    """Returns what predicts from the second round on."""
    # Few workers have to be watched for longer until it is known how late the latest ones are.
    last = LastRounds(min(200, max(10, _KNOWN_TIMES // num_workers)))
    return {"the last rounds": last, "the smoother": Smoother(num_workers, seed)}


def trained(weights: Weights | None, chains: Chains, seed: int = 0) -> dict[str, Predictor]:
    """Returns what predicts with a model."""
    found: dict[str, Predictor] = {"the hidden Markov chains": Markov(chains, seed)}
    if weights is not None:
        found["the network"] = Network(weights, seed)
    return found


def gaps(trace: Trace) -> list[str]:
    """Returns what a trace does not tell of a job, and what to do."""
    measured = ~np.isnan(trace.seconds)
    late = trace.present & ~measured
    unknown = np.flatnonzero(measured.sum(axis=0) < _KNOWN_ROUNDS)
    notes = []
    if len(unknown):
        named = ", ".join(map(str, unknown[:_MOST_NAMED]))
        notes.append(
            f"{len(unknown)} of {trace.num_workers} workers, {named}, have a time in fewer than "
            f"{_KNOWN_ROUNDS} rounds, because they were lost or always late. The model knows "
            "little of them: record a trace with all workers and `FullSync` if they will take part."
        )
    if late.mean() > _MANY:
        notes.append(
            f"{late.mean():.0%} of the times are unknown, because the workers were late. Record "
            "the trace with `FullSync` to know them."
        )
    return notes


def train(
    trace: Trace,
    seed: int = 0,
    steps: int = STEPS,
    say: Callable[[str], None] = lambda text: None,
) -> RunTimeModel:
    """Learns how long workers take, from 100 rounds at least.

    From 2,000 rounds a model learns states that are rare. Rounds in which everybody was waited for
    say most. The last 15 % are held out: they choose the best of the networks on the way, and tell
    whether the model is better than fixed cutoffs.
    """
    if trace.num_rounds < LEAST_ROUNDS:
        raise TraceError(
            f"Expected a trace of {LEAST_ROUNDS} rounds at least, better 2,000. "
            f"Received: {trace.num_rounds} round(s). Record a longer one."
        )
    # TensorFlow takes seconds, and nobody else needs it here.
    from tf_syncdist.cutoff.predictors import network_training

    log_seconds = _imputed(trace)
    learned = trace.num_rounds - max(1, round(_HELD_OUT * trace.num_rounds))
    chains = markov.fit(log_seconds[:learned], ~np.isnan(trace.seconds[:learned]))
    weights = network_training.fit(log_seconds, learned, chains.group, seed, steps, say)
    return RunTimeModel(weights, chains, _evaluate(weights, chains, log_seconds, learned, seed))


def _imputed(trace: Trace) -> np.ndarray:
    """Returns log-seconds, those of late and absent workers as they are taken to have been."""
    smoother = Smoother(trace.num_workers)
    log_seconds = np.empty(trace.seconds.shape)
    for row, times in zip(log_seconds, trace.rounds(), strict=True):
        smoother.observe(times)
        row[:] = smoother.imputed
    return log_seconds


def _evaluate(
    weights: Weights, chains: Chains, log_seconds: np.ndarray, learned: int, seed: int
) -> Evaluation:
    known = min(_KNOWN_ROUNDS, learned)
    seconds = np.exp(log_seconds[learned - known :])
    num_workers = seconds.shape[1]
    least = least_count(PlannedPolicy.min_fraction, num_workers)
    held_out = seconds[known:]
    static = replay.static_throughputs(held_out)
    experts = Experts({**untrained(num_workers, seed), **trained(weights, chains, seed)})
    return Evaluation(
        learned=replay.replay(experts, seconds, least, full_rounds=known),
        full_sync=float(static[-1]),
        best_static=float(static.max()),
        best_count=int(static.argmax()) + 1,
        oracle=replay.oracle_throughput(held_out, least),
    )
