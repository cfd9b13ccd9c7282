"""What happens when a program's feature meets an option of the strategy.

docs/differences.md shows the result of `table`. Tests run all non-empty cells, and some others.
"""

import enum
from collections.abc import Callable
from typing import NamedTuple

from tf_syncdist.option_table import Trait
from tf_syncdist.step.step_capabilities import StepCapabilities, capabilities_of


class Effect(enum.Enum):
    """What a user sees."""

    SAME = "same"
    # The result is the same, and a message says which optimization is given up.
    SLOWER = "slower"
    # A message says that the result differs, or that a setting is ignored.
    WARNS = "warns"
    RAISES = "raises"


# The columns. "default" is for one host; several hosts defer updates, as `propagation` does.
# XLA is chosen in `compile`, so it does not limit the capabilities of the strategy.
XLA = "`jit_compile`"
OPTIONS: dict[str, set[Trait]] = {
    "default": set(),
    "backup workers": {Trait.CUTOFF, Trait.BACKUP_WORKERS},
    "`partial`": {Trait.PARTIAL},
    "`elastic`": {Trait.ELASTIC},
    "`propagation`": {Trait.PRIORITIES},
    XLA: set(),
    "`worker_shares`": {Trait.LISTED_SHARES},
}


class Feature(NamedTuple):
    """A row of the table.

    Attributes:
        description: The feature, in Markdown.
        needs: Returns whether a step has the capability that the feature needs.
        otherwise: What happens without that capability.
        deferred: What happens if updates are deferred, which needs a single plain update.
        compiled: What happens under XLA, which cannot communicate.
        staged: What happens in an elastic step, which can only sum over pieces.
        oversubscribed: What happens with backup workers, which outnumber the parts of a batch.
    """

    description: str
    needs: Callable[[StepCapabilities], object] = lambda capabilities: True
    otherwise: Effect = Effect.WARNS
    deferred: Effect = Effect.SAME
    compiled: Effect = Effect.SAME
    staged: Effect = Effect.SAME
    oversubscribed: Effect = Effect.SAME


def _communicating(description: str, otherwise: Effect) -> Feature:
    """Returns a feature that all-reduces in the forward pass."""
    return Feature(
        description, lambda step: step.all_reduces_in_loss, otherwise, compiled=Effect.SLOWER
    )


FEATURES = {
    "masked_loss": Feature(
        "a masked mean", lambda step: step.all_reduces_in_loss or step.weights_gradients
    ),
    "nonlinear_loss": _communicating("a nonlinear loss, such as RMSE or Dice", Effect.WARNS),
    "contrastive_loss": _communicating("a `compile` loss that compares examples", Effect.WARNS),
    "gather_batch": _communicating("`gather_batch`", Effect.RAISES),
    "synchronized_normalization": _communicating(
        "`BatchNormalization(synchronized=True)`", Effect.RAISES
    ),
    "whole_batch_metric": Feature(
        "a metric that needs the whole batch",
        lambda step: step.gathers_for_metrics,
        deferred=Effect.SLOWER,
        compiled=Effect.SLOWER,
    ),
    "stateful_rnn": Feature("a stateful RNN", lambda step: step.keeps_rows, Effect.RAISES),
    "changed_gradients": Feature(
        "a `train_step` that modifies gradients",
        lambda step: step.reduces_gradients_early,
        deferred=Effect.SLOWER,
        compiled=Effect.SLOWER,
    ),
    "loss_scaling": Feature(
        "loss scaling, as with `mixed_float16`",
        lambda step: step.reduces_gradients_early,
        Effect.RAISES,
        deferred=Effect.SLOWER,
    ),
    "global_clipnorm": Feature("`global_clipnorm`", deferred=Effect.SLOWER),
    "accumulation": Feature("gradient accumulation", deferred=Effect.SLOWER),
    "constraint": Feature("a weight constraint", deferred=Effect.SLOWER),
    "two_optimizers": Feature("two optimizers", deferred=Effect.SLOWER, compiled=Effect.SLOWER),
    "other_write": Feature("a step that writes another variable"),
    "sparse_gradients": Feature("sparse gradients"),
    "ragged_input": Feature("ragged input", compiled=Effect.SLOWER),
    "float8": Feature(
        "float8 layers",
        lambda step: step.reduces_gradients_early,
        Effect.RAISES,
        deferred=Effect.SLOWER,
        staged=Effect.RAISES,
    ),
    "train_on_batch": Feature("`train_on_batch`", oversubscribed=Effect.WARNS),
    "run_eagerly": Feature("`run_eagerly=True`", lambda step: step.runs_eagerly),
}


def effect_of(feature: Feature, column: str) -> Effect:
    """Returns what happens to a feature under one of `OPTIONS`."""
    options = frozenset(OPTIONS[column])
    capabilities = capabilities_of(options)
    if not feature.needs(capabilities):
        return feature.otherwise
    if not capabilities.updates_at_once:
        return feature.deferred
    if Trait.ELASTIC in options:
        return feature.staged
    if Trait.BACKUP_WORKERS in options:
        return feature.oversubscribed
    return feature.compiled if column == XLA else Effect.SAME


def table() -> str:
    """Returns all combinations as a Markdown table. A cell is empty if the result is the same."""
    rows = [["feature", *OPTIONS], ["---"] * (1 + len(OPTIONS))]
    for feature in FEATURES.values():
        effects = (effect_of(feature, column) for column in OPTIONS)
        rows.append([feature.description, *("" if e is Effect.SAME else e.value for e in effects)])
    return "\n".join(f"| {' | '.join(row)} |" for row in rows)
