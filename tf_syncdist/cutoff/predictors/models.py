"""Models of the workers' run-times: what training makes of a trace, in memory and in a file."""

import os
from typing import Any, NamedTuple

from tf_syncdist.cutoff.files import load as load_arrays
from tf_syncdist.cutoff.files import save as save_arrays
from tf_syncdist.cutoff.predictors.markov import Chains
from tf_syncdist.cutoff.predictors.network import Weights
from tf_syncdist.errors import RunTimeModelError

_KIND = "model of run-times"
# Files of format 2 are of models without a network.
_VERSIONS = (2, 1)


class Evaluation(NamedTuple):
    """What the cutoffs give on the part of the trace that was not learned from.

    All are contributions per second: of `LearnedCutoff` with the model, of waiting for everybody,
    of the best fixed number of workers, `best_count`, in hindsight, which no policy has, and of a
    policy that sees the next round's times.
    """

    learned: float
    full_sync: float
    best_static: float
    best_count: int
    oracle: float


class RunTimeModel(NamedTuple):
    """What predicts, and how well; `weights` are those of the network, if there is one."""

    weights: Weights | None
    chains: Chains
    evaluation: Evaluation

    @property
    def num_workers(self) -> int:
        return len(self.chains.group)


_PARTS: dict[str, Any] = {"weights": Weights, "chains": Chains, "evaluation": Evaluation}


def save(path: str | os.PathLike, model: RunTimeModel) -> None:
    arrays: dict[str, object] = {}
    for part, values in model._asdict().items():
        if values is not None:
            arrays |= {f"{part}.{name}": value for name, value in values._asdict().items()}
    save_arrays(path, _KIND, _VERSIONS[model.weights is not None], arrays)


def load(path: str | os.PathLike) -> RunTimeModel:
    names = [f"{part}.{name}" for part in ("chains", "evaluation") for name in _PARTS[part]._fields]
    arrays = load_arrays(path, _KIND, _VERSIONS, names, RunTimeModelError)

    def part(name: str) -> Any:
        return _PARTS[name](*(arrays[f"{name}.{field}"] for field in _PARTS[name]._fields))

    evaluation = Evaluation(*(value.item() for value in part("evaluation")))
    has_network = all(f"weights.{field}" in arrays for field in Weights._fields)
    weights = part("weights") if has_network else None
    return RunTimeModel(weights, part("chains"), evaluation)
