"""What stands for the outputs of layers in a trial: numbers that follow from each example."""

from typing import Any

import numpy as np
import tensorflow as tf

# Of an example, as a layer returns them.
_MOST_VALUES = 2**22
# Its multiples are spread evenly behind the point.
_GOLDEN = 0.618034


class StandIns:
    """Makes values of which each row follows from the rows that a layer is given, in any order.

    All that is known of a row is one number, its *key*. A layer that is given a stand-in takes over
    the key of that, so the hundreds of layers in a row that no loss looks at are never computed.

    Args:
        length: In place of lengths that are not known.
    """

    def __init__(self, length: int) -> None:
        self._length = length
        # By their identities: tensors, their keys, and what tells stand-ins with one key apart.
        self._known: dict[int, tuple[tf.Tensor, tf.Tensor, float]] = {}
        self._spread: dict[tuple, tf.Tensor] = {}
        self._layers: dict[int, int] = {}

    def of(self, layer: object, given: list[tf.Tensor], spec: Any, number: int) -> tf.Tensor:
        """Returns values between 0.1 and 0.9, or 0 and 1, for one of the outputs of a layer."""
        shape = tuple(self._length if d is None else d for d in spec.shape[1:])
        if np.prod(shape) > _MOST_VALUES:
            raise ValueError("it has too many outputs to be tried out")
        found = [self._key_of(v) for v in given if v.shape[0] == given[0].shape[0]]
        keys = list({id(key): key for _, key, _ in found}.values())
        key = keys[0] if len(keys) == 1 else tf.add_n(keys)
        place = self._layers.setdefault(id(layer), len(self._layers))
        offset = (sum(o for *_, o in found) * 1.3 + _GOLDEN * place + 0.37 * number + 0.1) % 1
        # Each operation takes a millisecond to trace, and more by Python's operators.
        values = tf.raw_ops.AddV2(x=self._spread_over(key, shape), y=offset)
        values = tf.raw_ops.AddV2(x=tf.raw_ops.FloorMod(x=values, y=0.8), y=0.1)
        dtype = tf.as_dtype(spec.dtype)
        made = tf.cast(values if dtype.is_floating else 2 * values, dtype)
        self._known[id(made)] = made, key, offset
        return made

    def _key_of(self, value: tf.Tensor) -> tuple[tf.Tensor, tf.Tensor, float]:
        if id(value) not in self._known:
            numbers = value
            if value.dtype == tf.string:
                numbers = tf.strings.to_hash_bucket_fast(value, 100)
            mean = tf.reduce_mean(tf.cast(numbers, tf.float32), range(1, value.shape.rank))
            self._known[id(value)] = value, 7.31 * mean, 0.0
        return self._known[id(value)]

    def _spread_over(self, key: tf.Tensor, shape: tuple[int, ...]) -> tf.Tensor:
        """Returns for each row values of a shape, which differ from one another."""
        if (id(key), shape) not in self._spread:
            axes = np.ix_(*((_GOLDEN + n) * np.arange(size) for n, size in enumerate(shape, 1)))
            rows = tf.reshape(
                key, [-1 if key.shape[0] is None else key.shape[0], *[1] * len(shape)]
            )
            for axis in axes:
                rows = tf.raw_ops.AddV2(x=rows, y=(axis % 0.8).astype(np.float32))
            self._spread[id(key), shape] = rows
        return self._spread[id(key), shape]
