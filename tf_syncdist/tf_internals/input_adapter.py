"""The private parts of tf.data and of Keras' data adapters; see `private_names.py`."""

import functools
from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import Any

import tensorflow as tf

from tf_syncdist.tf_internals import overriding
from tf_syncdist.tf_internals.early_adapter import private
from tf_syncdist.tf_internals.private_names import seam

# The batch size that a tf.data pipeline was given; public code reads element_spec only, which says
# None as soon as a last partial batch is possible. And sharding by files, which a user can ask for.
_DATA = "tensorflow.python.data.experimental.ops.distribute"
_compute_batch_size = private(_DATA, "compute_batch_size")
_AutoShardDataset = private(_DATA, "_AutoShardDataset")

# What a dataset was zipped of, which no public name tells.
DATASET_OPS = "tensorflow.python.data.ops"
_UnchangedDataset = private(f"{DATASET_OPS}.dataset_ops", "UnaryUnchangedStructureDataset")
_ZipDataset = private(f"{DATASET_OPS}.zip_op", "_ZipDataset")

# Elements of datasets as the tensors that their functions take and return. Functions are added
# under other names to draw other random numbers, and generators' states are copied beside whatever
# strategy makes variables now.
_STRUCTURE = "tensorflow.python.data.util.structure"
to_flat_tensors = private(_STRUCTURE, "to_tensor_list")
from_flat_tensors = private(_STRUCTURE, "from_compatible_tensor_list")
flat_tensor_specs = private(_STRUCTURE, "get_flat_tensor_specs")

# Only iterators of these classes can be passed to a tf.function, so ours are subclasses.
OwnedIterator = private(f"{DATASET_OPS}.iterator_ops", "OwnedIterator")
DistributedIterator = private("tensorflow.python.distribute.input_lib", "DistributedIterator")

# Keras takes the number of batches of an epoch from the user's dataset, and asks no strategy.
EpochIterator = private("keras.src.backend.tensorflow.trainer", "TFEpochIterator")

# What Keras takes for arrays, and how it takes rows of them: data frames and sparse matrices have
# other ways than NumPy's.
DATA_ADAPTERS = "keras.src.trainers.data_adapters"
can_convert_arrays = private(f"{DATA_ADAPTERS}.array_data_adapter", "can_convert_arrays")
_convert_to_sliceable = private(f"{DATA_ADAPTERS}.array_slicing", "convert_to_sliceable")

# Keras reads the first batches of a Python input for their spec, but passes on no batch size.
DATA_ADAPTER_UTILS = private(DATA_ADAPTERS, "data_adapter_utils")
SPEC_OF_BATCHES = seam(DATA_ADAPTER_UTILS, "get_tensor_spec")

# Keras 3.16.0 shuffles arrays with the same seed in every epoch; others have no such method.
ArrayDataAdapter = private(f"{DATA_ADAPTERS}.array_data_adapter", "ArrayDataAdapter")

# Where the pool that loads a `PyDataset` is chosen.
PY_DATASETS = private(DATA_ADAPTERS, "py_dataset_adapter")
POOL_CLASS = seam(PY_DATASETS, "get_pool_class")


class _WrappedGenerator(functools.partial):
    """A wrapper whose first argument is the script's generator function."""


def generator_in(value: Any) -> Callable | None:
    """Returns the script's function if `value` is the state behind `Dataset.from_generator`.

    The operations of such a dataset call TensorFlow's wrappers, which hold only that state.
    """
    is_state = isinstance(value, private(tf.data.Dataset, "_GeneratorState"))
    function = private(value, "_generator") if is_state else None
    while isinstance(function, _WrappedGenerator):
        function = function.args[0]
    return function


def wrapping_generator(state: Any, wrapper: Callable) -> AbstractContextManager:
    """Returns a context in which such a dataset calls `wrapper(function, *args)` instead."""
    function = private(state, "_generator")
    return overriding.changed(state, {"_generator": _WrappedGenerator(wrapper, function)})


def static_batch_size(dataset: tf.data.Dataset) -> int | None:
    """Returns the batch size that a dataset was given, or `None` if it does not tell."""
    shapes = [s.shape for s in tf.nest.flatten(dataset.element_spec) if hasattr(s, "shape")]
    sizes = {shape[0] for shape in shapes if shape.rank}
    if len(sizes) == 1 and None not in sizes:
        return sizes.pop()
    if any(shape.rank == 0 for shape in shapes):
        return None  # TensorFlow would look for a batch dimension there, too.
    size = int(_compute_batch_size(dataset).numpy())
    return size if size > 0 else None


def zipped(dataset: tf.data.Dataset) -> list[tf.data.Dataset]:
    """Returns the datasets whose elements a dataset puts side by side; one if it does not."""
    while isinstance(dataset, _UnchangedDataset):
        dataset = dataset._input_dataset
    if not isinstance(dataset, _ZipDataset):
        return [dataset]
    return [part for one in tf.nest.flatten(dataset._datasets) for part in zipped(one)]


def shard_by_files(dataset: tf.data.Dataset, num_workers: int, worker: int) -> tf.data.Dataset:
    return _AutoShardDataset(dataset, num_workers, worker, num_workers)


def rows(array: Any, start: int, stop: int) -> Any:
    return _convert_to_sliceable(array)[start:stop]
