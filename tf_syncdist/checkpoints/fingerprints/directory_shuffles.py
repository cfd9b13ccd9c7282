"""Undoes the shuffling of Keras' `*_dataset_from_directory` and `timeseries_dataset_from_array`.

Without a seed, these functions draw one. They shuffle a sorted list of files or positions with it,
and pass it to `Dataset.shuffle`. So the pipeline holds other tensors in each run, although it has
the same examples. It is recognized by the fact that undoing that seed's permutation sorts the list.
"""

import itertools

import numpy as np
import tensorflow as tf

from tf_syncdist.tf_internals.datasets import nodes

# Keras draws its seeds below this number.
_SEED_LIMIT = 10**6
_SELECTIONS = ("Take", "Skip", "Shard")


class DirectoryShuffles:
    """The shuffles of one pipeline that only reorder a sorted list.

    A shuffle is left alone if a later `take`, `skip` or `shard` selects examples by their position.
    """

    def __init__(self, dataset: tf.data.Dataset) -> None:
        self._orders: dict[int, np.ndarray] = {}
        split = set(map(id, split_nodes(dataset)))
        for node in nodes.walk(dataset):
            if nodes.kind(node) != "Shuffle" or id(node) in split:
                continue
            seed = nodes.seeds(node)[1]
            if nodes.has_explicit_seed(node) and 0 <= seed < _SEED_LIMIT:
                self._orders = _sorting_orders(node, seed) | self._orders

    def unshuffled(self, tensor: tf.Tensor) -> tf.Tensor | np.ndarray:
        order = self._orders.get(id(tensor))
        return tensor if order is None else tensor.numpy()[order]


def split_nodes(dataset: tf.data.Dataset) -> list[tf.data.Dataset]:
    """Returns the nodes of which a pipeline uses only a part, chosen by position."""
    selected = [nodes.inputs(n)[0] for n in nodes.walk(dataset) if nodes.kind(n) in _SELECTIONS]
    finite = [node for node in selected if node.cardinality() != tf.data.INFINITE_CARDINALITY]
    return list(nodes.walk(*finite))


def _sorting_orders(shuffle: tf.data.Dataset, seed: int) -> dict[int, np.ndarray]:
    """Returns, by the ID of each tensor that `seed` has shuffled, the indices that undo it."""
    sources = list(nodes.walk(shuffle))
    sliced, whole = (
        [t for node in sources if nodes.kind(node) == kind for t in nodes.source_tensors(node)]
        for kind in ("TensorSlice", "Tensor")
    )
    if sliced and sliced[0].dtype == tf.string and sliced[0].shape.rank == 1:
        order = _inverse_permutation(seed, len(sliced[0]))
        if _is_listing(sliced[0].numpy()[order]):
            return {id(tensor): order for tensor in sliced if len(tensor) == len(order)}
    for positions in whole:
        if positions.dtype.is_integer and positions.shape.rank == 1:
            order = _inverse_permutation(seed, len(positions))
            if np.all(np.diff(positions.numpy()[order]) > 0):
                return {id(positions): order}
    return {}


def _inverse_permutation(seed: int, length: int) -> np.ndarray:
    return np.argsort(np.random.RandomState(seed).permutation(length))


def _is_listing(paths: np.ndarray) -> bool:
    """Returns whether the files of each folder are adjacent and sorted."""
    folders = set()
    for folder, group in itertools.groupby(paths, lambda path: path.rpartition(b"/")[0]):
        if not folder or folder in folders or (files := list(group)) != sorted(files):
            return False
        folders.add(folder)
    return True
