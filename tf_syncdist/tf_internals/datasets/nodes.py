"""Reads the structure of a tf.data pipeline, and copies its nodes onto other inputs.

Every dataset object is a node of a graph: one transformation, with the datasets that it reads as
its inputs. No public name exposes that graph. The private attributes used here are those of
TensorFlow 2.22. A transformation that is not listed here is never copied or rewritten.
"""

import functools
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.tf_internals import input_adapter
from tf_syncdist.tf_internals.datasets import resources
from tf_syncdist.tf_internals.datasets.functions import INTERLEAVE_OPS, DatasetFunction

MAPS = ("Map", "ParallelMap")
BATCHES = ("Batch", "ParallelBatch", "PaddedBatch")
INTERLEAVES = ("Interleave", "ParallelInterleave", "LegacyParallelInterleave")
CACHES = ("Cache", "FileCache")
# Nodes that only give another Python class or element spec to the dataset in one attribute.
_ALIASES = {
    "TFRecordDatasetV2": "_impl",
    "TextLineDatasetV2": "_impl",
    "FixedLengthRecordDatasetV2": "_impl",
    "DenseToRagged": "_mapped_dataset",
    "Restructured": "_input_dataset",
    "DatasetV1Adapter": "_dataset",
}
ALIASES = tuple(_ALIASES)
# These yield exactly the elements of their input, in its order.
UNCHANGED = (*ALIASES, "AssertCardinality", "Options", "Prefetch")
# These yield one element for each element of their input, in its order.
ONE_TO_ONE = (*UNCHANGED, *MAPS)
# These yield a sequence of elements for each element of their input.
EXPANDING = (*INTERLEAVES, "FlatMap", "Unbatch")
GROUPING = (*BATCHES, "Rebatch", "Window")
# These only store, group, repeat or reorder elements, whatever their values are.
REARRANGING = (*UNCHANGED, *CACHES, *GROUPING, "Concatenate", "Repeat", "Shuffle")
_RENAMED = {"ParallelInterleaveDataset": "LegacyParallelInterleave", "RandomDatasetV2": "Random"}

# For each kind: the operation, and which of its arguments the node holds as `_<argument>`.
_OPERATIONS: dict[str, tuple[str, str]] = {
    "AssertCardinality": ("AssertCardinalityDataset", ""),
    "Batch": ("BatchDatasetV2", "batch_size drop_remainder"),
    "Cache": ("CacheDatasetV2", "filename"),
    "Concatenate": ("ConcatenateDataset", ""),
    "DirectedInterleave": ("DirectedInterleaveDataset", "stop_on_empty_dataset"),
    "FileCache": ("CacheDatasetV2", "filename"),
    "Filter": ("FilterDataset", ""),
    "FlatMap": ("FlatMapDataset", ""),
    "GroupByWindow": ("GroupByWindowDataset", ""),
    "IgnoreErrors": ("IgnoreErrorsDataset", ""),
    "Interleave": ("InterleaveDataset", "cycle_length block_length"),
    "LegacyParallelInterleave": (
        "LegacyParallelInterleaveDatasetV2",
        "cycle_length block_length buffer_output_elements prefetch_input_elements",
    ),
    "Load": ("LoadDataset", "path compression"),
    "Map": ("MapDataset", "use_inter_op_parallelism preserve_cardinality"),
    "Options": ("OptionsDataset", ""),
    "PaddedBatch": ("PaddedBatchDatasetV2", "batch_size drop_remainder"),
    "ParallelBatch": ("ParallelBatchDataset", "batch_size drop_remainder num_parallel_calls"),
    "ParallelInterleave": (
        "ParallelInterleaveDatasetV4",
        "cycle_length block_length num_parallel_calls buffer_output_elements "
        "prefetch_input_elements",
    ),
    "ParallelMap": (
        "ParallelMapDatasetV2",
        "num_parallel_calls use_inter_op_parallelism preserve_cardinality use_unbounded_threadpool",
    ),
    "Prefetch": ("PrefetchDataset", "buffer_size"),
    "Random": ("RandomDatasetV2", "seed seed2"),
    "Rebatch": ("RebatchDatasetV2", "batch_sizes drop_remainder"),
    "Repeat": ("RepeatDataset", "count"),
    "Scan": ("ScanDataset", ""),
    "Shard": ("ShardDataset", "num_shards index"),
    "Shuffle": ("ShuffleDatasetV3", "buffer_size seed seed2 reshuffle_each_iteration"),
    "Skip": ("SkipDataset", "count"),
    "Take": ("TakeDataset", "count"),
    "TakeWhile": ("TakeWhileDataset", ""),
    "Unbatch": ("UnbatchDataset", ""),
    "Unique": ("UniqueDataset", ""),
    "Window": ("WindowDataset", "size shift stride drop_remainder"),
    "Zip": ("ZipDataset", ""),
}
# For each kind with functions: the operation's arguments for each function and for its captures.
_FUNCTIONS: dict[str, tuple[tuple[str, str], ...]] = {
    **dict.fromkeys((*MAPS, *INTERLEAVES, "FlatMap", "Scan"), (("f", "other_arguments"),)),
    **dict.fromkeys(("Filter", "TakeWhile"), (("predicate", "other_arguments"),)),
    "Load": (("reader_func", "reader_func_other_args"),),
    "GroupByWindow": tuple(
        (name, f"{name}_other_arguments")
        for name in ("key_func", "reduce_func", "window_size_func")
    ),
}
_SETTING_TYPES = (tf.Tensor, int, float, str, bytes)
# These affect only the speed, or are numbered or drawn in each process.
_NOT_SETTINGS = {
    *("_name", "_seed", "_seed2", "_variant_tensor_attr", "_num_parallel_calls"),
    *("_num_parallel_reads", "_buffer_output_elements", "_prefetch_input_elements"),
}
_PARALLELISM = {"_deterministic", "_force_synchronous", "_use_unbounded_threadpool"}
# Limits recursive rewrites, which could otherwise reach Python's recursion limit.
MAX_NODES = 200
# More than any machine's default `cycle_length`.
_MAX_CYCLE_LENGTH = 4096


def kind(dataset: tf.data.Dataset) -> str:
    """Returns the name of a node's transformation, such as "Map" or "Shuffle"."""
    if "_tf_syncdist_kind" in vars(dataset):
        return dataset._tf_syncdist_kind
    name = type(dataset).__name__
    name = _RENAMED.get(name) or name.strip("_").removesuffix("Dataset")
    return "FileCache" if name == "Cache" and tf.get_static_value(dataset._filename) else name


def inputs(dataset: tf.data.Dataset) -> list[tf.data.Dataset]:
    """Returns the datasets that a node reads."""
    if kind(dataset) in _ALIASES:
        return [getattr(dataset, _ALIASES[kind(dataset)])]
    return list(dataset._inputs())


def walk(*datasets: tf.data.Dataset) -> Iterator[tf.data.Dataset]:
    """Yields every node of some pipelines once, after its inputs, in a reproducible order."""
    visited: set[int] = set()
    # No recursion: a loop that concatenates one dataset per file makes a very deep pipeline.
    stack = [(dataset, False) for dataset in reversed(datasets)]
    while stack:
        node, is_expanded = stack.pop()
        if is_expanded:
            yield node
        elif id(node) not in visited:
            visited.add(id(node))
            stack.append((node, True))
            stack += [(source, False) for source in reversed(inputs(node))]


def argument(dataset: tf.data.Dataset, name: str) -> int:
    """Returns an integer argument of a node's operation, such as the "count" of a `take`."""
    return int(getattr(dataset, f"_{name}"))


def functions(dataset: tf.data.Dataset) -> list[DatasetFunction]:
    """Returns the traced functions of a node, such as the predicate of a `filter`."""
    if "_tf_syncdist_functions" not in vars(dataset):
        wrappers = [] if kind(dataset) in _ALIASES else dataset._functions()
        if kind(dataset) == "Load":
            wrappers = [dataset._reader_func]
        dataset._tf_syncdist_functions = [DatasetFunction.of(wrapper) for wrapper in wrappers]
    return dataset._tf_syncdist_functions


def function_name(dataset: tf.data.Dataset) -> str:
    """Returns the name of the Python function that the script passed to a transformation."""
    function = getattr(dataset._functions()[0], "_func", None)
    while isinstance(function, functools.partial):
        function = function.func
    return str(getattr(function, "__name__", type(function).__name__))


def parallel_calls(dataset: tf.data.Dataset) -> int | None:
    """Returns a node's `num_parallel_calls`, or `None` if it makes one call at a time."""
    if kind(dataset) not in ("ParallelMap", "ParallelBatch", "ParallelInterleave"):
        return None
    return argument(dataset, "num_parallel_calls")


def zipped_structure(dataset: tf.data.Dataset) -> Any:
    """Returns the nest of datasets that was passed to `zip`."""
    return dataset._datasets


def source_tensors(dataset: tf.data.Dataset) -> list[tf.Tensor]:
    """Returns the data of a `from_tensor_slices` or `from_tensors` node; otherwise nothing."""
    return list(dataset._tensors) if kind(dataset) in ("TensorSlice", "Tensor") else []


def sliced_tensors(dataset: tf.data.Dataset) -> list[tf.Tensor]:
    """Returns the tensors whose rows are a source's elements, or the names of its CSV files."""
    if kind(dataset) == "CsvDatasetV2":
        return [tf.reshape(dataset._filenames, [-1])]
    return source_tensors(dataset) if kind(dataset) == "TensorSlice" else []


def with_rows(sliced: tf.data.Dataset, rows: Sequence[int]) -> tf.data.Dataset:
    """Returns a `from_tensor_slices` node with some of the elements of another one."""
    with tf.device("/CPU:0"):
        tensors = [tf.gather(tensor, rows) for tensor in sliced._tensors]
        return tf.data.Dataset.from_tensor_slices(
            tf.nest.pack_sequence_as(sliced.element_spec, tensors)
        )


def settings(dataset: tf.data.Dataset) -> Iterator[tuple[str, list[Any]]]:
    """Yields the tensors, numbers and strings that determine a node's elements, by attribute.

    The seeds of a shuffle are left out; see `seeds`.
    """
    if kind(dataset) in ("Prefetch", *CACHES, *ALIASES):
        return
    for name, value in sorted(vars(dataset).items()):
        if name not in _NOT_SETTINGS and not name.startswith(("_self_", "_tf_syncdist")):
            leaves = tf.nest.flatten(value) if isinstance(value, list | tuple | dict) else [value]
            if found := [leaf for leaf in leaves if isinstance(leaf, _SETTING_TYPES)]:
                yield name, found


def without_parallelism(name: str, held: dict[str, Any]) -> tuple[str, dict[str, Any]]:
    """Returns the kind and the `settings` of a `map` or `batch` without `num_parallel_calls`."""
    kept = {key: value for key, value in held.items() if key not in _PARALLELISM}
    return name.removeprefix("Parallel"), kept


def reshuffles(dataset: tf.data.Dataset) -> bool:
    """Returns whether each iterator over a "Shuffle" or "Random" node draws new seeds."""
    if kind(dataset) == "Random":
        return bool(dataset._rerandomize)
    return dataset._reshuffle_each_iteration is not False


def seeds(dataset: tf.data.Dataset) -> resources.Seeds:
    """Returns the seeds of a "Shuffle" or "Random" node; zeros if the operating system chose."""
    return argument(dataset, "seed"), argument(dataset, "seed2")


def generator_of(dataset: tf.data.Dataset) -> resources.ShuffleGenerator | None:
    """Returns the generator from which a "Shuffle" or "Random" node draws, if it is accessible."""
    generator, handle = (
        vars(dataset).get("_tf_syncdist_generator"),
        resources.handle_of(origin(dataset)),
    )
    if generator is None and handle is not None and seeds(dataset) == seeds(origin(dataset)):
        return resources.ShuffleGenerator(seeds(dataset), handle)
    return generator


def has_explicit_seed(dataset: tf.data.Dataset) -> bool:
    """Returns whether the program passed `seed=` to a "Shuffle" or "Random" node."""
    # `eager_seeds.py` marks the seeds that the program left open.
    return any(seeds(dataset)) and not hasattr(dataset._seed, "tf_syncdist_is_implicit")


def may_reorder(dataset: tf.data.Dataset) -> bool:
    """Returns whether a node may ignore `Options.deterministic`."""
    # "ParallelInterleave" does not keep its `deterministic` argument.
    is_sloppy = getattr(dataset, "_deterministic", None) == "false"
    return is_sloppy or kind(dataset) == "ParallelInterleave"


def has_default_cycle(dataset: tf.data.Dataset) -> bool:
    """Returns whether a node is an `interleave` whose `cycle_length` depends on the machine."""
    return kind(dataset) in INTERLEAVES and argument(dataset, "cycle_length") == tf.data.AUTOTUNE


def shards_at_once(dataset: tf.data.Dataset) -> int | None:
    """Returns how many shards a `Dataset.load` interleaves: by default, one for each core."""
    readers = functions(dataset) if kind(dataset) == "Load" else []
    interleaves = (op for f in readers for op in f.operations if op.type in INTERLEAVE_OPS)
    # The input dataset and the captured tensors come first.
    lengths = (op.inputs[1 + len(op.get_attr("Targuments"))] for op in interleaves)
    found = next(map(tf.get_static_value, lengths), None)
    return None if found is None or found == tf.data.AUTOTUNE else int(found)


@functools.cache
def default_cycle_length(calls: int | None) -> int:
    """Returns the `cycle_length` that `interleave` derives from the cores of this machine."""

    def twice(number: tf.Tensor) -> tf.data.Dataset:
        return tf.data.Dataset.from_tensors(number).repeat(2)

    numbers = tf.data.Dataset.range(_MAX_CYCLE_LENGTH).interleave(
        tf.autograph.experimental.do_not_convert(twice), num_parallel_calls=calls
    )
    return next(place for place, number in enumerate(numbers) if place and number == 0)


def origin(dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Returns the node of which a node is a copy, or the node itself."""
    return vars(dataset).get("_tf_syncdist_origin", dataset)


def as_originals(dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Makes the copies in a pipeline count as the script's own nodes."""
    for node in walk(dataset):
        resources.share_handle(origin(node), node)
        vars(node).pop("_tf_syncdist_origin", None)
    return dataset


def can_copy(dataset: tf.data.Dataset) -> bool:
    """Returns whether `copy` can reproduce a node, including the contents of a cache."""
    if kind(dataset) == "Cache":
        return resources.handle_of(origin(dataset)) is not None
    return kind(dataset) in _OPERATIONS or kind(dataset) in _ALIASES


def copy(
    dataset: tf.data.Dataset,
    sources: Sequence[tf.data.Dataset],
    *,
    as_kind: str | None = None,
    new_functions: Sequence[DatasetFunction] | None = None,
    generator: resources.ShuffleGenerator | None = None,
    store: resources.MemoryCache | None = None,
    **arguments: int | tf.Tensor,
) -> tf.data.Dataset:
    """Applies a node's transformation to other inputs, without tracing its functions again.

    The copy always preserves the order of its input. It shares the cache and the seed generator of
    the original node.

    Args:
        dataset: A node for which `can_copy` is true.
        sources: The inputs of the copy.
        as_kind: Another kind that takes the same arguments, such as "Map" for a "ParallelMap".
        new_functions: Replacements for the node's functions.
        generator: A seed generator to use instead of the original's.
        store: A cache to use instead of the original's.
        **arguments: Replacements for arguments of the operation.
    """
    name = as_kind or kind(dataset)
    made = object.__new__(type(dataset))
    state = vars(made)
    # The attributes of `Trackable` describe the original's variant tensor.
    state.update({k: v for k, v in vars(dataset).items() if not k.startswith("_self_")})
    state.update({f"_{key}": value for key, value in arguments.items()})
    state.update(
        _tf_syncdist_kind=name,
        _tf_syncdist_origin=origin(dataset),
        _tf_syncdist_functions=list(new_functions or functions(dataset)),
        _tf_syncdist_generator=generator or state.get("_tf_syncdist_generator"),
        _tf_syncdist_store=store or state.get("_tf_syncdist_store"),
        _inputs=lambda: list(sources),
    )
    if sources:
        state[_ALIASES.get(name, "_input_dataset")] = sources[0]
    if name == "Zip":
        state["_datasets"] = tf.nest.pack_sequence_as(dataset._datasets, list(sources))
    variants = [tf.data.experimental.to_variant(source) for source in sources]
    with tf.device("/CPU:0"):
        variant = variants[0] if name in _ALIASES else _run_operation(made, variants)
    tf.data.Dataset.__init__(made, variant)
    if name == "Options":
        made._options_attr = made._options_attr.merge(dataset._options_attr)
    return made


def _run_operation(node: tf.data.Dataset, variants: list[tf.Tensor]) -> tf.Tensor:
    name = kind(node)
    operation, held = _OPERATIONS[name]
    arguments = {key: getattr(node, f"_{key}") for key in held.split() if hasattr(node, f"_{key}")}
    arguments |= node._flat_structure | _input_arguments(name, variants) | _other_arguments(node)
    for (key, captures_key), function in zip(
        _FUNCTIONS.get(name, ()), functions(node), strict=True
    ):
        arguments |= {key: function.name, captures_key: function.captures}
    if "Parallel" in name:
        arguments["deterministic"] = "true"
    if name == "PaddedBatch":
        del arguments["output_types"]
    return getattr(tf.raw_ops, operation)(**arguments)


def _input_arguments(name: str, variants: list[tf.Tensor]) -> dict[str, Any]:
    if name == "Zip":
        return {"input_datasets": variants}
    if name == "Concatenate":
        return {"input_dataset": variants[0], "another_dataset": variants[1]}
    if name == "DirectedInterleave":
        return {"selector_input_dataset": variants[0], "data_input_datasets": variants[1:]}
    return {"input_dataset": variants[0]} if variants else {}


def _other_arguments(node: tf.data.Dataset) -> dict[str, Any]:
    """Returns the op arguments that a dataset does not store as plain `_<name>` attributes."""
    name = kind(node)
    if name in ("Shuffle", "Random"):
        generator = node._tf_syncdist_generator
        # A generator has its seeds, so other seeds need another generator.
        handle = resources.handle_of(origin(node)) if seeds(node) == seeds(origin(node)) else None
        handle = handle if generator is None else generator.handle
        found = {"seed_generator": tf.raw_ops.DummySeedGenerator() if handle is None else handle}
        if name == "Random":
            found["rerandomize_each_iteration"] = reshuffles(node)
        return found
    if name == "Cache":
        store = node._tf_syncdist_store
        return {"cache": resources.handle_of(origin(node)) if store is None else store.handle}
    if name == "FileCache":
        return {"cache": tf.raw_ops.DummyMemoryCache()}
    if name == "AssertCardinality":
        return {"cardinality": node._expected_cardinality}
    if name == "Options":
        return {"serialized_options": node._options_attr._to_proto().SerializeToString()}
    if name == "PaddedBatch":
        return {
            "padded_shapes": tf.nest.flatten(node._padded_shapes),
            "padding_values": tf.nest.flatten(node._padding_values),
        }
    if name == "Scan":
        state = input_adapter.to_flat_tensors(node._state_structure, node._initial_state)
        return {"initial_state": state, "preserve_cardinality": True}
    return {}


def rewrite(
    dataset: tf.data.Dataset,
    change: Callable[[tf.data.Dataset], dict[str, Any]],
) -> tf.data.Dataset:
    """Rebuilds a pipeline with the argument overrides that `change` returns for each node.

    Nodes that neither change nor read a changed node are reused. So is a node that cannot be
    copied, together with everything that it reads.

    Args:
        dataset: The last node of the pipeline.
        change: Returns the keyword arguments of `copy` for a node; nothing to leave it unchanged.
    """
    done: dict[int, tf.data.Dataset] = {}
    for node in walk(dataset):
        sources = [done[id(source)] for source in inputs(node)]
        changes = change(node) if can_copy(node) else {}
        has_new_input = any(new is not old for new, old in zip(sources, inputs(node), strict=True))
        is_copied = can_copy(node) and (changes or has_new_input)
        done[id(node)] = copy(node, sources, **changes) if is_copied else node
    return done[id(dataset)]


def replace(dataset: tf.data.Dataset, replacements: dict[int, tf.data.Dataset]) -> tf.data.Dataset:
    """Rebuilds a pipeline with other datasets in place of some nodes, which are given by id."""
    done = dict(replacements)
    for node in walk(dataset):
        if id(node) not in done and can_copy(node) and any(id(s) in done for s in inputs(node)):
            done[id(node)] = copy(node, [done.get(id(source), source) for source in inputs(node)])
    return done.get(id(dataset), dataset)


def unshare(
    dataset: tf.data.Dataset, is_target: Callable[[tf.data.Dataset], bool]
) -> tf.data.Dataset:
    """Duplicates the target dataset nodes, so that no two pipeline branches share one."""
    paths: dict[int, int] = {}
    for node in walk(dataset):
        count = max(sum(paths[id(source)] for source in inputs(node)), is_target(node))
        paths[id(node)] = count if can_copy(node) else 0

    def expand(node: tf.data.Dataset) -> tf.data.Dataset:
        return copy(node, list(map(expand, inputs(node)))) if paths[id(node)] else node

    is_small = len(paths) <= MAX_NODES and paths[id(dataset)] <= MAX_NODES
    return expand(dataset) if is_small else dataset


def keep_alive(dataset: tf.data.Dataset, *objects: object) -> tf.data.Dataset:
    """Ties objects to a dataset, because TensorFlow frees functions with their Python objects."""
    vars(dataset)["_tf_syncdist_kept"] = objects
    return dataset


def has_none(spec: Any) -> bool:
    """Returns whether elements with this spec contain `None`."""
    return any(type(leaf).__name__ == "NoneTensorSpec" for leaf in tf.nest.flatten(spec))


def _unused_padding(spec: tf.TensorSpec) -> tf.Tensor:
    with tf.device("/CPU:0"):
        return tf.raw_ops.OptionalNone() if spec.dtype == tf.variant else tf.zeros((), spec.dtype)


class Batching:
    """The arguments of `batch`, `padded_batch` or `ragged_batch`.

    Args:
        dataset: The batched dataset.

    Attributes:
        source: The dataset of examples.
        size: The number of examples in a full batch.
        drops_remainder: Whether a smaller last batch is dropped.
        is_plain: Whether the examples are stacked as they are.
        pads_to_longest: Whether the shape of a row depends on the other examples of its batch.
    """

    def __init__(self, dataset: tf.data.Dataset) -> None:
        (source,) = inputs(dataset)
        self._is_ragged = kind(source) == "DenseToRagged"
        self.dataset = dataset
        self.source: tf.data.Dataset = source._input_dataset if self._is_ragged else source
        self.size = argument(dataset, "batch_size")
        self.drops_remainder = bool(dataset._drop_remainder)
        self.is_plain = kind(dataset) != "PaddedBatch" and not self._is_ragged
        padded = tf.nest.flatten(dataset._padded_shapes) if kind(dataset) == "PaddedBatch" else []
        self.pads_to_longest = any(-1 in shape.numpy() for shape in padded)

    def apply(self, pairs: tf.data.Dataset, size: int) -> tf.data.Dataset:
        """Batches `size` pairs of fixed-shape tensors and an example, like the original dataset."""
        drops, batched = self.drops_remainder, self.dataset
        if self._is_ragged:
            specs = tf.nest.flatten(batched.element_spec)
            dtypes = {s.row_splits_dtype for s in specs if isinstance(s, tf.RaggedTensorSpec)}
            return pairs.ragged_batch(size, drops, *dtypes)
        if kind(batched) == "PaddedBatch":
            return self._padded(pairs, size)
        return pairs.batch(size, drops, parallel_calls(batched))

    def _padded(self, pairs: tf.data.Dataset, size: int) -> tf.data.Dataset:
        """`padded_batch` would refuse a variant, although one of a fixed shape needs no padding."""
        batched, first = self.dataset, pairs.element_spec[0]
        rows = tf.get_static_value(size) if self.drops_remainder else None
        firsts = tf.nest.map_structure(lambda s: tf.TensorSpec([rows, *s.shape], s.dtype), first)
        specs = tf.nest.map_structure(
            lambda s: tf.TensorSpec([rows, *s.shape[1:]], s.dtype), batched.element_spec
        )
        shapes = tf.nest.map_structure(lambda s: tf.constant(s.shape.as_list(), tf.int64), first)
        return copy(
            batched,
            [pairs],
            batch_size=tf.cast(size, tf.int64),
            padded_shapes=(shapes, batched._padded_shapes),
            padding_values=(tf.nest.map_structure(_unused_padding, first), batched._padding_values),
            structure=(firsts, specs),
        )
