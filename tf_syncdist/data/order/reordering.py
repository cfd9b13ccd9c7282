"""Rebuilds an in-memory input with its examples in the order of another worker's hashes."""

from collections.abc import Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.data.batches import example_hashes
from tf_syncdist.tf_internals.datasets import nodes


def reordered_arrays(arrays: Any, wanted: np.ndarray) -> Any:
    """Returns a nest of arrays in the wanted order; `None` if it has other examples."""
    leaves = [leaf for leaf in keras.tree.flatten(arrays) if leaf is not None]
    rows = _rows(example_hashes.columns_of_arrays(leaves), wanted)

    def take(array: Any) -> Any:
        if array is None:
            return None
        with tf.device("/CPU:0"):
            return tf.gather(array, rows) if tf.is_tensor(array) else array.take(rows, axis=0)

    return None if rows is None else keras.tree.map_structure(take, arrays)


def reordered_pipeline(
    dataset: tf.data.Dataset, wanted: Sequence[np.ndarray]
) -> tf.data.Dataset | None:
    """Returns a pipeline whose sources have the wanted orders; `None` if that is impossible."""
    tables, pipeline = example_hashes.tables_of(dataset), list(nodes.walk(dataset))
    # A cache may hold the previous order, and another source may correspond to it.
    can_rebuild = all(
        nodes.can_copy(node) and nodes.kind(node) not in nodes.CACHES
        if nodes.inputs(node)
        else nodes.kind(node) == "TensorSlice"
        for node in pipeline
    )
    if not can_rebuild or len(tables) != len(wanted):
        return None
    replacements: dict[int, tf.data.Dataset] = {}
    for table, hashes in zip(tables, wanted, strict=True):
        rows = _rows(example_hashes.columns_of_table(table), hashes)
        if rows is None:
            return None
        replacements |= {id(node): nodes.with_rows(node, rows.tolist()) for node in table}
    return nodes.as_originals(nodes.replace(dataset, replacements))


def _rows(columns: example_hashes.Columns, wanted: np.ndarray) -> np.ndarray | None:
    """Returns the indices that give `columns` the wanted hashes; `None` if there are none."""
    own = example_hashes.of_columns(columns, is_exact=True)
    if own.shape != wanted.shape:
        return None
    rows = np.empty(len(own), np.int64)
    rows[np.argsort(wanted, kind="stable")] = np.argsort(own, kind="stable")
    return rows if np.array_equal(own[rows], wanted) else None
