"""Jobs and checks for cells of the table of combinations, shared by the tests on CPUs and GPUs."""

from collections.abc import Mapping, Sequence
from typing import Any

from ..multi_worker import comparison
from ..multi_worker.harness import JobResult, Jobs
from .combinations import FEATURES, XLA, Effect, effect_of

COLUMNS = {
    "backup_workers": "backup workers",
    "partial": "`partial`",
    "elastic": "`elastic`",
    "propagation": "`propagation`",
    "jit_compile": XLA,
    "worker_shares": "`worker_shares`",
}
DEVICE_CASES = [*FEATURES, "adam", "sparse_adagrad", "scaled_accumulation", "executions", "resumed"]
NOT_DEFERRED, NOT_COMPILED = "deferred updates, because", "are not compiled by XLA"

_WORKER_ARGUMENTS: dict[str, dict[str, Any]] = {
    "backup_workers": {"backup_workers": 1},
    "partial": {"options": {"partial": True}},
    "elastic": {"options": {"elastic": True}},
    "propagation": {"prioritized": True},
    "jit_compile": {"jit_compile": True},
    "worker_shares": {"options": {"worker_shares": [3, 1]}},
}
# These change the training itself, so plain Keras gets them too.
_TRAINING_ARGUMENTS: dict[str, dict[str, Any]] = {
    "backup_workers": {"has_straggler": True},
    "partial": {"accumulation": 2},
}
# Workers print these when they lag, which depends on timing.
_LAGGING = ("executes the whole training function", "cannot skip microbatches")

_WARNINGS = {
    "masked_loss": "needs an all-reduce over the global batch",
    "nonlinear_loss": "needs an all-reduce over the global batch",
    "contrastive_loss": "combines different examples",
    "whole_batch_metric": "the metric 'spread' needs the whole batch",
    "changed_gradients": "Use the optimizer's clipping options",
    "train_on_batch": "`train_on_batch` gives some workers the same part of the batch",
    "run_eagerly": "`run_eagerly=True` has no effect",
}
_IN_FORWARD_PASS = "An all-reduce in the forward pass"
_OUTSIDE_OPTIMIZER = "supports only the all-reduce of a Keras optimizer"
_MOVED_EXAMPLES = "`stateful=True` must see the same batch positions"
_ERRORS = {
    ("backup_workers", "gather_batch"): _IN_FORWARD_PASS,
    ("backup_workers", "synchronized_normalization"): _IN_FORWARD_PASS,
    ("backup_workers", "stateful_rnn"): _MOVED_EXAMPLES,
    ("partial", "gather_batch"): _OUTSIDE_OPTIMIZER,
    ("partial", "synchronized_normalization"): _OUTSIDE_OPTIMIZER,
    ("partial", "loss_scaling"): "LossScaleOptimizer",
    ("partial", "float8"): _OUTSIDE_OPTIMIZER,
    ("elastic", "stateful_rnn"): _MOVED_EXAMPLES,
    ("elastic", "float8"): "does not support float8 layers",
    ("worker_shares", "stateful_rnn"): _MOVED_EXAMPLES,
}


def effect(option: str, name: str) -> Effect:
    return effect_of(FEATURES[name], COLUMNS[option])


def equals_plain_keras(option: str, name: str) -> bool:
    return effect(option, name) in (Effect.SAME, Effect.SLOWER)


def jobs_for(cells: Mapping[str, Sequence[str]], **common: Any) -> dict[str, dict[str, Any]]:
    """Returns a job for each option, and the jobs of plain Keras that its features need.

    Args:
        cells: The features to train under each option.
        **common: Further arguments for the workers.
    """
    jobs: dict[str, dict[str, Any]] = {}
    for option, names in cells.items():
        training = _TRAINING_ARGUMENTS.get(option, {})
        arguments = _WORKER_ARGUMENTS[option] | training | common
        jobs[option] = {
            "workers": 2 + arguments.get("backup_workers", 0),
            "arguments": arguments | {"cases": names, "repeats_warnings": True},
        }
        plain = {"workers": 0, "arguments": training | {"cases": []}}
        cases = jobs.setdefault(_reference(option), plain)["arguments"]["cases"]
        cases += [name for name in names if equals_plain_keras(option, name) and name not in cases]
    return jobs


def assert_effect(jobs: Jobs, option: str, name: str) -> None:
    """Checks that a cell raises its error, prints its warning, or trains as plain Keras does."""
    # Each message must also name the option that causes it.
    trained, cause = jobs[option], COLUMNS[option].strip("`")
    errors = [result.get("error", "") for result in trained.each(name)]
    if effect(option, name) is Effect.RAISES:
        assert all(_ERRORS[option, name] in error and cause in error for error in errors), errors
        return
    assert not any(errors), errors
    warnings = [
        text
        for text in comparison.warnings_of(trained, name)
        if not any(phrase in text for phrase in (NOT_DEFERRED, NOT_COMPILED, *_LAGGING))
    ]
    if effect(option, name) is Effect.WARNS:
        assert any(_WARNINGS[name] in text and cause in text for text in warnings), warnings
        return
    assert not warnings
    expected = jobs[_reference(option)].results[0][name]
    comparison.assert_same_state(trained, name, expected, _tolerance(name))


def assert_trains_on_devices(trained: JobResult, plain: JobResult, name: str) -> None:
    """Checks one of `DEVICE_CASES` in a job with the default options for GPUs."""
    assert not trained.results[0][name].get("error")
    comparison.assert_same_state(trained, name, plain.results[0][name], _tolerance(name))
    comparison.assert_same_logs(trained, name, plain.results[0][name], _tolerance(name))
    is_slower = name in FEATURES and FEATURES[name].compiled is Effect.SLOWER
    assert_logged(trained, name, NOT_COMPILED, is_slower)


def assert_logged(trained: JobResult, name: str, phrase: str, is_expected: bool) -> None:
    messages = comparison.warnings_of(trained, name)
    assert any(phrase in text for text in messages) == is_expected, messages


def _reference(option: str) -> str:
    return f"plain-{option}" if option in _TRAINING_ARGUMENTS else "plain"


def _tolerance(name: str) -> float:
    # Rounding to float8 amplifies the last bits.
    return 2e-2 if name == "float8" else 2e-5
