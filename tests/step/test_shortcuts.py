"""Programs for which a shortcut of the step is wrong get plain Keras' result, or the true cause."""

import functools

import pytest

from ..multi_worker.program_oracle import verdicts_of

pytestmark = pytest.mark.timeout(900)

# By setup and name, the fields in which each program differs from the default `Program`.
PROGRAMS = {
    "deferred": {
        # The output and the optimizer concern different shortcuts, so one program tests both.
        "reshaped_output_and_cycled_beta": {
            "output": "inferred_width",
            "optimizer": "variable_beta",
            "change": "momentum",
        },
        "corrected_loss_and_lookahead": {
            "output": "inferred_width",
            "loss": "root",
            "optimizer": "lookahead",
        },
        "alias_of_isinstance_and_factor_from_apply": {
            "output": "type_test",
            "remainder": 5,
            "optimizer": "factor_from_apply",
        },
        "integer_branch": {"output": "integer_branch"},
        "unequal_parts_in_loop": {
            "output": "known_size",
            "training": "two_steps_at_once",
            "batch_size": 7,
        },
        "gathered_loss": {"loss": "pairs_if_static", "labels": "column"},
        "frozen_variable": {"change": "freeze", "training": "two_sizes"},
        "third_size": {
            "body": "split_heads",
            "change": "layers",
            "training": "two_sizes",
            "remainder": 1,
        },
        "third_size_stock": {
            "optimizer": "adam",
            "change": "momentum",
            "training": "two_sizes",
            "remainder": 1,
        },
        "own_clipping": {"optimizer": "own_clipping"},
        "own_accumulation": {"optimizer": "own_backend_apply", "option": "accumulation"},
        "own_backend_update": {"optimizer": "own_backend_update", "body": "embedding"},
        "wrapped_apply": {"optimizer": "wrapped_apply", "loss": "summed"},
        "norm_from_apply": {"optimizer": "norm_from_apply"},
        "noisy_optimizer": {"optimizer": "noisy"},
    },
    "elastic": {
        "reshaped_output": {
            "output": "inferred_width",
            "training": "mapped",
            "loss": "root",
            "remainder": 5,
        },
        "unequal_pieces": {"output": "inferred_width", "batch_size": 7},
    },
    "devices": {"own_clipping": {"optimizer": "own_clipping"}, "schedule": {"option": "schedule"}},
}
# The verdict and the cause of each program whose step cannot be divided.
DOUBTED = {
    "integer_branch": ("undivided", "takes another branch"),
    "gathered_loss": ("undivided", "without a static batch size"),
    "noisy_optimizer": ("refused", "reads a value that differs between workers"),
}


@pytest.fixture(scope="module")
def verdicts(tmp_path_factory):
    return functools.cache(
        lambda setup: verdicts_of(tmp_path_factory.mktemp(setup), PROGRAMS[setup], setup)
    )


@pytest.mark.parametrize(("setup", "name"), [(s, name) for s in PROGRAMS for name in PROGRAMS[s]])
def test_a_program_equals_plain_keras_or_is_refused_with_the_cause(verdicts, setup, name):
    _, verdict = verdicts(setup)[name]
    if name in DOUBTED:
        kind, cause = DOUBTED[name]
        assert verdict.startswith(kind) and cause in verdict, verdict
    else:
        assert verdict == "right", verdict
