"""The state that a dataset holds in TensorFlow's runtime: seed generators and in-memory caches.

`shuffle`, `Dataset.random` and `cache` each create a resource. Another dataset can share it if it
is given the resource's handle, which is how tf.data's own optimizer preserves state. TensorFlow
reveals the handle only in the serialized dataset, which also contains all of its data. So the
handle is recorded when the dataset is created: resources are numbered consecutively, and a resource
that is created between two tiny datasets has the number between theirs.

This module is loaded together with TensorFlow, so it must not import Keras.
"""

import functools
from collections.abc import Callable
from typing import Any

import numpy as np
import tensorflow as tf
from tensorflow.core.framework import tensor_pb2

from tf_syncdist.tf_internals.early_adapter import DATASET_OPS, EXPERIMENTAL_DATASET_OPS
from tf_syncdist.tf_internals.patching import Patch

Seeds = tuple[int, int]

_SCALAR_INT64 = {"output_types": [tf.int64], "output_shapes": [[]]}
# Another thread's pipeline may create a resource at the same moment.
_MAX_ATTEMPTS = 5
# Limits the search for a generator's position to about two seconds.
_MAX_POSITION = 2**16

# The helper datasets below are too small to gain from tf.data's graph rewrites and threads.
_UNOPTIMIZED = tf.data.Options()
_UNOPTIMIZED.autotune.enabled = False
_UNOPTIMIZED.experimental_optimization.apply_default_optimizations = False


def record_handles() -> None:
    """Makes TensorFlow record the resource handle of every shuffle and cache from now on."""
    for patch in PATCHES:
        patch.install()


def handle_of(dataset: tf.data.Dataset) -> tf.Tensor | None:
    """Returns the handle of a dataset's resource, or `None` if it was not recorded."""
    return getattr(tf.data.experimental.to_variant(dataset), "tf_syncdist_handle", None)


def share_handle(original: tf.data.Dataset, copy: tf.data.Dataset) -> None:
    """Records that a copy of a dataset uses the original's resource."""
    if (handle := handle_of(original)) is not None:
        tf.data.experimental.to_variant(copy).tf_syncdist_handle = handle


def _create_and_record(
    create_tiny: Callable[[], tf.Tensor], create: Callable[..., tf.Tensor], *args: Any, **kw: Any
) -> tf.Tensor:
    if not tf.executing_eagerly():
        return create(*args, **kw)
    for _ in range(_MAX_ATTEMPTS):
        before, variant, after = create_tiny(), create(*args, **kw), create_tiny()
        handle = _handle_between(_serialized_handle(before), _serialized_handle(after))
        if handle is not None:
            variant.tf_syncdist_handle = handle
            break
    return variant


def _serialized_handle(variant: tf.Tensor) -> tensor_pb2.TensorProto:
    # Policy 1 ignores external state.
    text = tf.raw_ops.DatasetToGraphV2(input_dataset=variant, external_state_policy=1).numpy()
    nodes = tf.compat.v1.GraphDef.FromString(text).node
    constants = (node.attr["value"].tensor for node in nodes if node.op == "Const")
    return next(constant for constant in constants if constant.resource_handle_val)


def _handle_between(
    before: tensor_pb2.TensorProto, after: tensor_pb2.TensorProto
) -> tf.Tensor | None:
    prefix, _, first = before.resource_handle_val[0].name.rpartition("_")
    if after.resource_handle_val[0].name != f"{prefix}_{int(first) + 2}":
        return None
    before.resource_handle_val[0].name = f"{prefix}_{int(first) + 1}"
    return _parsed(before)


def _parsed(handle: tensor_pb2.TensorProto) -> tf.Tensor:
    with tf.device("/CPU:0"):
        return tf.io.parse_tensor(handle.SerializeToString(), tf.resource)


def _one_element() -> tf.Tensor:
    return tf.raw_ops.RangeDataset(start=0, stop=1, step=1, **_SCALAR_INT64)


def _tiny_shuffle() -> tf.Tensor:
    return tf.raw_ops.ShuffleDatasetV3(
        input_dataset=_one_element(),
        buffer_size=1,
        seed=1,
        seed2=1,
        seed_generator=tf.raw_ops.DummySeedGenerator(),
        **_SCALAR_INT64,
    )


def _tiny_cache(source: tf.Tensor | None = None, handle: tf.Tensor | None = None) -> tf.Tensor:
    return tf.raw_ops.CacheDatasetV2(
        input_dataset=_one_element() if source is None else source,
        filename="",
        cache=tf.raw_ops.DummyMemoryCache() if handle is None else handle,
        **_SCALAR_INT64,
    )


def _random(seeds: Seeds = (1, 1), handle: tf.Tensor | None = None) -> tf.Tensor:
    return tf.raw_ops.RandomDatasetV2(
        seed=seeds[0],
        seed2=seeds[1],
        seed_generator=tf.raw_ops.DummySeedGenerator() if handle is None else handle,
        rerandomize_each_iteration=True,
        **_SCALAR_INT64,
    )


PATCHES = [
    Patch(
        module,
        name,
        functools.partial(_create_and_record, create_tiny),
        "A dataset does not reveal the handle of its generator or cache, which a copy must share.",
    )
    for module, name, create_tiny in (
        (DATASET_OPS, "shuffle_dataset_v3", _tiny_shuffle),
        (DATASET_OPS, "cache_dataset_v2", _tiny_cache),
        (EXPERIMENTAL_DATASET_OPS, "random_dataset_v2", _random),
    )
]


def _as_dataset(variant: tf.Tensor) -> tf.data.Dataset:
    dataset = tf.data.experimental.from_variant(variant, tf.TensorSpec((), tf.int64))
    return dataset.with_options(_UNOPTIMIZED)


class ShuffleGenerator:
    """The generator from which each new iterator over a `shuffle` draws the seeds of its order.

    Its *position* is the number of iterators that have drawn from it.

    Args:
        seeds: The seeds that the generator started with.
        handle: The handle of an existing generator. By default, a new one is created.
    """

    def __init__(self, seeds: Seeds, handle: tf.Tensor | None = None) -> None:
        self.seeds = seeds
        # A new resource lives as long as the dataset that created it.
        self._variant = _random(seeds, handle)
        self.handle = _parsed(_serialized_handle(self._variant)) if handle is None else handle
        self._advanced = 0 if handle is None else None

    def twin(self) -> ShuffleGenerator | None:
        """Copies a new generator that only `advance` has moved; `None` for an existing one."""
        if self._advanced is None:
            return None
        twin = ShuffleGenerator(self.seeds)
        twin.advance(self._advanced)
        return twin

    def advance(self, count: int) -> None:
        """Moves the position forward, as `count` new iterators would."""
        if count > 0:
            self._draw(count)
            self._advanced = None if self._advanced is None else self._advanced + count

    def take_position(self) -> int | None:
        """Returns how many draws this generator has made, at the cost of one more draw.

        The count is found by replaying a copy from its seeds. It is `None` above `_MAX_POSITION`.
        """
        (drawn,) = self._draw(1)
        twin, searched, count = ShuffleGenerator(self.seeds), 0, 64
        while searched < _MAX_POSITION:
            (matches,) = np.nonzero(twin._draw(count) == drawn)
            if matches.size:
                return searched + int(matches[0])
            searched += count
            count = searched
        return None

    def _draw(self, count: int) -> np.ndarray:
        """Returns a 64-bit number that identifies each of the next `count` draws."""
        pairs = _as_dataset(self._variant).take(2).repeat(count).batch(2 * count)
        return next(iter(pairs)).numpy().astype(np.uint32).view(np.uint64)


class MemoryCache:
    """A new in-memory cache, which lives as long as this object."""

    def __init__(self) -> None:
        with tf.device("/CPU:0"):
            self._variant = _tiny_cache()
        self.handle = _parsed(_serialized_handle(self._variant))


def is_filled(cache: tf.Tensor) -> bool:
    """Returns whether the in-memory cache with this handle holds a complete pass."""
    # An iterator over a cache starts an iterator over the cache's input only if it has to fill it.
    witness = ShuffleGenerator((1, 1))
    iter(_as_dataset(_tiny_cache(_random(witness.seeds, witness.handle), cache)))
    return witness.take_position() == 0
