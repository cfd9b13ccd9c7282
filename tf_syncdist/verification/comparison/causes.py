"""Names the likely cause of a difference, from what the runs have recorded. No I/O.

The evidence is which variables differ first and how, the types of the layers, and the optimizer's
settings. The strategy's analysis of the step plays no part, because it is what is being checked.
"""

import math
from collections.abc import Sequence

import numpy as np

from tf_syncdist.verification.comparison import verdicts
from tf_syncdist.verification.comparison.distances import Distance
from tf_syncdist.verification.comparison.records import (
    OPTIMIZER,
    STATE,
    TRAINABLE,
    FitRecord,
    ModelTraits,
)
from tf_syncdist.verification.comparison.verdicts import FirstDifference, FitVerdict

# Keras' layers that combine the examples of a batch for some inputs or arguments.
_BATCH_LAYERS = {
    "AdditiveAttention": "on inputs without a time axis, it attends to other examples",
    "Attention": "on inputs without a time axis, it attends to other examples",
    "CutMix": "it combines pairs of examples",
    "MelSpectrogram": "it limits decibels relative to the loudest example",
    "MixUp": "it combines pairs of examples",
    "TextVectorization": "it may pad to the longest example",
}
# One change is a multiple of another if the rest is at most this share of their difference.
_MAX_RESIDUAL = 0.05
_LOSS_TOLERANCE = 1e-5


def likely_cause(reference: FitRecord, workers: Sequence[FitRecord], verdict: FitVerdict) -> str:
    """Returns one or more sentences on a verdict of `DIFFERENT`."""
    if verdict.reason:
        return (
            "An unseeded generator or split, random numbers drawn before `import tf_syncdist` or "
            "on the chief alone, or the order of a `set` or a directory. Use the same seed on all "
            "workers, and sort names. If the script shards its data by worker, remove that: the "
            "strategy splits each batch."
        )
    if verdict.settings or verdict.first is None:
        return (
            "The script derives these settings from the worker's index, its part of the data, or "
            "another value that varies between processes. Use the same global settings everywhere."
        )
    cause = _cause(reference, workers, verdict.first)
    sizes, step = reference.batch_sizes, verdict.first.snapshot.step
    if sizes and step == len(sizes) and sizes[-1] < sizes[0]:
        cause += f" The difference starts at the short last batch, of size {sizes[-1]}."
    return cause


def ratio(distance: Distance) -> float | None:
    """Returns the workers' change as a multiple of plain Keras', if it is such a multiple."""
    expected, actual = distance.expected, distance.actual
    if actual is None or not expected.any() or not np.isfinite(actual).all():
        return None
    factor = float(actual @ expected / (expected @ expected))
    residual = np.linalg.norm(actual - factor * expected)
    return factor if residual <= _MAX_RESIDUAL * np.linalg.norm(actual - expected) else None


def _cause(reference: FitRecord, workers: Sequence[FitRecord], first: FirstDifference) -> str:
    variables = [d for d in first.distances if not d.is_log]
    described = [reference.variables[d.key] for d in variables]
    traits = reference.traits
    if any(d.actual is None for d in variables):
        return "The workers have built another model, or have stopped training at another step."
    if any(map(verdicts.uses_local_statistics, workers)):
        return (
            "`BatchNormalization` uses the statistics of each worker's examples. Pass "
            "`synchronize_batch_norm=True` to the strategy."
        )
    if not variables:
        return (
            "The variables agree, so only these logs are wrong: a metric, or a value that the "
            "step returns, is not combined over the workers as in one process."
        )
    if all(info.kind == STATE for info in described):
        return (
            "The trainable weights agree, but a layer updates its non-trainable weights from each "
            "worker's own examples. Remove `exact=False`, or use `tf_syncdist.gather_batch`."
        )
    if not first.snapshot.step or all(i.kind == OPTIMIZER and not i.owner for i in described):
        return (
            "A callback or the optimizer has changed variables in another way, for example after "
            "a decision that depends on the time or on the worker."
        )
    if all(info.layer.endswith("Embedding") for info in described):
        return (
            "Only embedding tables differ. If an id occurs several times in a batch, plain Keras "
            "squares or clips each occurrence, while workers sum the occurrences first. See "
            '"Repeated ids" in docs/embeddings.md.'
        )
    factor, loss_agrees = _common_ratio(variables), _first_loss_agrees(reference, workers)
    clipping = " and ".join(f"`{name}`" for name in traits.clipping)
    if clipping and (factor is not None or loss_agrees or not _suspects(traits)):
        return (
            f"The optimizer's {clipping} acts on other gradients than in one process: on each "
            "worker's own, or on summed embedding rows. If the difference remains without "
            "clipping, check the loss."
        )
    if factor is not None:
        return (
            f"The update is {factor:.3g} times that of plain Keras. The loss or its gradient is "
            "scaled by the number of workers, or by the size of a worker's part of the batch."
        )
    return _mixing(traits, loss_agrees and first.snapshot is reference.snapshots[0])


def _suspects(traits: ModelTraits) -> list[str]:
    """Returns the parts of a model that may combine examples."""
    suspects = [f"`{n}` ({why})" for n, why in _BATCH_LAYERS.items() if n in traits.layers]
    suspects += [f"the layer `{name}`" for name in traits.custom_layers]
    return suspects + ["the custom `train_step`"] * traits.has_custom_step


def _mixing(traits: ModelTraits, is_in_gradients: bool) -> str:
    suspects = _suspects(traits) + [f"`{name}`" for name in traits.clipping]
    if is_in_gradients:
        cause = "The first loss agrees, but its gradients depend on how the batch is divided."
    else:
        cause = "The step depends on the other examples of a batch, and a worker sees only its own."
    return f"{cause} Check {', '.join(suspects) or 'the loss, and operations along axis 0'}."


def _common_ratio(variables: Sequence[Distance]) -> float | None:
    """Returns the factor by which all gradients are off, if there is one."""
    # Under Adam, the weights hide the factor and the momentum shows it.
    linear = [d for d in variables if d.group[1] == "momentum"]
    linear = linear or [d for d in variables if d.group[0] == TRAINABLE]
    if not linear or any(d.actual is None for d in linear):
        return None
    expected = np.concatenate([d.expected for d in linear])
    actual = np.concatenate([d.actual for d in linear if d.actual is not None])
    if expected.size < 2:
        return None  # Any number is a multiple of any other.
    return ratio(Distance("", ("", ""), 0.0, 0.0, expected, actual))


def _first_loss_agrees(reference: FitRecord, workers: Sequence[FitRecord]) -> bool:
    """Returns `True` if the forward pass is known to agree. Unequal parts prevent that."""
    losses = [worker.first_loss for worker in workers if worker.first_loss is not None]
    if reference.first_loss is None or not losses:
        return False
    return math.isclose(sum(losses) / len(losses), reference.first_loss, rel_tol=_LOSS_TOLERANCE)
