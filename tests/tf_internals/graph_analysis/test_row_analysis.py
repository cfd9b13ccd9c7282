"""Which functions of a batch are proven to treat each row by itself."""

import keras
import numpy as np
import pytest
import tensorflow as tf

from tf_syncdist.data.order.randomness import is_row_wise
from tf_syncdist.tf_internals.datasets import nodes

layers = keras.layers
# As many rows as every other axis has entries, so that a size cannot identify the batch axis.
IMAGES = np.random.default_rng(0).uniform(1, 9, (4, 4, 4, 3)).astype("float32")


def _size(x):
    return tf.shape(x)[0]


def _pixel(x):
    return x[:, 0, 0, 0]


@tf.function
def _inner_double(x):
    return 2 * x


@tf.function
def _inner_center(x):
    return x - tf.reduce_mean(x, 0)


def _asserted(x):
    with tf.control_dependencies([tf.debugging.assert_greater(_size(x), 1)]):
        return tf.identity(x)


ROW_WISE = {
    "arithmetic": lambda x: tf.sqrt(x / 255 + tf.constant([1.0, 2.0, 3.0])),
    "standardize": tf.image.per_image_standardization,
    "resize": lambda x: tf.image.resize(x, (2, 2)),
    "gray": lambda x: tf.reduce_mean(x, -1, keepdims=True),
    "flatten": lambda x: tf.reshape(x, (-1, 48)),
    "flatten_by_size": lambda x: tf.reshape(x, (_size(x), -1)),
    "index": lambda x: x[:, 1:, None, 0, ::-1],
    "ellipsis": lambda x: x[..., 0],
    "one_hot": lambda x: tf.one_hot(tf.cast(_pixel(x), tf.int32), 9),
    "look_up": lambda x: tf.gather(np.arange(90.0).reshape(9, 10), tf.cast(_pixel(x), tf.int32)),
    "ones": lambda x: tf.ones([_size(x), 2]) * _pixel(x)[:, None],
    "there_and_back": lambda x: tf.transpose(
        tf.cumsum(tf.transpose(x, [1, 2, 3, 0])), [3, 0, 1, 2]
    ),
    "stack": lambda x: tf.reduce_max(tf.stack([x, -x]), 0),
    "concatenate": lambda x: tf.concat(tf.unstack(x, axis=2), -1),
    "pad": lambda x: tf.pad(x, [[0, 0], [1, 1], [1, 1], [0, 0]]),
    "project": lambda x: x[:, 0, 0] @ tf.ones((3, 2)),
    "softmax": lambda x: tf.nn.softmax(x[:, 0, 0]),
    "inner_function": _inner_double,
    "condition": lambda x: tf.cond(tf.shape(x)[1] > 2, lambda: x + 1, lambda: x),
    "center_crop": layers.CenterCrop(2, 2),
    "normalization": layers.Normalization(mean=1.0, variance=4.0),
    "discretization": layers.Discretization([2.0, 5.0]),
}
RANDOM_ROW_WISE = {
    "noise": lambda x: x + tf.random.normal(tf.shape(x)),
    "flip": tf.image.random_flip_left_right,
    **{
        type(layer).__name__: lambda x, layer=layer: layer(x, training=True)
        for layer in (
            layers.RandomFlip(),
            layers.RandomRotation(0.1),
            layers.RandomZoom(0.1),
            layers.RandomTranslation(0.1, 0.1),
            layers.RandomBrightness(0.1),
            layers.RandomContrast(0.1),
            layers.GaussianNoise(0.1),
        )
    },
}
NOT_ROW_WISE = {
    "center": lambda x: x - tf.reduce_mean(x, 0),
    "scale_by_largest": lambda x: x / tf.reduce_max(x),
    "divide_by_size": lambda x: x / tf.cast(_size(x), tf.float32),
    "reverse": lambda x: x[::-1],
    "neighbours": lambda x: tf.roll(x, 1, 0),
    "first_row": lambda x: x + x[0],
    "drop_first": lambda x: x[1:],
    "positions": lambda x: tf.range(_size(x)),
    "running_sum": tf.cumsum,
    "softmax_over_rows": lambda x: tf.nn.softmax(_pixel(x)),
    "transpose": lambda x: tf.transpose(x, [1, 0, 2, 3]),
    "pairs": lambda x: _pixel(x)[:, None] - _pixel(x)[None],
    "broadcast_to_columns": lambda x: x[:, :, 0, 0] * _pixel(x),
    "constant_per_position": lambda x: _pixel(x) * tf.constant([1.0, 2.0, 3.0, 4.0]),
    "similarities": lambda x: tf.matmul(x[:, 0, 0], x[:, 0, 0], transpose_b=True),
    "regroup": lambda x: tf.reshape(x, (-1, 24)),
    "two_views": lambda x: tf.concat([x, -x], 0),
    "tile": lambda x: tf.tile(x, [2, 1, 1, 1]),
    "pad_rows": lambda x: tf.pad(_pixel(x), [[1, 0]]),
    "mask": lambda x: tf.boolean_mask(x, tf.math.is_finite(_pixel(x))),
    "gather_rows": lambda x: tf.gather(x, tf.cast(_pixel(x), tf.int32) % 2),
    "squeeze_all": lambda x: tf.squeeze(x[:, :1]),
    "sort": lambda x: tf.sort(_pixel(x)),
    "inner_function": _inner_center,
    "condition": lambda x: tf.cond(_size(x) > 2, lambda: x + 1, lambda: x),
    "assertion": _asserted,
    "python": lambda x: tf.ensure_shape(tf.numpy_function(np.copy, [x], x.dtype), x.shape),
    "one_draw_per_batch": lambda x: tf.image.random_brightness(x, 0.1),
    "draws_by_position": lambda x: x + tf.random.stateless_normal(tf.shape(x), [1, 2]),
    "shuffle": tf.random.shuffle,
    "mix_up": lambda x, layer=layers.MixUp(): layer(x, training=True),  # noqa: B008
}


def _traced(function):
    call = tf.autograph.experimental.do_not_convert(lambda x: function(x))
    return nodes.functions(tf.data.Dataset.from_tensor_slices(IMAGES).batch(4).map(call))[0]


@pytest.mark.parametrize("name", ROW_WISE)
def test_a_row_wise_function_is_recognized_and_gives_the_same_rows(name):
    function = _traced(ROW_WISE[name])
    assert is_row_wise(function)
    pieces = [function(tf.constant(rows)) for rows in (IMAGES[:1], IMAGES[1:])]
    np.testing.assert_allclose(np.concatenate(pieces), function(tf.constant(IMAGES)), atol=1e-5)


@pytest.mark.parametrize("name", RANDOM_ROW_WISE)
def test_augmentation_that_draws_for_each_row_is_recognized(name):
    assert is_row_wise(_traced(RANDOM_ROW_WISE[name]))


@pytest.mark.parametrize("name", NOT_ROW_WISE)
def test_a_function_that_depends_on_other_rows_is_not(name):
    assert not is_row_wise(_traced(NOT_ROW_WISE[name]))


@pytest.mark.parametrize(
    ("feature", "expected"),
    [
        (tf.io.FixedLenFeature([2], tf.int64), True),
        (tf.io.FixedLenSequenceFeature([], tf.int64, allow_missing=True), False),
        (tf.io.VarLenFeature(tf.int64), False),
    ],
)
def test_parsing_is_row_wise_unless_it_pads_to_the_longest_row(feature, expected):
    records = tf.data.Dataset.from_tensor_slices([b""]).batch(4)
    parsed = records.map(lambda batch: tf.io.parse_example(batch, {"a": feature}))
    assert is_row_wise(nodes.functions(parsed)[0]) is expected
