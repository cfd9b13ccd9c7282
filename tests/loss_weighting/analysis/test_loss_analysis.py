"""What the analysis plans for a step: which communication it costs, and when it has a doubt."""

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import layers, ops

import tf_syncdist
from tf_syncdist.loss_weighting import planning
from tf_syncdist.loss_weighting.analysis.plan import Treatment

X, Y = tf.TensorSpec((6, 4)), tf.TensorSpec((6, 3))
SEEDS = keras.random.SeedGenerator(1)


@pytest.fixture(scope="module")
def strategy():
    strategy = tf_syncdist.SyncReplicasStrategy(print_report=False)
    yield strategy
    strategy.close()


@pytest.fixture
def analyze(strategy, monkeypatch):
    """Returns a function that plans a model's step for two replicas, and returns all messages."""
    tracer = strategy.extended.tracer

    def plan(build, loss=None, batch=(X, Y), **options):
        warnings = []
        monkeypatch.setattr(tracer, "say", warnings.append)
        with strategy.scope():
            model = build()
            model.compile("sgd", loss, **options)
            model.make_train_function()
        with tf.Graph().as_default():
            planned = planning.plan_of(tracer, model, "train", model.train_step, batch, 2, 12)
        return planned.plan, [*warnings, *filter(None, [planned.doubt])]

    return plan


def dense(*middle, kind=keras.Sequential):
    return lambda: kind([keras.Input((4,)), layers.Dense(3), *(make() for make in middle)])


def treatments(plan):
    edits = (edit.treatment for group in plan.edits.values() for edit in group)
    return sorted(treatment.name for treatment in edits if treatment is not Treatment.RESCALE)


def own_step(loss, change=lambda gradients: gradients):
    class Model(keras.Sequential):
        def train_step(self, data):
            x, y = data
            with tf.GradientTape() as tape:
                value = loss(y, self(x, training=True))
            gradients = change(tape.gradient(value, self.trainable_variables))
            self.optimizer.apply(gradients, self.trainable_variables)
            return {"loss": value}

    return dense(kind=Model)


def mse(y, p):
    return tf.reduce_mean(tf.square(y - p))


def group_means(y, p):
    groups = tf.argmax(y, 1)
    return tf.reduce_max(tf.math.unsorted_segment_mean(tf.square(y - p), groups, 3))


def test_sums_by_group_are_all_reduced(analyze):
    plan, warnings = analyze(own_step(group_means))
    assert set(treatments(plan)) == {"ALL_REDUCE"} and not warnings


def test_summed_gradients_may_be_divided_by_a_batch_size_that_counts_the_replicas(analyze):
    def divided(gradients):
        return [g / (6 * tf.distribute.get_strategy().num_replicas_in_sync) for g in gradients]

    plan, warnings = analyze(own_step(lambda y, p: tf.reduce_sum(tf.square(y - p)), divided))
    assert not plan.update_factors
    assert len(warnings) == 1 and "assumed to be the global batch size" in warnings[0]
    plan, warnings = analyze(own_step(mse, divided))
    assert plan.update_factors and not warnings


def test_keras_one_hot_keeps_examples_apart(analyze):
    plan, warnings = analyze(own_step(lambda y, p: mse(ops.one_hot(ops.argmax(y, 1), 3), p)))
    assert not plan.positions and not warnings


def test_a_batch_size_may_be_a_whole_shape(analyze):
    plan, warnings = analyze(own_step(lambda y, p: mse(tf.ones(tf.shape(p)[0]), p[:, 0])))
    assert not plan.positions and not warnings


MEANS = """BinaryCrossentropy BinaryFocalCrossentropy CategoricalCrossentropy CategoricalHinge
    CategoricalFocalCrossentropy CosineSimilarity Huber KLDivergence LogCosh MeanAbsoluteError
    MeanAbsolutePercentageError MeanSquaredError MeanSquaredLogarithmicError Poisson
    """.split()


@pytest.mark.parametrize("name", MEANS)
def test_a_mean_loss_of_keras_changes_nothing(analyze, name):
    plan, warnings = analyze(dense(), getattr(keras.losses, name)(), metrics=["mae"])
    assert not (plan.positions or plan.gathers or plan.all_reduces_in_step or warnings)


@pytest.mark.parametrize("from_logits", [True, False])
@pytest.mark.parametrize(
    ("labels", "weights"), [((6,), ()), ((6, 1), ()), ((6,), (tf.TensorSpec((6,)),))]
)
def test_sparse_labels_and_sample_weights_change_nothing(analyze, labels, weights, from_logits):
    loss = keras.losses.SparseCategoricalCrossentropy(from_logits=from_logits)
    batch = (X, tf.TensorSpec(labels, tf.int64), *weights)
    plan, warnings = analyze(dense(), loss, batch, metrics=["accuracy"])
    assert not (plan.positions or plan.gathers or warnings)


def test_a_sum_needs_no_communication(analyze):
    plan, warnings = analyze(dense(), lambda y, p: mse(y, p) + tf.reduce_sum(tf.nn.relu(-p)))
    assert plan.edits and not (treatments(plan) or plan.all_reduces_in_step or warnings)


def test_dice_of_large_images_all_reduces_one_scalar(analyze):
    shape = (2048, 2048, 1)
    batch = (tf.TensorSpec((2, *shape)),) * 2
    plan, warnings = analyze(
        lambda: keras.Sequential([keras.Input(shape), layers.Dense(1)]), "dice", batch
    )
    assert treatments(plan) == ["ALL_REDUCE"] and not (plan.gathers or warnings)


def test_the_count_of_a_mask_can_be_exchanged_ahead_of_xla(analyze):
    def build():
        tokens = keras.Input((None,), dtype="int32")
        embedded = layers.Embedding(9, 4, mask_zero=True)(tokens)
        return keras.Model(tokens, layers.Dense(9, "softmax")(embedded))

    batch = (tf.TensorSpec((6, None), tf.int32),) * 2
    plan, warnings = analyze(build, "sparse_categorical_crossentropy", batch)
    assert treatments(plan) == ["ALL_REDUCE"] and not (plan.all_reduces_in_step or warnings)


def ranking(y, p):
    return tf.reduce_mean(tf.cumsum(tf.square(y - p), axis=0))


def in_python(y, p):
    return mse(tf.ensure_shape(tf.numpy_function(np.tanh, [y], tf.float32), y.shape), p)


def in_pairs(y, p):
    return mse(tf.reshape(y, [-1, 2, 3])[:, 0], tf.reshape(p, [-1, 2, 3])[:, 1])


def misaligned(y, p):
    return mse(tf.boolean_mask(p, y[:, 0] > 0), tf.boolean_mask(p, y[:, 1] > 0))


def broadcast(y, p):
    return mse(y[:, 0], p[:, :1])


OF_WHOLE_BATCH = [
    (ranking, "Cumsum"),
    (in_python, "PyFunc"),
    (in_pairs, "Reshape"),
    (misaligned, "Sub"),
    (broadcast, "Sub"),
]


@pytest.mark.parametrize("loss", [loss for loss, _ in OF_WHOLE_BATCH] + [keras.losses.Circle()])
def test_any_other_loss_of_compile_gets_the_global_batch(analyze, loss):
    labels = tf.TensorSpec((6,)) if isinstance(loss, keras.Loss) else Y
    plan, warnings = analyze(dense(), loss, (X, labels))
    assert plan.gathers and not warnings


@pytest.mark.parametrize(("loss", "operation"), OF_WHOLE_BATCH)
def test_in_a_custom_step_the_doubt_names_the_operation_and_line(analyze, loss, operation):
    _, (warning,) = analyze(own_step(loss))
    assert f"the operation {operation} at {__file__}:" in warning and "gather_batch" in warning


def test_examples_that_are_too_large_to_gather_are_doubted(analyze):
    shape = (1024, 1024, 1)
    batch = (tf.TensorSpec((2, *shape)),) * 2
    plan, (warning,) = analyze(
        lambda: keras.Sequential([keras.Input(shape), layers.Dense(1)]), ranking, batch
    )
    assert "Cumsum" in warning and "1 MiB" in warning and not plan.gathers


def test_a_step_that_cannot_be_traced_is_doubted_with_its_error(analyze):
    _, (warning,) = analyze(own_step(lambda y, p: mse(y.numpy(), p)))
    assert "cannot be traced" in warning and "numpy" in warning


class Centers(layers.Layer):
    def call(self, x):
        return x - ops.mean(x, axis=0)


class Compares(layers.Layer):
    def call(self, x):
        return ops.softmax(x @ ops.transpose(x)) @ x


class AddsTotal(layers.Layer):
    def call(self, x):
        return x + ops.tensordot(x, x, 2)


class ComparesGroups(layers.Layer):
    def call(self, x):
        variance = ops.var(ops.reshape(x, (2, -1, 3)), axis=0)
        return x + ops.tile(variance, (2, 1))


class SplitsViews(layers.Layer):
    def call(self, x):
        return ops.mean(ops.reshape(ops.concatenate([x, -x]), (2, -1, 3)) ** 2, axis=0)


class Unlisted(layers.Layer):
    def call(self, x):
        return tf.map_fn(tf.sort, x) + tf.math.zeta(x, x)


class Attention(layers.Layer):
    def build(self, shape):
        self.project = layers.Dense(6)
        self.query = self.add_weight(shape=(1, 1, 6))

    def call(self, x):
        batch = ops.shape(x)[0]
        tokens = self.project(ops.reshape(x, (batch, -1, 1)))
        tokens = ops.concatenate([ops.tile(self.query, (batch, 1, 1)), tokens], axis=1)
        heads = ops.transpose(ops.reshape(tokens, (batch, 4, 2, 3)), (0, 2, 1, 3))
        scores = ops.softmax(ops.einsum("bhqd,bhkd->bhqk", heads, heads))
        return ops.mean(ops.matmul(scores, heads), axis=(1, 2))


@pytest.mark.parametrize("layer", [Centers, AddsTotal])
def test_a_custom_layer_that_reduces_over_the_batch_is_exact(analyze, layer):
    plan, warnings = analyze(dense(layer), "mse")
    assert treatments(plan) == ["ALL_REDUCE"] and not warnings


@pytest.mark.parametrize(
    ("layer", "operation"), [(Compares, "MatMul"), (ComparesGroups, "Reshape")]
)
def test_a_custom_layer_that_compares_examples_is_doubted(analyze, layer, operation):
    _, (warning,) = analyze(dense(layer), "mse")
    assert f"{operation} at {__file__}:" in warning


def test_a_constant_batch_size_that_a_reshape_absorbs_is_doubted(analyze):
    def row_mean(x):
        return x + ops.mean(ops.reshape(x, (6, -1)), axis=1, keepdims=True)

    _, (warning,) = analyze(dense(lambda: layers.Lambda(row_mean, output_shape=(3,))), "mse")
    assert f"Reshape at {__file__}:" in warning and "keras.ops.shape(x)[0]" in warning


@pytest.mark.parametrize("layer", [Unlisted, Attention, SplitsViews, layers.BatchNormalization])
def test_other_layers_change_nothing(analyze, layer):
    plan, warnings = analyze(dense(layer, Unlisted), "mse")
    assert not (plan.positions or plan.gathers or warnings)


def noisy(gradients):
    return [g + tf.random.normal(g.shape) for g in gradients]


def noisy_by_keras(gradients):
    return [g + keras.random.normal(g.shape, seed=SEEDS) for g in gradients]


@pytest.mark.parametrize(
    "change", [lambda gradients: tf.clip_by_global_norm(gradients, 1.0)[0], noisy, noisy_by_keras]
)
def test_changed_gradients_are_reduced_once_at_the_tape(analyze, change):
    plan, warnings = analyze(own_step(mse, change))
    assert len(plan.reduced_gradients) == len(plan.reduced_updates) == 1 and not warnings
    assert treatments(plan) == (["REDRAW"] * 2 if change in (noisy, noisy_by_keras) else [])


def test_a_linear_change_of_gradients_changes_nothing(analyze):
    plan, warnings = analyze(own_step(mse, lambda gradients: [0.5 * g for g in gradients]))
    assert not (plan.positions or warnings)


def ctc(y, p):
    ones = tf.ones_like(y[:, 0], tf.int32)
    logits = tf.stack([p, p], 1)
    return tf.reduce_mean(ops.ctc_loss(tf.cast(y[:, :1], tf.int32), logits, ones, 2 * ones))


def spectral(y, p):
    return mse(*(tf.abs(tf.signal.stft(signal, 2, 1)) for signal in (y, p)))


def sampled(y, p):
    labels = tf.cast(y[:, :1], tf.int64)
    return tf.reduce_mean(tf.nn.sampled_softmax_loss(tf.ones((9, 3)), tf.ones(9), labels, p, 4, 9))


def three_views(y, p):
    views, size = tf.concat([p, y, -y], 0), tf.shape(p)[0]
    return mse(views[:size], views[size : 2 * size]) + tf.reduce_mean(views[size:] ** 2)


@pytest.mark.parametrize(
    "loss",
    [ctc, spectral, sampled, three_views, keras.losses.CategoricalCrossentropy(from_logits=True)],
)
def test_a_per_example_loss_in_a_custom_step_is_not_doubted(analyze, loss):
    plan, warnings = analyze(own_step(loss))
    assert not (treatments(plan) or warnings)


def over_the_batch(y, p):
    return tf.reduce_mean(tf.abs(tf.signal.stft(p[:, 0], 2, 1)))


def against_the_batch(y, p):
    labels = tf.cast(y[:, :1], tf.int64)
    return tf.reduce_mean(tf.nn.sampled_softmax_loss(y, y[:, 0], labels, p, 2, 4))


@pytest.mark.parametrize("loss", [over_the_batch, against_the_batch])
def test_a_per_example_function_that_is_applied_across_examples_is_doubted(analyze, loss):
    assert analyze(own_step(loss))[1]


def test_the_static_batch_size_of_a_stateful_rnn_does_not_turn_a_mean_into_a_sum(analyze):
    def build():
        return keras.Sequential([keras.Input((4, 1), 6), layers.SimpleRNN(3, stateful=True)])

    plan, warnings = analyze(build, "mse", (tf.TensorSpec((6, 4, 1)), Y))
    assert not (plan.positions or plan.gathers or warnings)


def test_a_step_that_fixes_its_batch_size_is_doubted(analyze):
    def loss(y, p):
        return keras.losses.MeanSquaredError()(y, tf.ensure_shape(p, (6, 3)))

    _, (warning,) = analyze(own_step(loss))
    assert "EnsureShape" in warning and "fixes the batch size" in warning


@pytest.mark.parametrize(
    ("function", "differs"),
    [
        (lambda x: tf.tanh(x) if x.shape[0] == 12 else x, True),
        (lambda x: tf.tanh(x) if ops.shape(x)[0] > 10 else x, True),
        (lambda x: x * (2.0 if x.shape[0] == 12 else 1.0), True),
        (lambda x: x * (2.0 if x.shape[0] >= 12 else 1.0), True),
        (lambda x: tf.roll(x, 1 if x.shape[0] == 12 else 2, axis=1), True),
        (lambda x: x * tf.cast(1 + (x.shape[0] == 12), x.dtype), True),
        (lambda x: tf.nn.leaky_relu(x, 0.1 if x.shape[0] == 12 else 0.2), True),
        (lambda x: tf.map_fn(tf.tanh if x.shape[0] == 12 else tf.sin, x), True),
        (lambda x: tf.map_fn(tf.tanh, x), False),
        (lambda x: tf.tanh(x) if x.shape[0] > 1 else x, False),
        (lambda x: tf.reshape(x, [x.shape[0], 3]) / float(x.shape[0]), False),
        (lambda x: x + tf.zeros([x.shape[0], 100])[:, :3], False),
    ],
)
def test_a_branch_that_depends_on_the_replicas_batch_size_is_announced(analyze, function, differs):
    _, warnings = analyze(dense(lambda: layers.Lambda(function, output_shape=(3,))), "mse")
    assert ("another branch for a replica's 6 example(s)" in "".join(warnings)) == differs


class KeepsState(layers.Layer):
    def __init__(self, change, is_read, **options):
        super().__init__()
        self.change, self.is_read = change, is_read
        self.state = self.add_weight(shape=(), initializer="zeros", trainable=False, **options)

    def call(self, x):
        result = x - ops.cast(self.state, x.dtype) if self.is_read else x
        self.state.assign_add(ops.cast(self.change(x), self.state.dtype))
        return result


def examples(x):
    return ops.shape(x)[0]


def one(x):
    return 1


@pytest.mark.parametrize(
    ("change", "is_read", "options", "communicates"),
    [
        (ops.mean, True, {"aggregation": "mean"}, True),
        (ops.mean, True, {"aggregation": "only_first_replica"}, True),
        (ops.sum, True, {"aggregation": "sum"}, True),
        (one, True, {"aggregation": "sum"}, False),
        (one, False, {"aggregation": "sum"}, False),
        (examples, True, {"dtype": "int64"}, True),
        (examples, True, {}, True),
        (ops.mean, False, {}, True),
        (one, True, {"dtype": "int64", "aggregation": "only_first_replica"}, False),
    ],
)
def test_state_is_kept_equal_on_all_replicas(analyze, change, is_read, options, communicates):
    plan, warnings = analyze(dense(lambda: KeepsState(change, is_read, **options)), "mse")
    assert plan.replicated_state and not warnings
    assert treatments(plan) == ["ALL_REDUCE"] * communicates


@pytest.mark.parametrize(("change", "dtype"), [(examples, "int64"), (ops.sum, "float32")])
def test_an_unread_sum_over_examples_needs_no_communication(analyze, change, dtype):
    layer = lambda: KeepsState(change, False, aggregation="sum", dtype=dtype)  # noqa: E731
    plan, warnings = analyze(dense(layer), "mse")
    assert not (plan.replicated_state or plan.positions or warnings)


class Stores(layers.Layer):
    def __init__(self, write):
        super().__init__()
        self.write, self.bank = write, tf.Variable(tf.zeros((12, 3)), trainable=False)

    def call(self, x):
        self.write(self.bank, x)
        return x

    def compute_output_shape(self, shape):
        return shape


def ids(x):
    return tf.argmax(x, 1)


@pytest.mark.parametrize(
    ("write", "is_doubted"),
    [
        (lambda bank, x: bank.scatter_update(tf.IndexedSlices(x, ids(x))), True),
        (lambda bank, x: bank.scatter_nd_add(ids(x)[:, None], x), True),
        (lambda bank, x: bank[: tf.shape(x)[0]].assign(x), True),
        (lambda bank, x: bank[0].assign(tf.reduce_mean(x, 0)), False),
    ],
)
def test_a_partial_write_of_examples_is_doubted(analyze, write, is_doubted):
    _, warnings = analyze(dense(lambda: Stores(write)), "mse")
    assert len(warnings) == is_doubted and all(f"at {__file__}:" in each for each in warnings)


def with_gradient(backward):
    @tf.custom_gradient
    def rounded(x):
        return tf.round(x), lambda upstream: backward(upstream, x)

    return rounded


class Quantized(layers.Layer):
    def __init__(self, backward):
        super().__init__()
        self.round, self.gain = with_gradient(backward), self.add_weight(shape=(3,))

    def call(self, x):
        return x * self.round(tf.convert_to_tensor(self.gain))


@pytest.mark.parametrize(
    ("backward", "is_doubted"),
    [
        (lambda upstream, x: upstream, False),
        (lambda upstream, x: -upstream * tf.cast(tf.abs(x) < 1, x.dtype), False),
        (lambda upstream, x: tf.clip_by_value(upstream, -0.1, 0.1), False),
        (lambda upstream, x: upstream - tf.reduce_mean(upstream, 0), True),
        (lambda upstream, x: tf.clip_by_norm(upstream, 0.1), True),
        (lambda upstream, x: upstream[::-1], True),
    ],
)
def test_the_function_of_a_custom_gradient_is_analyzed(analyze, backward, is_doubted):
    layer = layers.Lambda(with_gradient(backward), output_shape=(3,))
    assert len(analyze(dense(lambda: layer), "mse")[1]) == is_doubted


@pytest.mark.parametrize(
    ("backward", "is_doubted"),
    [(lambda upstream, x: upstream * x, False), (lambda upstream, x: tf.tanh(upstream), True)],
)
def test_the_custom_gradient_of_a_weight_must_be_linear(analyze, backward, is_doubted):
    assert len(analyze(dense(lambda: Quantized(backward)), "mse")[1]) == is_doubted
