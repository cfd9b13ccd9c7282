"""Update rules for averaging learners (local model replicas) into a central model.

One rule, of which known methods are settings. With k learners w_i that have moved since the last
round, the central model z, alpha = `correction`, eta = `learning_rate` and mu = `momentum`:

    c_i = alpha (w_i - z)             what a learner gives
    v   = eta sum c_i + mu v          SGD on the central model, whose gradient is -sum c_i
    z   = z + v                       or, with Nesterov momentum, z + eta sum c_i + mu v
    w_i = w_i - c_i                   or, if learners restart, the new z

| method | period | alpha | eta | mu | learners restart |
|---|---|---|---|---|---|
| elastic averaging | any | below 2 / (k + 1) | 1 | 0 | no |
| SMA, synchronous model averaging | 1 | 1 / k | 1 | 0.9 | no |
| FedAvg, federated averaging | long | 1 / k | 1 | 0 | yes |
| DiLoCo | long | 1 / k | 0.7 | 0.9, Nesterov | yes |

References:
    Zhang, Choromanska, LeCun: Deep learning with Elastic Averaging SGD, arXiv 1412.6651.
    Koliousis et al.: CROSSBOW: Scaling Deep Learning with Small Batch Sizes on Multi-GPU Servers,
    arXiv 1901.02244, section 3, algorithm 1 (SMA).
    McMahan et al.: Communication-Efficient Learning of Deep Networks from Decentralized Data,
    arXiv 1602.05629 (FedAvg).
    Douillard et al.: DiLoCo: Distributed Low-Communication Training of Language Models, arXiv
    2311.08105, algorithm 1.
"""

from typing import Any, NamedTuple

# A learning rate below this fraction of its earlier value counts as a drop. Step schedules fall to
# half or less; smooth schedules cross the threshold occasionally.
_DROP = 0.75


class Rule(NamedTuple):
    """How learners and the central model move in a round; see the top of this file.

    Args:
        correction: alpha, the fraction of its distance that a learner moves to the central model.
        momentum: mu, of the central model.
        learning_rate: eta, of the central model.
        restarts: Whether learners restart from the central model. If so, their corrections include
            their last step; otherwise the corrections are sent while that step runs.
        period: Number of steps between two averaging rounds.
    """

    correction: float
    momentum: float = 0.0
    learning_rate: float = 1.0
    nesterov: bool = False
    restarts: bool = False
    period: int = 1


def largest_stable_correction(learners: int) -> float:
    """Returns 2 / (learners + 1), the averaging rate at or above which the models diverge.

    The bound assumes no momentum, no restarts and a small learning rate; a larger learning rate
    lowers it slightly. It is higher if learners update the central model one at a time.
    """
    return 2.0 / (learners + 1)


def default_moving_rate(workers: int) -> float:
    """Returns elastic averaging's default rate (arXiv 1611.04581), stable for any job size."""
    return 0.8 / workers


def steps_to_make(period: int, planned: int, made: int, in_time: bool) -> int:
    """Returns how many local steps a worker takes to reach the next averaging round in time.

    For the previous round, it had `planned` steps and had completed `made` when the round closed.
    """
    if in_time:
        return min(period, planned + max(1, planned // 50))
    return max(1, 9 * made // 10)


def correction_of(learner: Any, central_model: Any, correction: float) -> Any:
    """Returns how far a local model is pulled towards the central one: alpha (w_i - z)."""
    return correction * (learner - central_model)


def moved(central_model: Any, move: Any, corrections: Any, rule: Rule) -> tuple[Any, Any]:
    """Returns the central model and its velocity (initially 0) after an averaging round."""
    gained = corrections if rule.learning_rate == 1 else rule.learning_rate * corrections
    move = gained + rule.momentum * move
    step = gained + rule.momentum * move if rule.nesterov else move
    return central_model + step, move


def restarts(learning_rate: float, highest: float) -> bool:
    """Returns whether the learning rate fell enough to reset local models to the central one.

    A higher rate spreads the learners further apart than the new rate can undo. With momentum, the
    central model itself oscillates around the learners' mean, so the learners keep their values.
    """
    return learning_rate < _DROP * highest
