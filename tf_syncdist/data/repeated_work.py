"""Finds and names the transformations that every worker applies to all of the input."""

from collections.abc import Callable, Iterable

import tensorflow as tf

from tf_syncdist.data.division.deferral import maps_before_buffers
from tf_syncdist.data.order.randomness import nodes_of_batches
from tf_syncdist.data.sources.record_files import reads_records
from tf_syncdist.tf_internals.datasets import nodes

# The transformations that run a function for each element, with the names of their methods.
_WORK = {
    **dict.fromkeys(nodes.MAPS, "map"),
    **dict.fromkeys(nodes.INTERLEAVES, "interleave"),
    "Filter": "filter",
    "FlatMap": "flat_map",
}
# The transformations that can keep earlier ones from being divided.
_BARRIERS = {
    **dict.fromkeys(nodes.CACHES, "cache"),
    **{kind: name for kind, name in _WORK.items() if kind not in nodes.MAPS},
    **{kind: kind.lower() for kind in ("Scan", "Snapshot", "Unbatch", "Unique", "Window")},
    "DirectedInterleave": "sample_from_datasets",
    "GroupByWindow": "group_by_window",
    "IgnoreErrors": "ignore_errors",
    "PaddedBatch": "padded_batch",
    "TakeWhile": "take_while",
}


def among(script: tf.data.Dataset, common: Iterable[tf.data.Dataset]) -> dict[int, str]:
    """Describes the script's nodes that do work and are, or have copies, in `common`; by id."""
    pipeline, origins = list(nodes.walk(script)), {id(nodes.origin(node)) for node in common}
    helpers = {
        id(below)
        for node in pipeline
        if _runs_generator(node) or nodes.kind(node) == "DirectedInterleave"
        for below in nodes.walk(nodes.inputs(node)[0])
    }
    places = _places(script)
    return {
        id(node): _describe(node, places[id(node)])
        for node in pipeline
        if nodes.kind(node) in _WORK and id(node) in origins and id(node) not in helpers
    }


def in_slices(script: tf.data.Dataset, divided: tf.data.Dataset) -> dict[int, str]:
    """The same for what `division/` has left undivided, given the elements read so far."""
    found, early = among(script, nodes.walk(divided)), maps_before_buffers(divided)
    for node in nodes.walk(script):
        if any(function in early for function in nodes.functions(node)):
            found[id(node)] = _describe(node, " for records that are too large for a later buffer")
    return found


def before_filled_caches(
    script: tf.data.Dataset, is_filled: Callable[[tf.data.Dataset], bool]
) -> set[int]:
    """Returns the ids of the nodes whose results the script has cached before training."""
    caches = [node for node in nodes.walk(script) if nodes.kind(node) in nodes.CACHES]
    return set(map(id, nodes.walk(*filter(is_filled, caches))))


def _places(script: tf.data.Dataset) -> dict[int, str]:
    """Locates each node relative to the next barrier, or else to `batch`."""
    pipeline, of_batches = list(nodes.walk(script)), nodes_of_batches(script)
    barriers: dict[int, str] = {}
    for node in reversed(pipeline):
        if name := _BARRIERS.get(nodes.kind(node)) or barriers.get(id(node)):
            barriers.update({id(source): name for source in nodes.inputs(node)})
    places = {id(node): " on batches" if id(node) in of_batches else "" for node in pipeline}
    return places | {key: f" before `{name}`" for key, name in barriers.items()}


def _describe(node: tf.data.Dataset, place: str) -> str:
    if _runs_generator(node):
        return "the generator"
    if reads_records(node):
        return "the reader of the record files"
    return f"`{_WORK[nodes.kind(node)]}({nodes.function_name(node)})`{place}"


def _runs_generator(node: tf.data.Dataset) -> bool:
    return any(function.runs_generator for function in nodes.functions(node))
