"""Hashes a tf.data pipeline: its transformations, their traced functions, and its tensors."""

import contextlib
import functools
import itertools
from collections.abc import Callable, Iterator
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.checkpoints.fingerprints.array_hashes import checksum
from tf_syncdist.checkpoints.fingerprints.directory_shuffles import DirectoryShuffles, split_nodes
from tf_syncdist.checkpoints.fit_results.call_identity import describe_input
from tf_syncdist.hashing import stable_hash
from tf_syncdist.tf_internals import subgraphs, variable_adapter, variables
from tf_syncdist.tf_internals.datasets import nodes
from tf_syncdist.tf_internals.datasets.functions import DatasetFunction

# These attributes hold names that TensorFlow numbers within a process, or seeds.
_NUMBERED = {"token", "metadata", "shared_name", "container", "config_proto", "seed", "seed2"}
_TABLE_TYPES = ((tf.string, tf.int64), (tf.int64, tf.int64), (tf.int64, tf.string))


def digest(
    dataset: tf.data.Dataset, of_python: Callable[[Any], int], of_array: Callable[[Any], object]
) -> int:
    """Returns the hash of a pipeline, without `cache`, `prefetch` and `num_parallel_calls`.

    Args:
        dataset: The pipeline.
        of_python: Hashes the Python functions that it calls, and the strings in its functions.
        of_array: Describes its tensors.
    """
    return _of_pipeline(dataset, of_array, functools.partial(_of_function, of_python=of_python))


def outline(dataset: tf.data.Dataset) -> int:
    """Returns a hash of a pipeline that survives moving its files and rounding its tensors."""

    def of_tensor(tensor: Any) -> object:
        is_argument = not len(tensor.shape) and tensor.dtype != tf.string
        return checksum(tensor) if is_argument else describe_input(tensor)

    def of_python(value: Any) -> int:
        return stable_hash(t for t in value if b"/" not in t) if isinstance(value, list) else 0

    def of_function(function: DatasetFunction) -> int:
        graph = _of_graph(function.graph, of_python)
        return stable_hash([graph, *map(of_tensor, function.captures)])

    return _of_pipeline(dataset, of_tensor, of_function)


def of_split(dataset: tf.data.Dataset) -> int:
    """Hashes the seeds that decide which examples a pipeline selects; 0 if it uses all."""
    split = split_nodes(dataset)
    fixed = [n for n in split if nodes.kind(n) == "Shuffle" and not nodes.reshuffles(n)]
    return stable_hash(map(nodes.seeds, fixed)) if split else 0


def explicit_seeds(dataset: tf.data.Dataset) -> list[int]:
    """Returns the arguments `seed` of a pipeline's shuffles, which Keras may have drawn."""
    shuffles = (node for node in nodes.walk(dataset) if nodes.kind(node) in ("Shuffle", "Random"))
    return [nodes.seeds(node)[1] for node in shuffles if nodes.has_explicit_seed(node)]


def tables(dataset: tf.data.Dataset) -> Iterator[int]:
    """Yields a hash of each lookup table that a pipeline's functions read."""
    for function in (one for node in nodes.walk(dataset) for one in nodes.functions(node)):
        yield from filter(None, map(_of_table, function.captures))


def _of_pipeline(
    dataset: tf.data.Dataset,
    of_tensor: Callable[[Any], object],
    of_function: Callable[[DatasetFunction], int],
) -> int:
    shuffles = DirectoryShuffles(dataset)

    def of_setting(value: Any) -> object:
        return of_tensor(shuffles.unshuffled(value)) if isinstance(value, tf.Tensor) else value

    found: dict[int, int] = {}
    for node in nodes.walk(dataset):
        kind, held = nodes.kind(node), dict(nodes.settings(node))
        sources = [found[id(source)] for source in nodes.inputs(node)]
        if kind in ("Prefetch", *nodes.CACHES):
            found[id(node)] = sources[0]
            continue
        if kind in (*nodes.MAPS, *nodes.BATCHES):
            kind, held = nodes.without_parallelism(kind, held)
        settings = [(name, [*map(of_setting, values)]) for name, values in held.items()]
        functions = [*map(of_function, nodes.functions(node))]
        found[id(node)] = stable_hash([kind, node.element_spec, sources, settings, functions])
    return stable_hash([found[id(dataset)], of_split(dataset)])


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


def _of_graph(graph: tf.Graph, of_python: Callable[[Any], int]) -> int:
    """Hashes the operations by their position, because their names contain those of layers."""
    operations = graph.get_operations()
    positions = dict(zip(operations, itertools.count()))
    described: list[object] = [(positions[t.op], t.value_index) for t in graph.outputs]
    for operation in operations:
        inputs = [(positions[tensor.op], tensor.value_index) for tensor in operation.inputs]
        attributes = operation.node_def.attr
        if operation.type == "Const" and (texts := attributes["value"].tensor.string_val):
            described.append(of_python([*texts]))
            continue
        values = [
            (name, attributes[name].SerializeToString(deterministic=True))
            for name in sorted(attributes)
            if not (name in _NUMBERED or name.startswith("_") or _is_function(attributes[name]))
        ]
        called = [_of_graph(inner, of_python) for inner in subgraphs.called_by(operation)]
        if "token" in attributes:
            called.append(of_python(subgraphs.python_function(operation)))
        described.append((operation.type, inputs, values, called))
    return stable_hash(described)


def _is_function(attribute: Any) -> bool:
    return attribute.HasField("func") or bool(attribute.list.func)
