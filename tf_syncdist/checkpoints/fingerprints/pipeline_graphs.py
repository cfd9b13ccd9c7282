"""Hashes a tf.data pipeline: its transformations, their traced functions, and its tensors."""

import contextlib
import functools
import itertools
import random
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.checkpoints.fingerprints.array_hashes import checksum
from tf_syncdist.checkpoints.fingerprints.directory_shuffles import DirectoryShuffles
from tf_syncdist.checkpoints.fit_results.call_identity import describe_input
from tf_syncdist.hashing import stable_hash
from tf_syncdist.tf_internals import subgraphs, variable_adapter, variables
from tf_syncdist.tf_internals.datasets import eager_seeds, nodes
from tf_syncdist.tf_internals.datasets.functions import DatasetFunction

# These attributes hold names that TensorFlow numbers within a process.
_NUMBERED = {"token", "metadata", "shared_name", "container", "config_proto"}
_TABLE_TYPES = ((tf.string, tf.int64), (tf.int64, tf.int64), (tf.int64, tf.string))
# How many seeds a script may have drawn from TensorFlow's global one before it creates a dataset.
_MAX_DRAWN_SEEDS = 20_000


def digest(
    dataset: tf.data.Dataset,
    of_python: Callable[[Any], int],
    shuffles: DirectoryShuffles | None = None,
    skips_tuning: bool = False,
) -> int:
    """Returns the hash of a pipeline.

    Args:
        dataset: The pipeline.
        of_python: Hashes the Python functions that it calls.
        shuffles: The shuffles whose order is left out.
        skips_tuning: Whether to leave out `prefetch` and `num_parallel_calls`.
    """
    of_function = functools.partial(_of_function, of_python=of_python)
    return _of_pipeline(dataset, checksum, of_function, shuffles, skips_tuning)


def outline(
    dataset: tf.data.Dataset,
    of_array: Callable[[Any], object] = describe_input,
    skips_tuning: bool = False,
) -> int:
    """Returns a hash of a pipeline that survives moving its files and rounding its tensors."""

    def of_tensor(tensor: Any) -> object:
        is_argument = not len(tensor.shape) and tensor.dtype != tf.string
        return checksum(tensor) if is_argument else of_array(tensor)

    def of_function(function: DatasetFunction) -> int:
        graph = _of_graph(function.graph, lambda _: 0, skips_paths=True)
        return stable_hash([graph, *map(of_tensor, function.captures)])

    shuffles = DirectoryShuffles(dataset, True)
    return _of_pipeline(dataset, of_tensor, of_function, shuffles, skips_tuning)


def tables(dataset: tf.data.Dataset) -> Iterator[int]:
    """Yields a hash of each lookup table that a pipeline's functions read."""
    for function in (one for node in nodes.walk(dataset) for one in nodes.functions(node)):
        yield from filter(None, map(_of_table, function.captures))


def folders(dataset: tf.data.Dataset) -> Iterator[str]:
    """Yields the folder of the first file in each of a pipeline's lists of file names."""
    for tensor in (t for node in nodes.walk(dataset) for t in nodes.source_tensors(node)):
        if tensor.dtype == tf.string and tensor.shape.rank == 1 and len(tensor):
            yield tensor[0].numpy().rpartition(b"/")[0].decode(errors="replace")


def _of_pipeline(
    dataset: tf.data.Dataset,
    of_tensor: Callable[[Any], object],
    of_function: Callable[[DatasetFunction], int],
    shuffles: DirectoryShuffles | None,
    skips_tuning: bool,
) -> int:
    def of_setting(value: Any) -> object:
        if not isinstance(value, tf.Tensor):
            return value
        return of_tensor(shuffles.unshuffled(value) if shuffles else value)

    found: dict[int, int] = {}
    for node in nodes.walk(dataset):
        kind, held = nodes.kind(node), dict(nodes.settings(node))
        sources = [found[id(source)] for source in nodes.inputs(node)]
        if skips_tuning and kind == "Prefetch":
            found[id(node)] = sources[0]
            continue
        if skips_tuning and kind in (*nodes.MAPS, *nodes.BATCHES):
            kind, held = nodes.without_parallelism(kind, held)
        settings = [(name, [*map(of_setting, values)]) for name, values in held.items()]
        functions = [*map(of_function, nodes.functions(node))]
        seed = None if shuffles and id(node) in shuffles.seeds else _chosen_seed(node)
        found[id(node)] = stable_hash([kind, node.element_spec, sources, settings, functions, seed])
    return found[id(dataset)]


def _chosen_seed(node: tf.data.Dataset) -> int | None:
    """Returns the argument `seed` of a shuffle. Without one, its seeds depend on earlier calls."""
    if nodes.kind(node) not in ("Shuffle", "Random") or not nodes.has_explicit_seed(node):
        return None
    seed, global_seed = nodes.seeds(node)[1], eager_seeds.global_seed()
    return None if global_seed is not None and seed in _drawn_seeds(global_seed) else seed


@functools.lru_cache(maxsize=1)
def _drawn_seeds(global_seed: int) -> frozenset[int]:
    """Returns the seeds that TensorFlow gives to eager operations without a seed of their own."""
    generator = random.Random(global_seed)
    return frozenset(generator.randint(0, 2**31 - 1) for _ in range(_MAX_DRAWN_SEEDS))


def _of_function(function: DatasetFunction, of_python: Callable[[Any], int]) -> int:
    owners = {id(c.handle): v for v in function.variables for c in variable_adapter.components(v)}
    captures = [
        _of_variable(owners[id(tensor)]) if id(tensor) in owners else _of_capture(tensor)
        for tensor in function.captures
    ]
    return stable_hash([_of_graph(function.graph, of_python), captures])


def _of_variable(variable: tf.Variable) -> int | None:
    return None if variables.is_random_state(variable) else checksum(variables.read([variable])[0])


def _of_capture(tensor: tf.Tensor) -> int:
    return _of_table(tensor) or checksum(tensor)


def _of_table(tensor: tf.Tensor) -> int | None:
    for key_type, value_type in _TABLE_TYPES if tensor.dtype == tf.resource else ():
        # A handle does not reveal whether it is a lookup table, nor of which types.
        with contextlib.suppress(tf.errors.OpError), tf.device("/CPU:0"):
            keys, values = tf.raw_ops.LookupTableExportV2(
                table_handle=tensor, Tkeys=key_type, Tvalues=value_type
            )
            order = np.argsort(keys.numpy())
            return stable_hash([checksum(keys.numpy()[order]), checksum(values.numpy()[order])])
    return None


def _of_graph(graph: tf.Graph, of_python: Callable[[Any], int], skips_paths: bool = False) -> int:
    """Hashes the operations by their position, because their names contain those of layers."""
    operations = graph.get_operations()
    positions = dict(zip(operations, itertools.count()))
    described: list[object] = [(positions[t.op], t.value_index) for t in graph.outputs]
    for operation in operations:
        inputs = [(positions[tensor.op], tensor.value_index) for tensor in operation.inputs]
        attributes = operation.node_def.attr
        if skips_paths and operation.type == "Const":
            if any(b"/" in text for text in attributes["value"].tensor.string_val):
                continue
        values = [
            (name, attributes[name].SerializeToString(deterministic=True))
            for name in sorted(attributes)
            if not (name in _NUMBERED or name.startswith("_") or _is_function(attributes[name]))
        ]
        called = [
            _of_graph(inner, of_python, skips_paths) for inner in subgraphs.called_by(operation)
        ]
        if "token" in attributes:
            called.append(of_python(subgraphs.python_function(operation)))
        described.append((operation.type, inputs, values, called))
    return stable_hash(described)


def _is_function(attribute: Any) -> bool:
    return attribute.HasField("func") or bool(attribute.list.func)
