"""The private parts of TensorFlow and Keras that this subpackage uses, each with its reason.

They are separate from those in `tf_internals/`, so that the run in plain Keras loads none
of the code that it checks.
"""

import dataclasses
import inspect
import sys
from collections.abc import Callable
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.tf_internals.early_adapter import private


@dataclasses.dataclass(frozen=True)
class Seam:
    """A replaceable attribute of a class or a module. A module can be given by its name."""

    owner: Any
    name: str

    def replace(self, wrap: Callable[[Any], Any]) -> None:
        """Sets the attribute to `wrap(original)`, for the rest of the process."""
        replacement = wrap(private(self.owner, self.name))
        owner = self.owner
        if isinstance(owner, str):
            owner = sys.modules[owner]
        is_static = isinstance(inspect.getattr_static(owner, self.name, None), staticmethod)
        setattr(owner, self.name, staticmethod(replacement) if is_static else replacement)


_OPS = "tensorflow.python.ops"

# Dropout, tf.image and `tf.random.Generator` call the generated operations, and not the public
# functions in `tf.random`.
_STATEFUL, _STATELESS = f"{_OPS}.gen_random_ops", f"{_OPS}.gen_stateless_random_ops_v2"
UNIFORM = (Seam(_STATEFUL, "random_uniform"), Seam(_STATELESS, "stateless_random_uniform_v2"))
INTEGERS = (
    Seam(_STATEFUL, "random_uniform_int"),
    Seam(_STATELESS, "stateless_random_uniform_int_v2"),
)
NORMAL = (
    Seam(_STATEFUL, "random_standard_normal"),
    Seam(_STATEFUL, "truncated_normal"),
    Seam(_STATELESS, "stateless_random_normal_v2"),
    Seam(_STATELESS, "stateless_truncated_normal_v2"),
)
GAMMA = (Seam(_STATEFUL, "random_gamma"), Seam(_STATELESS, "stateless_random_gamma_v3"))
SHUFFLES = (
    Seam(_STATEFUL, "random_shuffle"),
    # Keras' layers call the backend's function, and not `keras.random.shuffle`.
    Seam("keras.src.backend.tensorflow.random", "shuffle"),
)
_STATELESS_V1, _SAMPLERS = f"{_OPS}.gen_stateless_random_ops", f"{_OPS}.gen_candidate_sampling_ops"
OTHER_RANDOM_OPERATIONS = (
    Seam(_STATEFUL, "multinomial"),
    Seam(_STATEFUL, "random_poisson_v2"),
    Seam(_STATEFUL, "parameterized_truncated_normal"),
    Seam(_STATELESS, "stateless_shuffle"),
    Seam(_STATELESS_V1, "stateless_multinomial"),
    Seam(_STATELESS_V1, "stateless_random_binomial"),
    Seam(_STATELESS_V1, "stateless_random_poisson"),
    Seam(_STATELESS_V1, "stateless_parameterized_truncated_normal"),
    Seam(_SAMPLERS, "uniform_candidate_sampler"),
    Seam(_SAMPLERS, "log_uniform_candidate_sampler"),
    Seam(_SAMPLERS, "fixed_unigram_candidate_sampler"),
    Seam(_SAMPLERS, "learned_unigram_candidate_sampler"),
)

# The last Python functions before TensorFlow opens a file. Hooks on the public functions would
# write the overlay's paths into checkpoint metadata, would miss TensorFlow's own calls, and would
# be lost when a library imports a public module, such as `tensorflow.saved_model`, a second time.
FILE_IO = Seam("tensorflow.python.lib.io.file_io", "_pywrap_file_io")
SAVE_TENSORS = Seam(f"{_OPS}.io_ops", "save_v2")
RESTORE_TENSORS = Seam(f"{_OPS}.io_ops", "restore_v2")
MERGE_CHECKPOINTS = Seam(f"{_OPS}.gen_io_ops", "merge_v2_checkpoints")
CHECKPOINT_READER = Seam(
    private("tensorflow.python.training.py_checkpoint_reader", "CheckpointReader"), "__init__"
)
SAVE_MODEL = Seam("tensorflow.python.saved_model.save", "save_and_return_nodes")
LOAD_MODEL = Seam("tensorflow.python.saved_model.load", "load_partial")
WRITE_FILE = Seam(f"{_OPS}.gen_io_ops", "write_file")
SUMMARY_WRITER = Seam(f"{_OPS}.gen_summary_ops", "create_summary_file_writer")
MATCHING_FILES = Seam(f"{_OPS}.gen_io_ops", "matching_files")
WRITE_RECORDS = Seam(f"{_OPS}.gen_experimental_dataset_ops", "dataset_to_tf_record")
READ_TABLE = Seam(f"{_OPS}.gen_lookup_ops", "initialize_table_from_text_file_v2")
START_PROFILER = Seam("tensorflow.python.profiler.profiler_v2", "start")
# With the name of the argument that has the paths.
FILE_READERS = (
    (Seam(f"{_OPS}.gen_io_ops", "read_file"), "filename"),
    (Seam(f"{_OPS}.gen_dataset_ops", "tf_record_dataset"), "filenames"),
    (Seam(f"{_OPS}.gen_dataset_ops", "text_line_dataset"), "filenames"),
    (Seam(f"{_OPS}.gen_dataset_ops", "fixed_length_record_dataset_v2"), "filenames"),
    (Seam(f"{_OPS}.gen_experimental_dataset_ops", "csv_dataset_v2"), "filenames"),
)

# TensorFlow accepts no conversion function for subclasses of Python's numbers.
CONVERT = Seam("tensorflow.python.framework.tensor_conversion_registry", "convert")

# No public function turns the arguments of `fit` into its batches.
_ADAPTERS = "keras.src.trainers.data_adapters"
data_adapter = private(_ADAPTERS, "get_data_adapter")
ArrayAdapter = private(_ADAPTERS, "ArrayDataAdapter")
split_validation = private(f"{_ADAPTERS}.array_slicing", "train_validation_split")


def set_numpy_opener(opener: Callable[..., Any]) -> None:
    """Replaces the `open` of `loadtxt`, `genfromtxt` and `savetxt`, which NumPy keeps in a dict."""
    by_suffix = private(private("numpy.lib._datasource", "_file_openers"), "_file_openers")
    by_suffix[None] = opener


def all_layers(model: keras.Model) -> list[keras.Layer]:
    """Returns all layers, each before its sublayers. `layers` omits those of custom layers."""
    return list(private(model, "_flatten_layers")())


def source_tensors(dataset: tf.data.Dataset) -> list[tf.Tensor]:
    """Returns the arrays and file names that a pipeline starts from; they have no public name."""
    inputs = private(dataset, "_inputs")()
    if inputs:
        return [tensor for source in inputs for tensor in source_tensors(source)]
    return list(getattr(dataset, "_tensors", ()))


def start_positions(dataset: tf.data.Dataset) -> list[int]:
    """Returns the index of each `shard` and the count of each `skip`; they have no public name."""
    name = {"_ShardDataset": "_index", "_SkipDataset": "_count"}.get(type(dataset).__name__)
    positions = [int(private(dataset, name))] if name else []
    for source in private(dataset, "_inputs")():
        positions += start_positions(source)
    return positions


def is_zipped(dataset: tf.data.Dataset) -> bool:
    """Returns whether `zip` forms the elements of a dataset, which no public attribute tells."""
    operations = "tensorflow.python.data.ops"
    unchanged = private(f"{operations}.dataset_ops", "UnaryUnchangedStructureDataset")
    while isinstance(dataset, unchanged):
        dataset = private(dataset, "_input_dataset")
    return isinstance(dataset, private(f"{operations}.zip_op", "_ZipDataset"))
