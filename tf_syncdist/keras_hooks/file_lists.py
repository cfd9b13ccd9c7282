"""Narrows a pipeline's lists of files to those that the running job had when it started."""

from collections.abc import Sequence

import numpy as np
import tensorflow as tf

from tf_syncdist.tf_internals.datasets import nodes


def name_hashes(dataset: tf.data.Dataset) -> list[np.ndarray]:
    """Returns, for each list of file names in a pipeline, a hash of each name."""
    return [_hashes(node) for node in lists_of_files(dataset)]


def lists_of_files(dataset: tf.data.Dataset) -> list[tf.data.Dataset]:
    return [node for node in _sliced(dataset) if _names(node) is not None]


def narrowed(dataset: tf.data.Dataset, wanted: Sequence[np.ndarray]) -> tf.data.Dataset | None:
    """Returns the pipeline over the files with the `wanted` hashes; `None` if it lacks some.

    The caller must check that the result equals the job's pipeline, because the script may have
    derived more from its files than their labels and the size of a shuffle buffer.
    """
    lists = lists_of_files(dataset)
    can_copy = all(nodes.can_copy(node) for node in nodes.walk(dataset) if nodes.inputs(node))
    if len(lists) != len(wanted) or not can_copy:
        return None
    rows_of_list = {}
    for node, hashes in zip(lists, wanted, strict=True):
        row_of = {value: row for row, value in enumerate(_hashes(node).tolist())}
        if not row_of.keys() >= set(hashes.tolist()):
            return None
        rows_of_list[id(node)] = [row_of[value] for value in hashes.tolist()]
    by_length = {int(node.cardinality()): rows_of_list[id(node)] for node in lists}
    replacements = {}
    for node in _sliced(dataset):
        # Labels are in a source of their own, as long as the list of their files.
        if rows := rows_of_list.get(id(node), by_length.get(int(node.cardinality()))):
            replacements[id(node)] = nodes.with_rows(node, rows)

    def resize_buffer(node: tf.data.Dataset) -> dict[str, tf.Tensor]:
        is_shuffle = nodes.kind(node) == "Shuffle"
        rows = by_length.get(nodes.argument(node, "buffer_size")) if is_shuffle else None
        return {"buffer_size": tf.constant(len(rows), tf.int64)} if rows else {}

    result = nodes.rewrite(nodes.replace(dataset, replacements), resize_buffer)
    return nodes.as_originals(result)


def _sliced(dataset: tf.data.Dataset) -> list[tf.data.Dataset]:
    """Returns the `from_tensor_slices` nodes with dense tensors."""
    return [
        node
        for node in nodes.walk(dataset)
        if nodes.kind(node) == "TensorSlice"
        and all(isinstance(spec, tf.TensorSpec) for spec in tf.nest.flatten(node.element_spec))
    ]


def _names(node: tf.data.Dataset) -> tf.Tensor | None:
    texts = (t for t in nodes.source_tensors(node) if t.dtype == tf.string and t.shape.rank == 1)
    return next(texts, None)


def _hashes(node: tf.data.Dataset) -> np.ndarray:
    with tf.device("/CPU:0"):
        return tf.strings.to_hash_bucket_fast(_names(node), 2**63 - 1).numpy()
