"""How whoever holds a model mixes it with what others send: small frozen policies.

Each `mix` is given two flat arrays and changes neither. It returns what is held from then on, and
what the other one is told.
"""

import dataclasses
import json
from typing import ClassVar

import numpy as np


@dataclasses.dataclass(frozen=True)
class ElasticCenter:
    """Elastic averaging: the center moves towards each model by a fraction of their difference.

    The worker sends its model and is told the center as it was before, so that it moves by the same
    difference the other way, and the sum of both is kept.

    References:
        Zhang, Choromanska, LeCun: Deep learning with Elastic Averaging SGD, arXiv 1412.6651; Jin,
        Yuan, Iandola, Keutzer, arXiv 1611.04581.
    """

    moving_rate: float
    # A model is no difference to an older one.
    max_staleness: ClassVar[None] = None

    def __post_init__(self) -> None:
        rate = self.moving_rate
        if not isinstance(rate, int | float) or not 0 < rate < 1:
            raise ValueError(
                f"`moving_rate` must be above 0 and below 1. Received: moving_rate={rate!r}."
            )

    def mix(self, center: np.ndarray, received: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        with np.errstate(over="ignore", invalid="ignore"):
            # In one piece of memory, which is what it waits for.
            mixed = received - center
            mixed *= self.moving_rate
            mixed += center
        return mixed, center


@dataclasses.dataclass(frozen=True)
class AsyncCenter:
    """The asynchronous parameter server: the center adds what workers' optimizers have changed.

    The worker sends the difference that its step has made and is told the parameters that come of
    it, with everybody's differences in them.

    Args:
        max_staleness: A difference is left out if the center has taken in more than this many
            others since the parameters were read that it was computed from. Default: `None`, no
            bound.

    References:
        Dean et al.: Large Scale Distributed Deep Networks, NIPS 2012, section 4.1 (Downpour SGD).
    """

    max_staleness: int | None = None

    def __post_init__(self) -> None:
        bound = self.max_staleness
        whole = isinstance(bound, int) and not isinstance(bound, bool)
        if bound is not None and not (whole and bound >= 0):
            raise ValueError(
                "`max_staleness` must be a non-negative integer, or None for no bound. Received: "
                f"max_staleness={bound!r}."
            )

    def mix(self, center: np.ndarray, received: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        with np.errstate(over="ignore", invalid="ignore"):
            mixed = center + received
        return mixed, mixed


CenterPolicy = ElasticCenter | AsyncCenter

_CLASSES = {cls.__name__: cls for cls in (ElasticCenter, AsyncCenter)}


def serialize(policy: CenterPolicy) -> str:
    """Returns text that is the same exactly for equal policies; workers compare it."""
    text = {"class_name": type(policy).__name__, "config": dataclasses.asdict(policy)}
    return json.dumps(text, sort_keys=True)


def deserialize(text: str) -> CenterPolicy:
    """Returns the policy that a text stands for, or raises a `ValueError`."""
    try:
        given = json.loads(text)
        return _CLASSES[given["class_name"]](**given["config"])
    except (ValueError, KeyError, TypeError, RecursionError) as e:
        raise ValueError(
            f"Expected the central model's update policy as JSON, one of {', '.join(_CLASSES)}. "
            f"Received: {text[:200]!r} ({type(e).__name__}: {e})."
        ) from e
