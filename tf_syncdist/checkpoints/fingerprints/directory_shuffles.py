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
# A pipeline does not show where its seed came from. Smaller seeds than this are compared if both
# runs have one, which happens to drawn seeds in one of 100,000 restarts.
_CHOSEN_SEED_LIMIT = 3000
_SELECTIONS = ("Take", "Skip", "Shard")


class DirectoryShuffles:
    """The shuffles of one pipeline that only reorder a sorted list.

    Args:
        dataset: The pipeline.
        is_trained_on: Whether it matters which examples a later `take` or `skip` selects.

    Attributes:
        seeds: The seed of each such shuffle, by the ID of its node.
        has_random_split: Whether a seed that seems to be drawn decides which examples are used.
    """

    def __init__(self, dataset: tf.data.Dataset, is_trained_on: bool) -> None:
        self.seeds: dict[int, int] = {}
        self.has_random_split = False
        self._orders: dict[int, np.ndarray] = {}
        split = _split_nodes(dataset) if is_trained_on else set()
        for node in nodes.walk(dataset):
            if nodes.kind(node) != "Shuffle" or not nodes.has_explicit_seed(node):
                continue
            seed = nodes.seeds(node)[1]
            orders = _sorting_orders(node, seed) if 0 <= seed < _SEED_LIMIT else {}
            if orders and id(node) in split:
                self.has_random_split |= seed >= _CHOSEN_SEED_LIMIT
            elif orders and self._orders.keys().isdisjoint(orders):
                self.seeds[id(node)] = seed
                self._orders |= orders

    @property
    def chosen_seeds(self) -> list[int] | None:
        """The seeds; `None` if Keras may have drawn one."""
        seeds = list(self.seeds.values())
        return seeds if all(seed < _CHOSEN_SEED_LIMIT for seed in seeds) else None

    def unshuffled(self, tensor: tf.Tensor) -> tf.Tensor | np.ndarray:
        order = self._orders.get(id(tensor))
        return tensor if order is None else tensor.numpy()[order]


def _split_nodes(dataset: tf.data.Dataset) -> set[int]:
    """Returns the IDs of the nodes of which a pipeline uses only a part, chosen by position."""
    selected = [nodes.inputs(n)[0] for n in nodes.walk(dataset) if nodes.kind(n) in _SELECTIONS]
    finite = [node for node in selected if node.cardinality() != tf.data.INFINITE_CARDINALITY]
    return set(map(id, nodes.walk(*finite)))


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
