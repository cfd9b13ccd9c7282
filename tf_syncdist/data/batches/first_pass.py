"""Marks a first pass that is shorter than the later ones; see `sources/trial_split.py`."""

import tensorflow as tf

from tf_syncdist.tf_internals.datasets import nodes

_SHORTER = "_tf_syncdist_is_shorter_pass"


def shorter_first_pass(first: tf.data.Dataset, later: tf.data.Dataset) -> tf.data.Dataset:
    """Concatenates a part of a pass and the later passes, so that a resume can skip the former."""
    marked = first.with_options(tf.data.Options())
    vars(marked)[_SHORTER] = True
    # Only the input of a `repeat` is measured.
    return marked.repeat(1).concatenate(later)


def first_pass_of(concatenation: tf.data.Dataset) -> tf.data.Dataset | None:
    """Returns the `first` of `shorter_first_pass`; `None` for any other concatenation."""
    first = nodes.inputs(concatenation)[0]
    return nodes.inputs(first)[0] if nodes.kind(first) == "Repeat" and is_shorter(first) else None


def is_shorter(dataset: tf.data.Dataset) -> bool:
    """Returns whether a pipeline reads such a first pass."""
    return any(_SHORTER in vars(node) for node in nodes.walk(dataset))
