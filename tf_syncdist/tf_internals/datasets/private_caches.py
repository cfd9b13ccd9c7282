"""Caches one worker's part of a dataset apart from the script's `cache`, which others may read."""

import tensorflow as tf

from tf_syncdist.tf_internals.datasets import nodes, resources

# The script's node keeps the latest private cache, so that the next `fit` finds it filled.
_ATTRIBUTE = "_tf_syncdist_private_cache"


def copy_cache(cache: tf.data.Dataset, source: tf.data.Dataset, name: str) -> tf.data.Dataset:
    """Applies a `cache` to a part of its input. `name` must identify that part."""
    if nodes.kind(cache) == "FileCache":
        filename = f"{_filename(cache)}.{name}"
        # A killed worker leaves its lock behind, and no other worker uses this name.
        if tf.io.gfile.exists(lock := f"{filename}_0.lockfile"):
            tf.io.gfile.remove(lock)
        return nodes.copy(cache, [source], filename=tf.constant(filename))
    last_name, store = vars(cache).get(_ATTRIBUTE, (None, None))
    if name != last_name:
        store = resources.MemoryCache()
        vars(cache)[_ATTRIBUTE] = (name, store)
    return nodes.copy(cache, [source], store=store)


def has_private_copy(cache: tf.data.Dataset) -> bool:
    return _ATTRIBUTE in vars(cache)


def is_filled(cache: tf.data.Dataset) -> bool:
    """Returns whether the script's own cache holds a complete pass."""
    if nodes.kind(cache) == "FileCache":
        return bool(tf.io.gfile.exists(f"{_filename(cache)}.index"))
    handle = resources.handle_of(cache)
    return handle is not None and resources.is_filled(handle)


def is_read_from_memory(cache: tf.data.Dataset) -> bool:
    """Returns whether training finds a complete pass in a cache, or in its private copy."""
    if has_private_copy(cache):
        return resources.is_filled(vars(cache)[_ATTRIBUTE][1].handle)
    return nodes.kind(cache) == "Cache" and is_filled(cache)


def without_caches(dataset: tf.data.Dataset) -> tf.data.Dataset:
    """Returns a pipeline that can be abandoned without leaving a cache partly filled."""
    copies: dict[int, tf.data.Dataset] = {}
    for node in nodes.walk(dataset):
        if nodes.kind(node) in nodes.CACHES and not is_filled(node):
            copies[id(node)] = nodes.replace(nodes.inputs(node)[0], copies)
    return nodes.replace(dataset, copies)


def _filename(cache: tf.data.Dataset) -> str:
    return str(tf.compat.as_str(tf.get_static_value(cache._filename)))
