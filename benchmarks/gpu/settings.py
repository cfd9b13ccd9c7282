"""The models of `benchmarks.gpu` and the flags of its jobs. It imports no framework."""

from typing import NamedTuple

from absl import flags


class Case(NamedTuple):
    """A model's examples per device, its timed steps per turn, and whether it uses bfloat16."""

    batch_size: int
    steps: int
    is_mixed: bool = False


CASES = {
    "resnet50": Case(64, 20, is_mixed=True),
    "bert": Case(32, 8, is_mixed=True),
    "convnet": Case(128, 200),
    "resnet32": Case(16, 100),
}
# Each turn starts with these steps, so that a deferred update is under way.
UNTIMED_STEPS = 2

BATCH_SIZE = flags.DEFINE_integer(
    "batch_size", 0, "Examples per device; 0 for each model's own number.", lower_bound=0
)
STEPS = flags.DEFINE_integer(
    "steps", 0, "Timed steps of a turn; 0 for each model's own number.", lower_bound=0
)
TURNS = flags.DEFINE_integer("turns", 3, "Timed turns of each system.", lower_bound=1)


def case_of(model: str) -> Case:
    case = CASES[model]
    return Case(BATCH_SIZE.value or case.batch_size, STEPS.value or case.steps, case.is_mixed)


def flags_for(model: str) -> list[str]:
    """Returns the flags that pass these settings to a job."""
    return [f"--model={model}", *(f"--{f.name}={f.value}" for f in (BATCH_SIZE, STEPS, TURNS))]
