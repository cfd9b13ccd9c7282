"""The experiment that finds layers which mix examples, in one process."""

import inspect
import random

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import layers, ops

import tf_syncdist
from tf_syncdist.loss_weighting import builtin_layers, planning
from tf_syncdist.loss_weighting.analysis.assumptions import LayerAssumptions
from tf_syncdist.loss_weighting.layer_test import example_mixing
from tf_syncdist.loss_weighting.planning import StepPlan
from tf_syncdist.tf_internals import graph_adapter

ROWS = 8


@pytest.fixture(scope="module")
def strategy():
    strategy = tf_syncdist.SyncReplicasStrategy(print_report=False)
    yield strategy
    strategy.close()


def floats(*shape, rows=ROWS):
    return np.random.default_rng(0).uniform(0.1, 1, (rows, *shape)).astype("float32")


def integers(*shape):
    return np.random.default_rng(0).integers(0, 4, (ROWS, *shape))


def doubts_of(tracer, model, batch, assumptions):
    planned = StepPlan(assumptions=assumptions)
    example_mixing.check(planned, tracer, model, "train", batch, is_before_input=True)
    return [planned.doubt] if planned.doubt else []


@pytest.fixture
def check(strategy, monkeypatch):
    """Returns a function that analyzes and tests a model, and returns it with all warnings."""
    tracer = strategy.extended.tracer

    def run(build, x, metrics=None):
        warnings, batch = [], (x, floats(1, rows=len(x)))
        monkeypatch.setattr(tracer, "say", warnings.append)
        with strategy.scope():
            model = build()
            model.compile("adam", "mse", metrics=metrics)
            model.make_train_function()
        with graph_adapter.FuncGraph("step").as_default():
            planned = planning.plan_of(tracer, model, "train", model.train_step, batch, 2)
        # Otherwise the models of earlier tests may be freed before the comparison.
        run.variables = tracer.registry.alive()
        run.before = [variable.numpy() for variable in run.variables]
        found = doubts_of(tracer, model, batch, planned.assumptions)
        return model, [*warnings, *filter(None, [planned.doubt]), *found]

    return run


def around(make, shape=(6,)):
    return lambda: keras.Sequential(
        [keras.Input(shape), layers.Dropout(0.3), make(), layers.Flatten(), layers.Dense(1)]
    )


def function(call):
    return lambda: layers.Lambda(call, output_shape=(6,), name="culprit")


class SelfAttention(layers.Layer):
    def __init__(self):
        super().__init__()
        self.attend = layers.Attention(name="culprit")

    def call(self, x):
        return self.attend([x, x])


class FlipsBeforeDense(layers.Layer):
    def __init__(self):
        super().__init__(name="culprit")
        self.dense = layers.Dense(3)

    def call(self, x):
        return self.dense(x + x[::-1])


class Generates(layers.Layer):
    def __init__(self):
        super().__init__()
        self.attend, self.seeds = SelfAttention(), keras.random.SeedGenerator(1)

    def call(self, x):
        return self.attend(keras.random.normal(ops.shape(x), seed=self.seeds))


def fused_normalization(x):
    return tf.compat.v1.nn.fused_batch_norm(x[:, None, None], tf.ones(6), tf.zeros(6))[0][:, 0, 0]


def mel():
    return layers.MelSpectrogram(64, 32, sampling_rate=8000, num_mel_bins=8, name="culprit")


@pytest.mark.parametrize(
    "make",
    [
        SelfAttention,
        FlipsBeforeDense,
        Generates,
        function(fused_normalization),
        function(lambda x: 0.7 * x + 0.3 * x[::-1]),
        function(lambda x: x[::-1]),
        function(tf.function(lambda x: x + tf.sort(x, axis=0))),
    ],
)
def test_the_doubt_names_the_layer_that_mixes_examples(check, make):
    _, warnings = check(around(make), floats(6))
    assert "the layer 'culprit' (" in warnings[-1] and "gather_batch" in warnings[-1]
    assert warnings[-1].count("the layer '") == 1


@pytest.mark.parametrize("rows", [1, 2, ROWS])
def test_a_maximum_over_the_batch_is_found_with_any_number_of_examples(check, rows):
    build = around(function(lambda x: tf.maximum(x, tf.sort(x, axis=0)[-1] - 50)))
    _, warnings = check(build, floats(6, rows=rows))
    assert "the layer 'culprit' (Lambda)" in warnings[-1]


def test_the_maximum_in_a_mel_spectrogram_is_all_reduced(check):
    assert check(around(mel, (256,)), floats(256))[1] == []


class NoisyWeights(layers.Layer):
    """Its noise has as many rows as the experiment has examples."""

    def call(self, x):
        return x[:, :5] @ tf.random.normal((5, 3))


class TimeMajor(layers.Layer):
    def __init__(self):
        super().__init__()
        self.activate = layers.Lambda(lambda x: tf.transpose(tf.tanh(x), (1, 0, 2)))

    def call(self, x):
        return tf.transpose(self.activate(x), (1, 0, 2))


@pytest.mark.parametrize(
    ("make", "shape"),
    [
        (SelfAttention, (5, 6)),
        (TimeMajor, (5, 6)),
        (NoisyWeights, (6,)),
        (layers.BatchNormalization, (6,)),
        (function(lambda x: x - ops.mean(x, axis=0)), (6,)),
        (lambda: layers.Lambda(lambda x: x - layers.Lambda(ops.mean)(x)), (6,)),
        (function(lambda x: x + tf.random.normal(tf.shape(x), seed=1)), (6,)),
        (function(lambda x: tf.vectorized_map(tf.sort, x) + tf.map_fn(tf.sort, x)), (6,)),
        (function(lambda x: ops.reshape(ops.tanh(ops.reshape(x, (-1, 2))), (-1, 6))), (6,)),
        (lambda: layers.LSTM(4, dropout=0.2, recurrent_dropout=0.2), (5, 6)),
    ],
)
def test_a_layer_that_is_exact_or_normalizes_is_not_doubted(check, make, shape):
    assert check(around(make, shape), floats(*shape))[1] == []


def in_python(stateful, calls):
    def note(x):
        calls.append(x)
        return x

    return function(
        lambda x: tf.ensure_shape(tf.numpy_function(note, [x], x.dtype, stateful), x.shape)
    )


def test_a_doubt_about_python_code_with_side_effects_remains(check):
    calls = []
    _, (warning,) = check(around(in_python(True, calls)), floats(6))
    assert "PyFunc" in warning and "could not settle" in warning and not calls
    assert check(around(in_python(False, calls)), floats(6))[1] == []


class Remembers(layers.Layer):
    def __init__(self, iterator):
        super().__init__()
        self.iterator, self.generator = iterator, tf.random.Generator.from_seed(1)
        self.total = self.add_weight(shape=(), initializer="zeros", trainable=False)
        self.eager_calls = []

    def call(self, x):
        if tf.executing_eagerly():
            self.eager_calls.append(random.random() + np.random.uniform())
        self.total.assign_add(1.0)
        x += self.generator.normal((6,)) + tf.random.uniform(())
        return x + tf.cast(next(self.iterator), x.dtype)


def test_the_experiment_leaves_no_trace(check, strategy):
    numbers = iter(tf.data.Dataset.range(9))

    def build():
        first = [keras.Input((6,)), layers.Dropout(0.5), layers.BatchNormalization()]
        model = keras.Sequential([*first, Remembers(numbers), layers.Dense(1)])
        keras.utils.set_random_seed(3)
        return model

    def draws():
        return random.random(), np.random.uniform(), float(tf.random.uniform(()))

    model, _ = check(build, floats(6), metrics=["mae"])
    after = [variable.numpy() for variable in strategy.extended.tracer.registry.alive()]
    for old, new in zip(check.before, after, strict=True):
        np.testing.assert_array_equal(old, new)
    assert int(next(numbers)) == 0 and not model.layers[2].eager_calls

    keras.utils.set_random_seed(3)
    expected = draws()
    keras.utils.set_random_seed(3)
    batch = (floats(6), floats(1))
    tracer = strategy.extended.tracer
    doubts_of(tracer, model, batch, LayerAssumptions())
    assert draws() == expected


# All layers of Keras.

# These only run code of the program, or are no layers that a model calls.
NOT_CALLED = {"FlaxLayer", "JaxLayer", "TFSMLayer", "TorchModuleWrapper"}
NOT_CALLED |= {"InputLayer", "Layer", "Wrapper"}
LAYERS = {
    kind.__name__: kind
    for kind in vars(keras.layers).values()
    if inspect.isclass(kind) and issubclass(kind, keras.Layer) and kind.__name__ not in NOT_CALLED
}
# `CutMix` and `MixUp` draw random partners, which a part of the batch provides as well.
MIXING = {"Equalization", "Mosaic", "RandAugment"}

# Values for required arguments, by their names.
REQUIRED = {
    **dict.fromkeys("axes filters head_dim height key_dim kernel_size max_number n".split(), 2),
    **dict.fromkeys("num_heads num_key_value_heads num_query_heads output_dim".split(), 2),
    **dict.fromkeys("output_size pool_size scale units width".split(), 2),
    **dict.fromkeys("factor height_factor rate stddev width_factor".split(), 0.3),
    **dict.fromkeys("input_dim num_bins".split(), 4),
    "activation": "tanh",
    "dims": (2, 1, 3),
    "equation": "abcd,de->abce",
    "function": ops.tanh,
    "output_shape": (8, 8, 2),
    "target_shape": (-1,),
}
WORDS = np.array(
    [["a b", "b c", "c c", "a a"][number % 3 + (number > 5)] for number in range(ROWS)]
)
IMAGES, SEQUENCES = np.round(255 * floats(8, 8, 3) * floats(1, 1, 1)), floats(4, 3)
MERGING = (
    "Add AdditiveAttention Attention Average Concatenate Dot Maximum Minimum Multiply Subtract"
)
SPECIAL = {
    "Bidirectional": lambda: (layers.Bidirectional(layers.GRU(2)), SEQUENCES),
    "CategoryEncoding": lambda: (layers.CategoryEncoding(4), integers(2)),
    "Equalization": lambda: (layers.Equalization(bins=8), IMAGES),
    "RandAugment": lambda: (layers.RandAugment(num_ops=1), floats(2, 2, 3)),
    "Discretization": lambda: (layers.Discretization([0.5, 2]), IMAGES),
    "GroupNormalization": lambda: (layers.GroupNormalization(3), IMAGES),
    "HashedCrossing": lambda: (layers.HashedCrossing(9), (integers(), integers())),
    "Hashing": lambda: (layers.Hashing(9), integers(2)),
    "IntegerLookup": lambda: (layers.IntegerLookup(vocabulary=[1, 2]), integers(2)),
    "MelSpectrogram": lambda: (mel(), np.sin(np.arange(256) * floats(1)).astype("float32")),
    "Normalization": lambda: (layers.Normalization(mean=1.0, variance=2.0), IMAGES),
    "Pipeline": lambda: (layers.Pipeline([layers.RandomFlip()]), IMAGES),
    "RNN": lambda: (layers.RNN(layers.GRUCell(2)), SEQUENCES),
    "RandomPosterization": lambda: (layers.RandomPosterization(4), IMAGES),
    "RepeatVector": lambda: (layers.RepeatVector(2), floats(3)),
    "STFTSpectrogram": lambda: (layers.STFTSpectrogram(frame_length=8), floats(32, 1)),
    "SpectralNormalization": lambda: (layers.SpectralNormalization(layers.Dense(2)), IMAGES),
    "StackedRNNCells": lambda: (layers.RNN([layers.GRUCell(2), layers.GRUCell(2)]), SEQUENCES),
    "StringLookup": lambda: (layers.StringLookup(vocabulary=["a b", "a a"]), WORDS),
    "TextVectorization": lambda: (layers.TextVectorization(vocabulary=["a", "b"]), WORDS),
    "TimeDistributed": lambda: (layers.TimeDistributed(layers.Dense(2)), SEQUENCES),
}


def layer_and_input(name):
    if name in SPECIAL:
        return SPECIAL[name]()
    parameters = list(inspect.signature(LAYERS[name].__init__).parameters.values())[1:]
    needed = [p.name for p in parameters if p.default is p.empty and p.kind is not p.VAR_KEYWORD]
    layer = LAYERS[name](**{key: REQUIRED[key] for key in needed if key != "args"})
    if name.endswith("Cell"):
        return layers.RNN(layer), SEQUENCES
    if name.endswith("Embedding"):
        return layer, integers(3)
    if name in MERGING.split():
        return layer, [SEQUENCES, SEQUENCES]
    if name.endswith("Attention") or isinstance(layer, layers.GRU | layers.LSTM | layers.SimpleRNN):
        return layer, SEQUENCES
    axes = next((n for n in (1, 2, 3) if f"{n}D" in name), 2) + ("LSTM" in name)
    return layer, IMAGES if axes == 2 else floats(*[8] * axes, 3)


# The experiment would undo the changes of a counter.
COMPLETED_STEPS = []


class Calls(keras.Model):
    def __init__(self, layer):
        super().__init__()
        self.layer = layer

    def call(self, x):
        takes_two = isinstance(self.layer, layers.MultiHeadAttention | layers.GroupQueryAttention)
        return self.layer(*[x] * (1 + takes_two), training=True)

    def train_step(self, data):
        self.call(data[0])
        COMPLETED_STEPS.append(self.name)


@pytest.mark.parametrize("name", sorted(LAYERS))
def test_only_the_known_layers_of_keras_mix_examples(strategy, name):
    """A new layer fails here until it has arguments above, and is listed if it mixes examples."""
    keras.utils.set_random_seed(2)
    with strategy.scope():
        layer, x = layer_and_input(name)
        model = Calls(layer)
        model.call(x := tf.nest.map_structure(tf.constant, x))
    COMPLETED_STEPS.clear()
    tracer = strategy.extended.tracer
    warnings = doubts_of(tracer, model, (x,), LayerAssumptions())
    assert len(COMPLETED_STEPS) >= 2
    assert bool(warnings) == (name in MIXING) or not builtin_layers.is_builtin(layer)
