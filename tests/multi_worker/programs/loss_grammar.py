"""The pieces from which `loss_steps.py` draws training steps."""

from typing import NamedTuple

import keras
import numpy as np
import tensorflow as tf

# The divisor of summed losses. It is a constant of the program, whatever the batch size is.
BATCH_SIZE = 12
OUTPUTS = 3
# Labels with these values are missing.
IGNORED = -100.0


class ReplicaNumbers:
    """Numbers that the program has computed from `num_replicas_in_sync` before training."""

    count = 1
    global_batch_size = BATCH_SIZE


def before(number):
    """Returns a number that depends on the replica count; one process has one replica."""
    return number if replicas() > 1 else 1


def replicas():
    return tf.distribute.get_strategy().num_replicas_in_sync


def errors(y, p):
    return tf.reduce_mean(tf.square(y - p), 1)


def size(p):
    return tf.cast(tf.shape(p)[0], p.dtype)


@tf.function
def decorated(y, p):
    return tf.reduce_sum(errors(y, p))


@tf.function
def decorated_root(y, p):
    return tf.sqrt(tf.reduce_mean(errors(y, p)))


def finite(y, p):
    loss = tf.reduce_sum(errors(y, p)) / BATCH_SIZE
    return tf.where(tf.math.is_finite(loss), loss, 0.0)


def pairs(y, p):
    scores = tf.matmul(y, p, transpose_b=True)
    labels = tf.range(tf.shape(y)[0])
    return tf.reduce_mean(tf.nn.sparse_softmax_cross_entropy_with_logits(labels, scores))


def weighted(y, p):
    weights = 1 + tf.cast(y[:, 0] > 0, p.dtype)
    return tf.reduce_sum(errors(y, p) * weights / tf.reduce_sum(weights))


def with_missing(y, marker):
    """Replaces most labels, so that the parts of a batch have different numbers of valid ones."""
    return tf.where(y > 0.6, y, marker)


def ignoring(y, p):
    y = with_missing(y, IGNORED)
    valid = tf.not_equal(y, IGNORED)
    total = tf.reduce_sum(tf.square(tf.where(valid, y, p) - p))
    return total / tf.maximum(tf.reduce_sum(tf.cast(valid, p.dtype)), 1.0)


def ignoring_nan(y, p):
    y = with_missing(y, np.nan)
    weights = tf.cast(~tf.math.is_nan(y), p.dtype)
    weights /= tf.reduce_mean(weights) + 1e-6
    return tf.reduce_mean(weights * tf.square(tf.where(weights > 0, y, p) - p))


def selected(y, p):
    return tf.reduce_mean(tf.square(tf.boolean_mask(y, y > 0.6) - tf.boolean_mask(p, y > 0.6)))


def selected_rows(y, p):
    rows = tf.where(y[:, 0] > 0.3)
    chosen = tf.gather_nd(errors(y, p), rows)
    return tf.reduce_sum(chosen) / tf.cast(tf.size(chosen) + 1, p.dtype)


def guarded(y, p):
    valid = tf.cast(y > 0.6, p.dtype)
    total, count = tf.reduce_sum(valid * tf.square(y - p)), tf.reduce_sum(valid)
    return tf.cond(count > 0, lambda: total / count, lambda: 0.0 * total)


def counted(y, p):
    hard = tf.abs(y - p) > 1
    count = tf.cast(tf.math.count_nonzero(hard), p.dtype)
    return tf.reduce_sum(tf.where(hard, tf.abs(y - p), 0.0)) / (count + 1)


def keras_ignore_class(y, p):
    labels = tf.where(y[:, 0] > 0, tf.argmax(y, 1), 255)
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=True, ignore_class=255)
    return loss(labels, p)


def correlation(y, p):
    y, p = y - tf.reduce_mean(y, 0), p - tf.reduce_mean(p, 0)
    norms = tf.sqrt(tf.reduce_sum(y * y, 0) * tf.reduce_sum(p * p, 0))
    return 1 - tf.reduce_mean(tf.reduce_sum(y * p, 0) / norms)


def covariance(y, p):
    centered = p - tf.reduce_mean(p, 0, keepdims=True)
    matrix = tf.matmul(centered, centered, transpose_a=True) / (size(p) - 1)
    return tf.reduce_sum(tf.square(matrix - tf.eye(OUTPUTS)))


def large_dice(y, p):
    """Has 1.5 MB of outputs for each example, which is too much to gather."""
    y, p = (tf.tile(tf.sigmoid(v)[:, :, None], [1, 1, 2**17]) for v in (4 * y, p))
    y, p = (tf.cast(v, tf.float64) for v in (y, p))
    return tf.cast(1 - 2 * tf.reduce_sum(y * p) / tf.reduce_sum(y + p), tf.float32)


def real_and_fake(y, p):
    logits = tf.concat([p, p * y], 0)
    labels = tf.concat([tf.ones_like(p), tf.zeros(tf.shape(p))], 0)
    return tf.reduce_sum(tf.nn.sigmoid_cross_entropy_with_logits(labels, logits)) / BATCH_SIZE


def chosen_action(y, p):
    actions = tf.argmax(y, 1, output_type=tf.int32)
    values = tf.gather_nd(p, tf.stack([tf.range(tf.shape(p)[0]), actions], 1))
    return tf.reduce_sum(tf.square(values - 1)) / BATCH_SIZE


def worst_group(y, p):
    return tf.reduce_max(tf.math.unsorted_segment_mean(errors(y, p), tf.argmax(y, 1), OUTPUTS))


def flattened(y, p):
    y, p = tf.reshape(y, [-1]), tf.reshape(p, [-1])
    return tf.norm(y - p) / tf.cast(tf.size(p), p.dtype)


def hardest(y, p):
    return tf.reduce_mean(tf.math.top_k(errors(y, p), 2).values)


# Losses that need at most all-reduces of batch reductions.
LOSSES = {
    "mean": lambda y, p: tf.reduce_mean(tf.square(y - p)),
    "sum of means over rows": lambda y, p: tf.reduce_sum(tf.reduce_mean(tf.square(y - p), 0)),
    "sum / rows": lambda y, p: tf.reduce_sum(errors(y, p)) / p.shape[0],
    "sum / tf.shape": lambda y, p: tf.reduce_sum(errors(y, p)) / size(p),
    "sum(each / tf.shape)": lambda y, p: tf.reduce_sum(errors(y, p) / size(p)),
    "l2_loss / tf.shape": lambda y, p: tf.nn.l2_loss(y - p) / size(p),
    "product": lambda y, p: tf.tensordot(errors(y, p), tf.fill([p.shape[0]], 1 / p.shape[0]), 1),
    "decorated / tf.shape": lambda y, p: decorated(y, p) / size(p),
    "mean of a Keras loss": lambda y, p: tf.reduce_mean(keras.losses.huber(y, p)),
    "sum": lambda y, p: tf.reduce_sum(errors(y, p)),
    "sum / batch size": lambda y, p: tf.reduce_sum(errors(y, p)) / BATCH_SIZE,
    "l2_loss": lambda y, p: 0.1 * tf.nn.l2_loss(y - p),
    "einsum": lambda y, p: tf.einsum("ij,ij->", y - p, y - p) / BATCH_SIZE,
    "mean of sums over rows": lambda y, p: tf.reduce_mean(tf.reduce_sum((y - p) ** 2, 0)) / 12,
    "decorated": lambda y, p: decorated(y, p) / BATCH_SIZE,
    "where(finite, sum)": finite,
    "each / batch size": lambda y, p: errors(y, p) / BATCH_SIZE,
    "mean / replicas": lambda y, p: tf.reduce_mean(errors(y, p)) / replicas(),
    "mean * (1.0 / replicas)": lambda y, p: tf.reduce_mean(errors(y, p)) * (1.0 / replicas()),
    "mean / earlier count": lambda y, p: (
        tf.reduce_mean(errors(y, p)) / before(ReplicaNumbers.count)
    ),
    "earlier share * mean": lambda y, p: (
        before(1 / ReplicaNumbers.count) * tf.reduce_mean(errors(y, p))
    ),
    "compute_average_loss": lambda y, p: tf.nn.compute_average_loss(
        errors(y, p), global_batch_size=BATCH_SIZE
    ),
    "compute_average_loss, no size": lambda y, p: tf.nn.compute_average_loss(errors(y, p)),
    "sum / earlier batch size": lambda y, p: (
        tf.reduce_sum(errors(y, p)) / ReplicaNumbers.global_batch_size
    ),
    "Keras loss": lambda y, p: keras.losses.MeanSquaredError()(y, p),
    "Keras loss, sum": lambda y, p: keras.losses.MeanSquaredError("sum")(y, p) / BATCH_SIZE,
    "Keras loss, by weights": lambda y, p: keras.losses.MeanSquaredError("mean_with_sample_weight")(
        y, p, tf.exp(y[:, 0])
    ),
    "Keras Dice": lambda y, p: keras.losses.Dice()(tf.sigmoid(4 * y), tf.sigmoid(p)),
    "Keras ignore_class": keras_ignore_class,
    "root of mean": lambda y, p: tf.sqrt(tf.reduce_mean(errors(y, p))),
    "decorated root": decorated_root,
    "Dice": lambda y, p: 1 - 2 * tf.reduce_sum(abs(y * p)) / tf.reduce_sum(y * y + p * p),
    "large Dice": large_dice,
    "weights that add up to 1": weighted,
    "largest": lambda y, p: tf.reduce_max(errors(y, p)),
    "logsumexp": lambda y, p: tf.reduce_logsumexp(errors(y, p)),
    "ignores -100": ignoring,
    "ignores NaN": ignoring_nan,
    "boolean_mask": selected,
    "selected rows": selected_rows,
    "cond(count > 0)": guarded,
    "count_nonzero": counted,
    "summed hinge": lambda y, p: tf.reduce_mean(errors(y, p)) + tf.reduce_sum(tf.nn.relu(-p - 0.5)),
    "free bits": lambda y, p: tf.reduce_sum(tf.maximum(tf.reduce_mean(tf.square(y - p), 0), 1.2)),
    "standard deviation": lambda y, p: tf.math.reduce_std(y - p),
    "correlation": correlation,
    "covariance": covariance,
    "real and fake": real_and_fake,
    "chosen action": chosen_action,
    "norm / size": flattened,
    "worst group": worst_group,
}
# Losses that need the rows of the global batch, which only those of `compile` are given.
WHOLE_BATCH_LOSSES = {"pairs": pairs, "hardest examples": hardest}

REGULARIZERS = {
    "none": None,
    "sum(losses)": lambda model: sum(tf.reduce_sum(loss) for loss in [0.0, *model.losses]),
    "squares": lambda model: 0.1 * tf.reduce_sum(tf.square(model.trainable_variables[0])),
    "l2_loss": lambda model: 0.1 * tf.nn.l2_loss(model.trainable_variables[0]),
    "scaled for replicas": lambda model: tf.nn.scale_regularization_loss(
        tf.nn.l2_loss(model.trainable_variables[0])
    ),
}
# Functions of a loss, a regularizer, a trained number and the number of the step.
COMBINATIONS = {
    "a + b": lambda a, b, w, t: a + b,
    "(a + b) / 3": lambda a, b, w, t: (a + b) / 3,
    "0.5 * a - (-b) + 1": lambda a, b, w, t: 0.5 * a - (-b) + 1,
    "sum(stack)": lambda a, b, w, t: tf.reduce_sum(tf.stack([tf.reduce_sum(a), tf.reduce_sum(b)])),
    "where(finite)": lambda a, b, w, t: tf.where(tf.math.is_finite(a + b), a + b, tf.zeros_like(a)),
    "trained * (a + b)": lambda a, b, w, t: tf.exp(-w) * (a + b) + w,
    "a / trained + b": lambda a, b, w, t: a / (1 + tf.exp(w)) + b,
    "warm-up": lambda a, b, w, t: tf.minimum(1.0, t / 2) * a + b,
    "switched on": lambda a, b, w, t: tf.cond(t > 0, lambda: a + b, lambda: 0.5 * a),
}
ADDED_LOSSES = {
    "none": None,
    "mean": lambda h: 0.1 * tf.reduce_mean(tf.square(h)),
    "sum / batch size": lambda h: 0.1 * tf.reduce_sum(tf.square(h)) / BATCH_SIZE,
    "each / batch size": lambda h: 0.1 * tf.reduce_mean(tf.square(h), 1) / BATCH_SIZE,
    "sparsity": lambda h: tf.reduce_sum(tf.square(tf.reduce_mean(h, 0) - 0.1)),
}
GRADIENT_CHANGES = {
    "none": lambda gradients, variables: gradients,
    "halved": lambda gradients, variables: [0.5 * g for g in gradients],
    "global norm": lambda gradients, variables: tf.clip_by_global_norm(gradients, 0.05)[0],
    "by value": lambda gradients, variables: [tf.clip_by_value(g, -0.02, 0.02) for g in gradients],
    "normalized": lambda gradients, variables: [g / (tf.norm(g) + 0.01) for g in gradients],
    "projected": lambda gradients, variables: [
        g - v * tf.reduce_sum(g * v) / (tf.reduce_sum(v * v) + 1)
        for g, v in zip(gradients, variables, strict=True)
    ],
}


class Form(NamedTuple):
    """A step, by the names above."""

    place: str
    losses: tuple[str, str]
    regularizer: str
    combination: str
    added: str
    layer_regularizer: str | None
    gradients: str
    optimizers: int
    tapes: int
    method: str
    eagerly: bool


def draw_form(seed):
    random = np.random.default_rng(seed)

    def one_of(options):
        return list(options)[random.integers(len(options))]

    place = one_of(("train_step", "train_step", "compute_loss", "compile"))
    is_own_step = place == "train_step"
    return Form(
        place,
        (one_of(LOSSES | WHOLE_BATCH_LOSSES), one_of(LOSSES | WHOLE_BATCH_LOSSES)),
        one_of(REGULARIZERS),
        one_of(COMBINATIONS),
        one_of(ADDED_LOSSES),
        one_of((None, "kernel_regularizer", "activity_regularizer")),
        one_of(("none", *GRADIENT_CHANGES)) if is_own_step else "none",
        one_of((1, 1, 2)) if is_own_step else 1,
        one_of((1, 2)),
        one_of(("fit", "train_on_batch", "train_on_batch")),
        random.random() < 0.25,
    )
