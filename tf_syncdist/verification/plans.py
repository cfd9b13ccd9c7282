"""The instructions that the command passes to the processes of one run. No TensorFlow."""

import dataclasses
import json
from pathlib import Path

REFERENCE = "plain"


@dataclasses.dataclass(frozen=True)
class RunPlan:
    """One execution of the script.

    Attributes:
        folder: The scratch folder of the whole verification.
        name: Names the run's subfolder. The run `REFERENCE` records what the others start from.
        num_workers: The number of workers; 0 for plain Keras.
        nudge: The sign of the rounding errors that plain Keras gets, or 0 for none.
        steps: The number of steps in each shortened epoch.
        max_fits: The reference run stops the script before it exceeds this many `fit` calls.
        last_fit: Other runs stop the script after this `fit` call, if the reference ended there.
        apparent_workers: The number of workers that the script sees in plain Keras.
        chief_type: The task type of worker 0 in the TF_CONFIG that the script sees.
        has_slurm_variables: Whether the script sees the variables of a Slurm job step.
    """

    folder: str
    name: str = REFERENCE
    num_workers: int = 0
    nudge: int = 0
    steps: int = 3
    max_fits: int = 20
    last_fit: int | None = None
    apparent_workers: int = 1
    chief_type: str = "worker"
    has_slurm_variables: bool = False

    @property
    def is_reference(self) -> bool:
        return self.name == REFERENCE

    @property
    def run_folder(self) -> Path:
        return Path(self.folder, self.name)

    def process_folder(self, worker: int = 0) -> Path:
        """Returns the folder for the record of one process."""
        return self.run_folder / f"process_{worker}"

    def fit_folder(self, number: int) -> Path:
        """Returns the folder for the batches and the starting state of one `fit` call."""
        return Path(self.folder, "inputs", str(number))

    def encode(self) -> str:
        return json.dumps(dataclasses.asdict(self))

    @classmethod
    def decode(cls, text: str) -> RunPlan:
        return cls(**json.loads(text))


class ScriptStopped(SystemExit):
    """Ends a script without an error. `except Exception` in the script does not catch it.

    Attributes:
        reason: Why the rest of the script cannot be compared; empty if the reference run says so.
    """

    def __init__(self, reason: str = "") -> None:
        super().__init__(0)
        self.reason = reason
