"""Takes random training steps on several devices or workers, and compares each with plain Keras.

A step is a loss, perhaps with a regularizer and with a loss that a layer adds; in a `train_step`
with one or two optimizers, in `compute_loss`, or given to `compile`. To try many of them:

    PYTHONPATH=. python tests/multi_worker/programs/loss_steps.py \
        '{"directory": "/tmp", "first": 0, "count": 1000, "devices": 2}'

Under the launcher, further arguments are "xla", "float16" and "backup_workers".
"""

import contextlib
import io
from collections.abc import Callable, Collection
from typing import Any, NamedTuple

import keras
import numpy as np
import task
import tensorflow as tf

# Devices have parts of different sizes, unless they divide the rows.
ROWS, OUTPUTS = task.ARGUMENTS.get("rows", 12), 3
DEVICES = task.ARGUMENTS.get("devices", 1)
XLA, FLOAT16 = (task.ARGUMENTS.get(name, False) for name in ("xla", "float16"))
(cpu,) = tf.config.list_physical_devices("CPU")
tf.config.set_logical_device_configuration(cpu, [tf.config.LogicalDeviceConfiguration()] * DEVICES)
strategy = task.sync_replicas(print_report=False)

random = np.random.default_rng(0)
X = random.normal(size=(ROWS, 4)).astype("float32")
Y = random.normal(size=(ROWS, OUTPUTS)).astype("float32")
if task.ARGUMENTS.get("backup_workers"):
    # So it makes no difference whose parts are in time.
    PARTS = strategy.num_replicas_in_sync
    X, Y = (np.tile(values[: ROWS // PARTS], (PARTS, 1)) for values in (X, Y))
# On a busy machine, TensorFlow may wait a minute for the thread that tunes a dataset.
UNTUNED = tf.data.Options()
UNTUNED.autotune.enabled = False
BATCH = tf.data.Dataset.from_tensors((X, Y)).with_options(UNTUNED)


def each(y: Any, p: Any) -> Any:
    return tf.reduce_mean(tf.square(y - p), 1)


def size(p: Any) -> Any:
    return tf.cast(tf.shape(p)[0], p.dtype)


def replicas() -> int:
    return tf.distribute.get_strategy().num_replicas_in_sync


BEFORE = strategy.num_replicas_in_sync
GLOBAL_BATCH_SIZE = 4 * BEFORE


def of_update(share: Any) -> Any:
    """Returns what was computed from the number of replicas; plain Keras has one."""
    return share if tf.distribute.get_strategy() is strategy else 1


@tf.function
def decorated(y: Any, p: Any) -> Any:
    return tf.reduce_sum(each(y, p))


def finite(y: Any, p: Any) -> Any:
    loss = tf.reduce_sum(each(y, p)) / ROWS
    return tf.where(tf.math.is_finite(loss), loss, 0.0)


def pairs(y: Any, p: Any) -> Any:
    scores = tf.matmul(y, p, transpose_b=True)
    labels = tf.range(tf.shape(y)[0])
    return tf.reduce_mean(tf.nn.sparse_softmax_cross_entropy_with_logits(labels, scores))


def weighted(y: Any, p: Any) -> Any:
    weights = 1 + tf.cast(y[:, 0] > 0, p.dtype)
    return tf.reduce_sum(each(y, p) * weights / tf.reduce_sum(weights))


Losses = dict[str, Callable[[Any, Any], Any]]
FOLLOWS: Losses = {
    "mean": lambda y, p: tf.reduce_mean(tf.square(y - p)),
    "sum of means over rows": lambda y, p: tf.reduce_sum(tf.reduce_mean(tf.square(y - p), 0)),
    "sum / rows": lambda y, p: tf.reduce_sum(each(y, p)) / p.shape[0],
    "sum / tf.shape": lambda y, p: tf.reduce_sum(each(y, p)) / size(p),
    "sum(each / tf.shape)": lambda y, p: tf.reduce_sum(each(y, p) / size(p)),
    "l2_loss / tf.shape": lambda y, p: tf.nn.l2_loss(y - p) / size(p),
    "product": lambda y, p: tf.tensordot(each(y, p), tf.fill([p.shape[0]], 1 / p.shape[0]), 1),
    "decorated / tf.shape": lambda y, p: decorated(y, p) / size(p),
    "mean of a Keras loss": lambda y, p: tf.reduce_mean(keras.losses.huber(y, p)),
    "sum": lambda y, p: tf.reduce_sum(each(y, p)),
    "sum / batch size": lambda y, p: tf.reduce_sum(each(y, p)) / ROWS,
    "l2_loss": lambda y, p: 0.1 * tf.nn.l2_loss(y - p),
    "einsum": lambda y, p: tf.einsum("ij,ij->", y - p, y - p) / ROWS,
    "mean of sums over rows": lambda y, p: tf.reduce_mean(tf.reduce_sum((y - p) ** 2, 0)) / ROWS,
    "decorated": lambda y, p: decorated(y, p) / ROWS,
    "where(finite, sum)": finite,
    "each / batch size": lambda y, p: each(y, p) / ROWS,
    "mean / replicas": lambda y, p: tf.reduce_mean(each(y, p)) / replicas(),
    "mean / replicas of before": lambda y, p: tf.reduce_mean(each(y, p)) / of_update(BEFORE),
    "share of before * mean": lambda y, p: of_update(1 / BEFORE) * tf.reduce_mean(each(y, p)),
    "compute_average_loss": lambda y, p: tf.nn.compute_average_loss(
        each(y, p), global_batch_size=ROWS
    ),
    "sum / batch size of before": lambda y, p: tf.reduce_sum(each(y, p)) / GLOBAL_BATCH_SIZE,
    "Keras loss": lambda y, p: keras.losses.MeanSquaredError()(y, p),
    "Keras loss, sum": lambda y, p: keras.losses.MeanSquaredError("sum")(y, p) / ROWS,
}
OTHERS: Losses = {
    "root of mean": lambda y, p: tf.sqrt(tf.reduce_mean(each(y, p))),
    "Dice": lambda y, p: 1 - 2 * tf.reduce_sum(abs(y * p)) / tf.reduce_sum(y * y + p * p),
    "weights that add up to 1": weighted,
    "pairs": pairs,
    "largest": lambda y, p: tf.reduce_max(each(y, p)),
}
REGULARIZERS: dict[str, Callable[[keras.Model], Any] | None] = {
    "none": None,
    "sum(losses)": lambda model: sum(model.losses),
    "of its own": lambda model: 0.1 * tf.reduce_sum(tf.square(model.trainable_variables[0])),
    "l2_loss": lambda model: 0.1 * tf.nn.l2_loss(model.trainable_variables[0]),
    "scaled for replicas": lambda model: tf.nn.scale_regularization_loss(
        tf.nn.l2_loss(model.trainable_variables[0])
    ),
}
# Of a loss, a regularizer, and a number that is learnt.
TOGETHER: dict[str, Callable[[Any, Any, Any], Any]] = {
    "a + b": lambda a, b, _: a + b,
    "(a + b) / 3": lambda a, b, _: (a + b) / 3,
    "0.5 * a - (-b) + 1": lambda a, b, _: 0.5 * a - (-b) + 1,
    "sum(stack)": lambda a, b, _: tf.reduce_sum(tf.stack([tf.reduce_sum(a), tf.reduce_sum(b)])),
    "where(finite)": lambda a, b, _: tf.where(tf.math.is_finite(a + b), a + b, tf.zeros_like(a)),
    "learnt * (a + b)": lambda a, b, w: tf.exp(-w) * (a + b) + w,
    "a / learnt + b": lambda a, b, w: a / (1 + tf.exp(w)) + b,
}
ADDED: dict[str, Callable[[Any], Any] | None] = {
    "none": None,
    "mean": lambda p: 0.1 * tf.reduce_mean(tf.square(p)),
    "sum / batch size": lambda p: 0.1 * tf.reduce_sum(tf.square(p)) / ROWS,
    "each / batch size": lambda p: 0.1 * tf.reduce_mean(tf.square(p), 1) / ROWS,
}


class Form(NamedTuple):
    """What a step is made of, by the names above."""

    place: str
    losses: tuple[str, str]
    regularizer: str
    together: str
    added: str
    kernel: str | None
    optimizers: int
    tapes: int
    method: str
    eagerly: bool


def form_of(seed: int) -> Form:
    draw = np.random.default_rng(seed)

    def one_of(options: Collection) -> Any:
        return list(options)[draw.integers(len(options))]

    place = one_of(("train_step", "train_step", "compute_loss", "compile"))
    # Rarely one that does not follow from the parts, or hardly a step would have an exact answer.
    first, second = (one_of(OTHERS if draw.random() < 0.1 else FOLLOWS) for _ in range(2))
    return Form(
        place,
        (first, second),
        one_of(REGULARIZERS),
        one_of(TOGETHER),
        one_of(ADDED),
        one_of((None, "l2")),
        one_of((1, 1, 2)) if place == "train_step" else 1,
        one_of((1, 2)),
        one_of(("fit", "train_on_batch")),
        draw.random() < 0.15 and not XLA,
    )


class Adds(keras.layers.Layer):
    """Adds a loss of its own."""

    def __init__(self, added: Callable[[Any], Any]) -> None:
        super().__init__()
        self.added = added

    def call(self, values: Any) -> Any:
        self.add_loss(self.added(values))
        return values


class Own(keras.Sequential):
    """Learns as a form says."""

    form: Form
    second: keras.optimizers.Optimizer

    def loss_of(self, number: int, y: Any, p: Any) -> Any:
        loss = (FOLLOWS | OTHERS)[self.form.losses[number]](y, p)
        regularizer = REGULARIZERS[self.form.regularizer]
        if regularizer is None:
            return loss
        learnt = self.trainable_variables[-1][0]
        return TOGETHER[self.form.together](loss, regularizer(self), learnt)


class OwnStep(Own):
    """With a `train_step` of its own."""

    def train_step(self, data: Any) -> dict[str, Any]:
        x, y = data[:2]
        variables, losses, scaled, tapes = self.trainable_variables, [], [], []
        for number in range(self.form.optimizers):
            if number < self.form.tapes:
                with tf.GradientTape(persistent=True) as tape:
                    p = self(x, training=True)
                    if self.form.tapes == 1 and self.form.optimizers == 2:
                        losses = [self.loss_of(n, y, p) for n in range(2)]
                    else:
                        losses.append(self.loss_of(number, y, p))
                    scaled += map(self.optimizer.scale_loss, losses[len(scaled) :])
            tapes.append(tape)
        parts = [variables] if self.form.optimizers == 1 else [variables[:2], variables[2:]]
        found = [t.gradient(v, of) for t, v, of in zip(tapes, scaled, parts, strict=True)]
        optimizers = (self.optimizer, self.second)
        for optimizer, gradients, of in zip(optimizers, found, parts, strict=False):
            optimizer.apply_gradients(zip(gradients, of, strict=True))
        return {"shown": tf.reduce_sum(losses[0])}


class OwnLoss(Own):
    """With a `compute_loss` of its own."""

    def compute_loss(
        self,
        x: Any = None,
        y: Any = None,
        y_pred: Any = None,
        sample_weight: Any = None,
        training: bool = True,
    ) -> Any:
        return self.loss_of(0, y, y_pred)


def new_optimizer() -> keras.optimizers.Optimizer:
    inner = keras.optimizers.SGD(0.05)
    return keras.optimizers.LossScaleOptimizer(inner, initial_scale=64.0) if FLOAT16 else inner


def train(form: Form) -> tuple[np.ndarray, np.ndarray, float]:
    """Returns the weights before and after one step, and what it has shown."""
    keras.utils.set_random_seed(1)
    kind = {"train_step": OwnStep, "compute_loss": OwnLoss, "compile": keras.Sequential}
    dtype = "mixed_float16" if FLOAT16 else None
    hidden = keras.layers.Dense(5, "tanh", kernel_regularizer=form.kernel, dtype=dtype)
    layers = [keras.Input((4,)), hidden]
    added = ADDED[form.added]
    layers += [] if added is None else [Adds(added)]
    model = kind[form.place]([*layers, keras.layers.Dense(OUTPUTS)])
    model.form, model.second = form, new_optimizer()
    loss = (FOLLOWS | OTHERS)[form.losses[0]] if form.place == "compile" else None
    compiles = XLA and not form.eagerly
    model.compile(new_optimizer(), loss, run_eagerly=form.eagerly, jit_compile=compiles)
    before = weights_of(model)
    if form.method == "train_on_batch":
        shown = [*model.train_on_batch(X, Y, return_dict=True).values()]
    else:
        (shown, *_) = model.fit(BATCH, shuffle=False, verbose=0).history.values()
    return before, weights_of(model), shown[0]


def weights_of(model: keras.Model) -> np.ndarray:
    return np.concatenate([np.ravel(w) for w in model.get_weights()])


# The first is said of every mean here, since this program asks how many replicas there are. The
# others are about speed.
SAID = ("is taken for a mean over the examples", "not compiled by XLA", "executes the whole")
# A job refuses to train a model that is of no strategy.
ALONE = contextlib.nullcontext
if strategy.num_workers > 1:
    ALONE = tf.distribute.OneDeviceStrategy("/cpu:0").scope
TOLERANCE = 1e-2 if FLOAT16 else 1e-3


def verdict(form: Form) -> str:
    try:
        with ALONE():
            # So it takes a tenth of the time.
            before, plain, shown = train(form._replace(method="train_on_batch", eagerly=True))
    except Exception:  # noqa: BLE001 - such as a gradient of None
        return "no step"
    said = io.StringIO()
    if strategy.num_workers > 1:
        strategy._controller._said.clear()
    with contextlib.redirect_stderr(said), strategy.scope():
        _, found, displayed = train(form)
    is_same = np.linalg.norm(found - plain) <= TOLERANCE * np.linalg.norm(plain - before)
    notices = [line for line in said.getvalue().splitlines() if "tf_syncdist:" in line]
    if any(all(text not in line for text in SAID) for line in notices):
        return "told"
    if not is_same:
        return f"wrong by {np.linalg.norm(found - plain) / np.linalg.norm(plain - before):.3g}"
    is_shown = np.isclose(shown, displayed, rtol=TOLERANCE)
    return "right" if is_shown else f"{shown}, shown as {displayed}"


def main() -> None:
    first, count = task.ARGUMENTS["first"], task.ARGUMENTS["count"]
    found = {}
    for seed in range(first, first + count):
        form = form_of(seed)
        found[seed] = verdict(form)
        if found[seed] not in ("no step", "right", "told") and strategy.is_chief:
            print(seed, found[seed], form, flush=True)
    task.write(strategy.worker_index, found)
    print({v: [*found.values()].count(v) for v in ("right", "told", "no step")}, flush=True)


main()
