"""Describes the training input or the validation input of a call as `Data`."""

import contextlib
from typing import Any

import keras
import tensorflow as tf

from tf_syncdist.checkpoints.experiment import Data, Examples
from tf_syncdist.checkpoints.fingerprints import pipeline_graphs
from tf_syncdist.checkpoints.fingerprints.python_values import ValueWalk
from tf_syncdist.checkpoints.fit_results import call_identity
from tf_syncdist.data import sharding
from tf_syncdist.data.call_input import sketch_of_input
from tf_syncdist.hashing import stable_hash
from tf_syncdist.proto import tf_syncdist_pb2 as pb


def describe(
    name: str, given: Any, validation_split: float = 0.0, sketch: pb.ExampleSketch | None = None
) -> tuple[Data, ValueWalk]:
    """Returns the description of an input, and the walk that has found the values in its code.

    Args:
        name: The phrase for the input.
        given: A dataset, or a nest of arrays.
        validation_split: The argument of `fit`.
        sketch: The summary of its examples, if the caller has one.
    """
    walk = ValueWalk(is_data=True)
    hashes, moved = _hashes(name, given, walk), {}
    if walk.has_paths:
        moved = _hashes(name, given, walk.without_folders())
    leaves = [leaf for leaf in keras.tree.flatten(given) if leaf is not None]
    dataset = next((leaf for leaf in leaves if isinstance(leaf, tf.data.Dataset)), None)
    examples, outline, seeds = Examples(), 0, []
    split = stable_hash([validation_split]) if validation_split else 0
    # As in `ValueWalk`, no object of the script may keep it from training.
    with contextlib.suppress(Exception):
        if dataset is not None:
            split, seeds = (
                pipeline_graphs.of_split(dataset),
                pipeline_graphs.explicit_seeds(dataset),
            )
        sketch = sketch or sketch_of_input(leaves)
        # A pipeline may shuffle its examples before it selects some.
        positions = [*sketch.positions] if dataset is None else []
        examples = Examples(
            sketch.count, sketch.sum, sketch.sequence, [*sketch.smallest], positions
        )
        outline = stable_hash(map(_outline_of, leaves))
    is_per_worker = dataset is not None and sharding.is_per_worker(dataset)
    order = stable_hash([examples.sequence, seeds, walk.orders])
    arrays = sorted(walk.with_arrays)
    return Data(examples, hashes, moved, outline, split, order, is_per_worker, arrays), walk


def _hashes(name: str, given: Any, walk: ValueWalk) -> dict[str, int]:
    digest, apart = walk.digest(given), walk.with_numbers | walk.with_seeds
    return {name: digest} | {key: one for key, one in walk.values.items() if key not in apart}


def _outline_of(leaf: Any) -> object:
    if isinstance(leaf, tf.data.Dataset):
        return pipeline_graphs.outline(leaf)
    return call_identity.describe_input(leaf)
