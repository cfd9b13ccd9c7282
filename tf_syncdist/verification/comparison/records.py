"""What one process has observed while it ran a script, and how that is stored. No TensorFlow.

A record holds a *sketch* of each variable instead of its values, so that its size hardly depends on
the model's. Files contain only JSON and numeric arrays.
"""

import dataclasses
import json
import traceback
from pathlib import Path
from typing import Any

import numpy as np

TRAINABLE, STATE, OPTIMIZER = "trainable", "state", "optimizer"

# The length of a large variable's sketch. It estimates a norm to about 2 %. As a prime, it does not
# align with the rows of a matrix.
_BUCKETS = 2039
_PROCESS_FILE = "process.json"


def sketch(values: np.ndarray) -> np.ndarray:
    """Returns a short vector that is linear in `values`, and has about the same norm.

    Differences and inner products of sketches therefore estimate those of the variables. Unlike a
    sample, a sketch covers every element, such as the few changed rows of an embedding table.
    """
    flat = np.ravel(values)
    if flat.size <= _BUCKETS:
        return flat.astype(np.float64)
    rows, rest = divmod(flat.size, _BUCKETS)
    signs = np.random.default_rng(0).choice([-1.0, 1.0], rows)
    matrix = flat[: rows * _BUCKETS].reshape(rows, _BUCKETS)
    folded: np.ndarray = np.einsum("i,ij->j", signs, matrix, dtype=np.float64)
    folded[:rest] += flat[rows * _BUCKETS :]
    return folded


def summary_of(error: BaseException) -> str:
    """Returns the class and the message of an exception."""
    return "".join(traceback.format_exception_only(error)).strip()


@dataclasses.dataclass
class VariableInfo:
    """Describes a variable.

    Attributes:
        name: Its path in Keras.
        kind: `TRAINABLE`, `STATE` for other weights, or `OPTIMIZER`.
        shape: Its shape.
        epsilon: The relative spacing of the numbers of its dtype; 0 for integers.
        layer: The class of the layer that has the weight, or whose weight a slot belongs to.
        slot: For an optimizer's variable, its role, such as "momentum".
        owner: For a slot, the key of the weight that it belongs to.
    """

    name: str
    kind: str
    shape: list[int]
    epsilon: float = 0.0
    layer: str = ""
    slot: str = ""
    owner: str = ""


@dataclasses.dataclass
class ModelSnapshot:
    """The state of a model at one moment of a `fit` call.

    Attributes:
        moment: Identifies the moment in all runs, such as "step 2 of epoch 1".
        values: The sketches of the variables that are global at this moment, by key.
        logs: The logs of the epoch that has just ended.
        step: The number of the step within its epoch, from 1; 0 at other moments.
    """

    moment: str
    values: dict[str, np.ndarray]
    logs: dict[str, np.ndarray] = dataclasses.field(default_factory=dict)
    step: int = 0


@dataclasses.dataclass
class ModelTraits:
    """Properties of a `fit` call that can explain a difference.

    Attributes:
        layers: The class names of Keras' own layers in the model.
        custom_layers: Those of all other layers, and `Lambda`.
        unsynchronized: The keys of the weights of `BatchNormalization` layers that use each
            worker's statistics.
        clipping: The clipping arguments of the optimizers, such as "clipnorm".
        has_custom_step: Whether the model has its own `train_step`.
        has_controlled_draws: Whether random numbers were replaced.
        uncontrolled_draws: The random operations that could not be controlled.
    """

    layers: list[str] = dataclasses.field(default_factory=list)
    custom_layers: list[str] = dataclasses.field(default_factory=list)
    unsynchronized: list[str] = dataclasses.field(default_factory=list)
    clipping: list[str] = dataclasses.field(default_factory=list)
    has_custom_step: bool = False
    has_controlled_draws: bool = False
    uncontrolled_draws: list[str] = dataclasses.field(default_factory=list)


@dataclasses.dataclass
class FitRecord:
    """What one process has observed in one `fit` call.

    Attributes:
        location: The file and line of the call.
        number: The position of the corresponding call in the reference run, from 0.
        problem: Why this call cannot be compared, if it cannot.
        settings: Arguments and hyperparameters that must be equal in all runs, by name.
        batch_sizes: The number of examples in each step of an epoch, if the batches were recorded.
        lacks_last_batch: Whether the input may have a short last batch that was not reached.
        variables: By a key that identifies a variable in all runs.
        start: The sketches of the variables before the first step.
        snapshots: In the order of time.
        first_loss: The loss that this process has logged for the first step.
        traits: See `ModelTraits`.
        warnings: What tf_syncdist has logged during the call.
        data: On a worker, the hashes of the arrays and file names in the script's training input.
        python_batch: If that is a generator or a `PyDataset`, the hashes of its first batch.
    """

    location: str = ""
    number: int = 0
    problem: str = ""
    settings: dict[str, str] = dataclasses.field(default_factory=dict)
    batch_sizes: list[int] = dataclasses.field(default_factory=list)
    lacks_last_batch: bool = False
    variables: dict[str, VariableInfo] = dataclasses.field(default_factory=dict)
    start: dict[str, np.ndarray] = dataclasses.field(default_factory=dict)
    snapshots: list[ModelSnapshot] = dataclasses.field(default_factory=list)
    first_loss: float | None = None
    traits: ModelTraits = dataclasses.field(default_factory=ModelTraits)
    warnings: list[str] = dataclasses.field(default_factory=list)
    data: list[str] = dataclasses.field(default_factory=list)
    python_batch: list[str] = dataclasses.field(default_factory=list)

    def save(self, path: Path) -> None:
        """Writes an .npz file atomically."""
        arrays, size = [np.zeros(0)], 0

        def encode(value: Any) -> Any:
            nonlocal size
            if not isinstance(value, np.ndarray):
                return vars(value)
            arrays.append(value)
            size += value.size
            return {"__slice__": [size - value.size, size]}

        text = json.dumps(self, default=encode).encode()
        partial = path.with_suffix(".partial")
        with partial.open("wb") as file:
            np.savez(file, text=np.frombuffer(text, np.uint8), numbers=np.concatenate(arrays))
        partial.replace(path)

    @classmethod
    def load(cls, path: Path) -> FitRecord:
        with np.load(path, allow_pickle=False) as file:
            text = file["text"].tobytes()
            numbers = file["numbers"]

        def decode(value: dict[str, Any]) -> Any:
            return numbers[slice(*value["__slice__"])] if "__slice__" in value else value

        record = cls(**json.loads(text, object_hook=decode))
        fields = vars(record)
        record.variables = {key: VariableInfo(**v) for key, v in fields["variables"].items()}
        record.snapshots = [ModelSnapshot(**snapshot) for snapshot in fields["snapshots"]]
        record.traits = ModelTraits(**fields["traits"])
        return record


@dataclasses.dataclass
class ProcessRecord:
    """What one process has observed in the whole script.

    Attributes:
        fits: Its completed `fit` calls.
        has_ended: Whether the process has recorded the end of the script.
        error: The exception or exit status that ended the script.
        stop_reason: Why the rest of the script cannot be compared, if it was stopped for that.
    """

    fits: list[FitRecord] = dataclasses.field(default_factory=list)
    has_ended: bool = False
    error: str = ""
    stop_reason: str = ""

    def add(self, fit: FitRecord, folder: Path) -> None:
        """Stores a `fit` call at once, so that it survives a later crash or timeout."""
        fit.save(folder / f"fit_{len(self.fits):06}.npz")
        self.fits.append(fit)

    def end(self, folder: Path) -> None:
        """Stores how the script has ended."""
        self.has_ended = True
        partial = folder / f"{_PROCESS_FILE}.partial"
        partial.write_text(json.dumps(vars(self) | {"fits": []}))
        partial.replace(folder / _PROCESS_FILE)

    @classmethod
    def load(cls, folder: Path) -> ProcessRecord:
        ending = folder / _PROCESS_FILE
        record = cls(**json.loads(ending.read_text())) if ending.exists() else cls()
        record.fits = [FitRecord.load(path) for path in sorted(folder.glob("fit_*.npz"))]
        return record
