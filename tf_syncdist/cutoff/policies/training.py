"""Trains the step time model of `LearnedCutoff` on a trace, and evaluates it."""

from collections.abc import Callable

import numpy as np

from tf_syncdist.cutoff.planning import PlannedPolicy, least_count
from tf_syncdist.cutoff.policies import replay
from tf_syncdist.cutoff.policies.learned import LEAST_ROUNDS, trained, untrained
from tf_syncdist.cutoff.predictors import markov
from tf_syncdist.cutoff.predictors.markov import Chains
from tf_syncdist.cutoff.predictors.models import Evaluation, RunTimeModel
from tf_syncdist.cutoff.predictors.network import Weights
from tf_syncdist.cutoff.predictors.predictor import Experts
from tf_syncdist.cutoff.predictors.smoothing import Smoother
from tf_syncdist.cutoff.traces import Trace
from tf_syncdist.errors import TraceError

# Default number of training steps. The held-out ELBO hardly improves with more.
STEPS = 1500

# The newest rounds are held out.
_HELD_OUT = 0.15

_KNOWN_ROUNDS = 50

# Fraction of missing times above which `gaps` warns, and the maximum number of workers it lists.
_MANY = 0.1
_MOST_NAMED = 10


def gaps(trace: Trace) -> list[str]:
    """Returns warnings about step times that are missing from a trace, each with a fix."""
    measured = ~np.isnan(trace.seconds)
    late = trace.present & ~measured
    unknown = np.flatnonzero(measured.sum(axis=0) < _KNOWN_ROUNDS)
    notes = []
    if len(unknown):
        named = ", ".join(map(str, unknown[:_MOST_NAMED]))
        notes.append(
            f"{len(unknown)} of {trace.num_workers} workers, {named}, were measured in fewer than "
            f"{_KNOWN_ROUNDS} rounds, because they were lost or always late. Predictions for them "
            "will be unreliable. If they will take part, record a trace with all workers and "
            "`FullSync`."
        )
    if late.mean() > _MANY:
        notes.append(
            f"{late.mean():.0%} of the times are unknown, because the workers were late. Record "
            "the trace with `FullSync` to measure them."
        )
    return notes


def train(
    trace: Trace,
    seed: int = 0,
    steps: int = STEPS,
    say: Callable[[str], None] = lambda text: None,
) -> RunTimeModel:
    """Trains a step time model on a trace of at least 100 rounds.

    Learning rare states takes about 2,000 rounds, and fully synchronous rounds are the most
    informative. The last 15 % are held out to select the best network weights and to compare the
    model with fixed cutoffs.
    """
    if trace.num_rounds < LEAST_ROUNDS:
        raise TraceError(
            f"Training requires a trace of at least {LEAST_ROUNDS} rounds; 2,000 are recommended. "
            f"Received: {trace.num_rounds} round(s). Record a longer trace."
        )
    # Imported lazily: TensorFlow takes seconds to load, and only training needs it.
    from tf_syncdist.cutoff.predictors import network_training

    log_seconds = _imputed(trace)
    learned = trace.num_rounds - max(1, round(_HELD_OUT * trace.num_rounds))
    chains = markov.fit(log_seconds[:learned], ~np.isnan(trace.seconds[:learned]))
    weights = network_training.fit(log_seconds, learned, chains.group, seed, steps, say)
    return RunTimeModel(weights, chains, _evaluate(weights, chains, log_seconds, learned, seed))


def _imputed(trace: Trace) -> np.ndarray:
    """Returns the log step times of a trace, imputing those of late and absent workers."""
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
