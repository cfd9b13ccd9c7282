"""The input of one call of `fit`, `evaluate` or `predict`, in any form that Keras accepts."""

import contextlib
import dataclasses
import functools
import math
import types
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.cluster.common_seed import PythonGenerator
from tf_syncdist.data import sharding
from tf_syncdist.data.batches import example_hashes
from tf_syncdist.data.input_plan import FitInput, InputStart
from tf_syncdist.data.iterators import WorkerDataset
from tf_syncdist.data.order import own_data, own_generators, reordering
from tf_syncdist.data.order.callback_draws import CallbackDraws as CallbackDraws
from tf_syncdist.data.order.input_order import InputOrder, Inputs
from tf_syncdist.data.order.outline import Outline, outline_of
from tf_syncdist.data.peeking import generator_states, read_first
from tf_syncdist.data.py_datasets import OrderedPyDataset, replay_validations
from tf_syncdist.data.py_datasets import Window as Window
from tf_syncdist.data.seeking.pipeline_facts import has_generator_source
from tf_syncdist.data.sources.batch_turns import Turns
from tf_syncdist.data.sources.torch_loaders import is_loader, is_shuffled
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.tf_internals import input_adapter, layer_adapter
from tf_syncdist.tf_internals.grain_datasets import GrainShuffles, is_grain

LOOPING_METHODS = ("fit", "evaluate", "predict")
_ARRAYS = ("x", "y", "sample_weight")

EMPTY_INPUT = (
    "`fit` needs at least one batch. Received: an input `x` with no batches. With "
    "`drop_remainder=True`, the global batch size must not exceed the number of examples. Also "
    "check filters and file patterns, and whether a generator is already exhausted."
)


@dataclasses.dataclass(eq=False)
class CallInput:
    """The arguments of a call of a model's method, and the state of its input.

    Attributes:
        method: The name of the method.
        model: The model.
        arguments: The arguments by name. Hooks may change them until Keras is called.
        first_batch: The first batch, if one had to be read in order to build the model.
        order: The order in which all workers read the inputs of a `fit`.
        epoch_iterator: Keras' iterator over the training input.
        can_seek: Whether the training input can start at the position of a checkpoint.
        input_start: Where the training input starts.
        whole_batches: Whether the training input is to be divided at its source, if it has one.
        has_own_batches: Whether it has been.
        has_own_shapes: Whether each worker's labels may then have another shape.
        has_replica_batches: Whether `fit` distributes the result of a dataset function again.
        turns: This worker's batches, if such an input has numbered ones.
        data: The argument `x` as the program passed it, unless `replace_data` has changed it.
        first_epoch: The `initial_epoch` of a `fit`.
        has_input: Whether the training input has been distributed.
        batch_size: The batch size if the input is arrays; otherwise `None`.
        examples: The number of examples if the input is arrays; otherwise `None`.
    """

    method: str
    model: Any
    arguments: dict[str, Any] = dataclasses.field(default_factory=dict)
    first_batch: Any = None
    order: InputOrder | None = None
    epoch_iterator: Any = None
    can_seek: bool = False
    input_start: InputStart = dataclasses.field(default_factory=InputStart)
    whole_batches: bool = False
    has_own_batches: bool = False
    has_own_shapes: bool = False
    has_replica_batches: bool = False
    turns: Turns | None = None

    def __post_init__(self) -> None:
        self.data: Any = self.arguments.get("x")
        self.first_epoch: int = self.arguments.get("initial_epoch") or 0
        self.has_input = isinstance(self.data, tf.distribute.DistributedDataset)
        loops = self.method in LOOPING_METHODS
        self.batch_size, self.examples = _batching_of(self.arguments) if loops else (None, None)

    @property
    def batches(self) -> int:
        """The number of batches if the input is arrays; otherwise 0."""
        return -(-(self.examples or 0) // (self.batch_size or 1))

    @property
    def total_steps(self) -> int:
        """The number of steps in all epochs of a `fit`; not positive if it is unknown."""
        steps = self.arguments.get("steps_per_epoch") or self.batches
        if not steps and isinstance(self.data, tf.data.Dataset):
            steps = int(self.data.cardinality())
        elif not steps and self.py_dataset is not None:
            steps = self.py_dataset.total_batches
        return int(steps * self.arguments.get("epochs", 1))

    @property
    def py_dataset(self) -> OrderedPyDataset | None:
        """The training input, once a `PyDataset` has been given the common order."""
        data = self.arguments.get("x")
        return data if isinstance(data, OrderedPyDataset) else None

    def replay_validations(self, epochs: range) -> None:
        replay_validations(self.arguments, epochs)

    @property
    def has_torch_loader(self) -> bool:
        return is_loader(self.data)

    def seekable_start(self) -> InputStart:
        """Returns `input_start` to a training input that can start in the middle of an epoch."""
        self.can_seek = self.order is not None and self.order.start is not None
        return self.input_start

    @property
    def is_legacy(self) -> bool:
        return not isinstance(self.model, keras.Model)

    @property
    def _is_input_empty(self) -> bool:
        """Whether it is known without reading that no worker has a batch."""
        if isinstance(self.data, tf.data.Dataset):
            return int(self.data.cardinality()) == 0 and not sharding.is_per_worker(self.data)
        return self.examples == 0

    def check_input(self) -> None:
        """Raises a `ValueError` for empty input, or a distributed dataset that cannot work."""
        if self.method == "fit" and self._is_input_empty:
            raise ValueError(EMPTY_INPUT)
        name = "validation_data" if self.method == "fit" else "x"
        if isinstance(self.arguments.get(name), WorkerDataset):
            raise ValueError(
                f"The argument `{name}` of `{self.method}` must not be a distributed dataset, "
                "because every worker needs the whole dataset to evaluate or predict. Received: a "
                "dataset that the strategy has distributed. Pass the original dataset."
            )
        if self.arguments.get("class_weight") and self.has_input:
            raise ValueError(
                "`class_weight` cannot be used with a distributed dataset, because Keras converts "
                "class weights to sample weights before it distributes the data. Received: a "
                "dataset that the strategy has distributed. Pass the original dataset."
            )

    def unwrap_own_data(self) -> None:
        """Replaces the result of `distribute_datasets_from_function` by its form for `fit`."""
        if isinstance(self.data, WorkerDataset) and self.data.for_fit is not None:
            self.arguments["x"] = own = self.data.for_fit(self)
            self.has_replica_batches = isinstance(own, tf.data.Dataset)
            self.has_input = not self.has_replica_batches

    @property
    def is_per_worker(self) -> bool:
        """Whether Keras is given a tf.data pipeline with this worker's own data."""
        data = self.arguments.get("x")
        return isinstance(data, tf.data.Dataset) and sharding.is_per_worker(data)

    def sketch_of_own_pass(self) -> pb.ExampleSketch | None:
        """Describes per-worker data of which each epoch uses every example in memory; or `None`."""
        data = self.arguments["x"]
        if self.arguments.get("steps_per_epoch") or not own_data.is_whole_pass(data):
            return None
        sketch = example_hashes.sketch_of_tables(_tables_of(data))
        # Synthetic data may be constant.
        return sketch if len(set(sketch.smallest)) > 1 and sharding.is_unsharded(data) else None

    def replace_data(self, arguments: dict[str, Any]) -> None:
        """Makes Keras read other values of `x`, and possibly of the other data arguments."""
        self.arguments.update(arguments)
        self.data = arguments["x"]
        vars(self).pop("sketch", None)

    def _tables(self) -> list[example_hashes.Columns]:
        """Returns the training examples or file names that are in memory."""
        if isinstance(self.data, tf.data.Dataset):
            return _tables_of(self.data)
        arrays = keras.tree.flatten([self.arguments.get(name) for name in _ARRAYS])
        given = [array for array in arrays if array is not None and self.examples]
        columns = example_hashes.columns_of_arrays(given)
        return [columns] if columns else []

    @functools.cached_property
    def sketch(self) -> pb.ExampleSketch:
        return example_hashes.sketch_of_tables(self._tables())

    def exact_hashes(self) -> list[np.ndarray]:
        return [example_hashes.of_columns(table, is_exact=True) for table in self._tables()]

    def in_order_of(self, hashes: list[np.ndarray]) -> dict[str, Any] | None:
        """Returns the data arguments in the order of another worker's `exact_hashes`, or `None`."""
        if isinstance(self.data, tf.data.Dataset):
            dataset = reordering.reordered_pipeline(self.data, hashes)
            return None if dataset is None else {"x": dataset}
        names = [name for name in _ARRAYS if self.arguments.get(name) is not None]
        arrays = reordering.reordered_arrays([self.arguments[name] for name in names], hashes[0])
        return None if arrays is None else dict(zip(names, arrays, strict=True))

    def inputs(self, is_compared: bool) -> Inputs:
        """Returns the data sources of this `fit` call. `is_compared` is false for a lone worker."""
        training = self.arguments["x"] if self.has_replica_batches else self.data
        given = [training, self.arguments.get("validation_data")]
        in_python = list(filter(_is_python_source, given))
        shuffles = GrainShuffles(self.data) if is_grain(self.data) else None
        return Inputs(
            [x for x in given if isinstance(x, tf.data.Dataset)],
            has_python_source=bool(in_python) or (self.whole_batches and is_grain(self.data)),
            has_python_threads=any(getattr(x, "workers", 1) > 1 for x in in_python),
            is_per_worker=self.is_per_worker,
            may_divide_caches=True,
            outline=None if self.has_input else self.outline,
            sketch=self.sketch if is_compared and not self.is_per_worker else None,
            own_generators=_own_generators(self.data),
            grain_shuffles=shuffles,
            is_shuffled=bool(shuffles) or self._is_shuffled,
        )

    @property
    def outline(self) -> Outline:
        return outline_of(self.data, self.examples)

    @property
    def _is_shuffled(self) -> bool:
        if is_loader(self.data):
            return is_shuffled(self.data)
        return bool(self.examples and self.arguments.get("shuffle", True))

    def fit_input(self) -> FitInput:
        """Returns the input settings of this `fit`, such as batch count and `steps_per_epoch`."""
        data, ordered = self.arguments.get("x"), self.py_dataset
        is_pipeline = self.has_replica_batches or isinstance(self.data, tf.data.Dataset)
        is_python = self.batch_size is None and not is_pipeline
        return FitInput(
            array_batches=None if self.batch_size is None else self.batches,
            python_batches=None if ordered is None else ordered.total_batches,
            creates_own_batches=is_python and self.has_own_batches,
            turns=self.turns,
            is_python=is_python,
            is_generator=ordered is None
            and isinstance(data, types.GeneratorType | keras.utils.PyDataset),
            steps_per_epoch=self.arguments.get("steps_per_epoch"),
            steps_per_execution=1 if self.is_legacy else int(self.model.steps_per_execution),
            is_legacy=self.is_legacy,
            has_replica_batches=self.has_replica_batches,
            is_real=FitInput.is_real if ordered is None else ordered.batches.is_real,
            py_batches=None if ordered is None else ordered.batches,
        )

    @property
    def steps_in_epoch(self) -> int | None:
        """`steps_per_epoch`, rounded up, because Keras never ends an epoch within an execution."""
        fit = self.fit_input()
        steps, at_once = fit.steps_per_epoch, fit.steps_per_execution
        return steps and -(-steps // at_once) * at_once

    @property
    def continues_generator(self) -> bool:
        """Whether each epoch continues a generator where the previous epoch has left it."""
        fit = self.fit_input()
        if not fit.steps_per_epoch:
            return False
        if isinstance(self.data, tf.data.Dataset):
            return int(self.data.cardinality()) < 0 and has_generator_source(self.data)
        return fit.is_generator

    def pause_generators(self, draws: CallbackDraws, until: contextlib.ExitStack) -> bool:
        """Lets `draws` pause the training input's generators; returns whether it has any."""
        data = self.arguments.get("x")
        if isinstance(data, types.GeneratorType):
            self.arguments["x"] = draws.pausing(data)
            return True
        states = generator_states(data) if isinstance(data, tf.data.Dataset) else []
        for state in states:
            until.enter_context(input_adapter.wrapping_generator(state, draws.call))
        return bool(states)

    def takes_training_input(self) -> bool:
        """Returns whether the input being distributed is the training input; true once per fit."""
        if self.method != "fit" or self.has_input:
            return False
        self.has_input = True
        return True

    def peek(self, dataset: tf.data.Dataset) -> tuple[Any, tf.data.Dataset]:
        """Returns the first batch or `None`, and a dataset that still yields all batches."""
        return read_first(dataset, self.order, self.whole_batches)

    def complete(self, dataset: tf.data.Dataset, needs_size: bool = False) -> tf.data.Dataset:
        """Returns `dataset` ready to distribute, peeking at a batch if needed to build the model.

        A `PyDataset` is limited to one epoch instead. With `needs_size`, it also peeks if that is
        the only way to learn the batch size.
        """
        if self.has_input or self.is_legacy:
            return dataset
        dataset = sharding.without_optionals(dataset)
        data = self.arguments.get("x")
        if isinstance(data, keras.utils.PyDataset) and data.num_batches is not None:
            # Reading past the end of the epoch would stop the threads that fetch the next one.
            return dataset.take(data.num_batches)
        builds = self.method != "predict" and isinstance(self.data, tf.data.Dataset)
        lacks_size = builds and needs_size and input_adapter.static_batch_size(dataset) is None
        if not (
            lacks_size or (builds and layer_adapter.needs_batch(self.model, dataset.element_spec))
        ):
            return dataset
        self.first_batch, dataset = self.peek(dataset)
        return dataset


def loop_inputs(dataset: tf.data.Dataset) -> Inputs:
    """Returns the counterpart of `CallInput.inputs` for a custom loop."""
    is_own = sharding.is_per_worker(dataset)
    sketch = None if is_own else example_hashes.sketch_of_tables(_tables_of(dataset))
    return Inputs([dataset], is_per_worker=is_own, outline=outline_of(dataset), sketch=sketch)


def sketch_of_input(leaves: list[Any]) -> pb.ExampleSketch:
    """Summarizes the examples of a dataset, or of some arrays, if they are in memory."""
    if len(leaves) == 1 and isinstance(leaves[0], tf.data.Dataset):
        return example_hashes.sketch_of_tables(_tables_of(leaves[0]))
    columns = example_hashes.columns_of_arrays(leaves)
    return example_hashes.sketch_of_tables([columns] if columns else [])


def _tables_of(dataset: tf.data.Dataset) -> list[example_hashes.Columns]:
    return list(map(example_hashes.columns_of_table, example_hashes.tables_of(dataset)))


def _is_python_source(data: Any) -> bool:
    return isinstance(data, keras.utils.PyDataset | types.GeneratorType) or is_loader(data)


def _own_generators(data: Any) -> list[PythonGenerator]:
    if isinstance(data, keras.utils.PyDataset):
        return own_generators.of_py_dataset(data)
    return own_generators.of_loader(data) if is_loader(data) else []


def _batching_of(arguments: dict[str, Any]) -> tuple[int | None, int | None]:
    """Returns the size of the batches into which Keras slices arrays, and their total rows."""
    given = tuple(arguments.get(name) for name in _ARRAYS)
    if not input_adapter.can_convert_arrays(given):
        return None, None
    shapes = [array.shape for array in keras.tree.flatten(given) if array is not None]
    if not shapes or not len(shapes[0]):
        return None, None  # Keras reports the mistake.
    examples = int(shapes[0][0])
    if arguments.get("validation_split") and arguments.get("validation_data") is None:
        examples = math.floor(examples * (1.0 - arguments["validation_split"]))
    steps = arguments.get("steps_per_epoch") or arguments.get("steps")
    size = arguments.get("batch_size") or (-(-examples // steps) if steps else 32)
    return size, examples
