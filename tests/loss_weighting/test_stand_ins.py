"""Placeholders for the layers of a transformer change neither a tensor's type nor a step's plan.

Set `STAND_IN_DRAWS` to compare more drawn programs.
"""

import contextlib
import dataclasses
import os

import keras
import numpy as np
import pytest
import tensorflow as tf
from keras import layers, ops

import tf_syncdist
from tf_syncdist.loss_weighting import builtin_layers, planning, stand_ins
from tf_syncdist.tf_internals import graph_adapter, layer_adapter, overriding

from ..multi_worker.programs import loss_grammar as grammar

WIDTH = 4


def einsum(equation, output, **options):
    return layers.EinsumDense(equation, output, **options)


def quantized(mode):
    def change(layer):
        layer.quantize(mode)

    return change


# Each has a layer, the shape of its input without the batch axis, and perhaps a later change.
REPLACED = {
    "dense": (lambda: layers.Dense(3), (4,)),
    "dense, rank 4": (lambda: layers.Dense(3, "gelu", use_bias=False), (None, 2, 4)),
    "dense, regularized": (lambda: layers.Dense(3, "silu", kernel_regularizer="l2"), (2, 4)),
    "dense, float16": (lambda: layers.Dense(3, "relu", dtype="mixed_float16"), (2, 4)),
    "heads": (lambda: einsum("abc,cde->abde", (None, 2, 3), bias_axes="de"), (5, 4)),
    "heads, any length": (lambda: einsum("abc,cde->abde", (None, 2, 3)), (None, 4)),
    "merged heads": (lambda: einsum("abcd,cde->abe", (None, 3), bias_axes="e"), (5, 2, 4)),
    "einsum, transposed": (lambda: einsum("abc,cd->adb", (3, None), dtype="bfloat16"), (5, 4)),
    "norm": (layers.LayerNormalization, (4,)),
    "norm, float16": (lambda: layers.LayerNormalization(2, dtype="mixed_float16"), (None, 4)),
    "dropout": (lambda: layers.Dropout(0.5), (None, 4)),
    "dropout, float16": (lambda: layers.Dropout(0.5, dtype="mixed_float16"), (4,)),
}
CALLED = {
    "softmax": (lambda: layers.Dense(3, "softmax"), (4,)),
    "sigmoid of TensorFlow": (lambda: layers.Dense(3, tf.nn.sigmoid), (4,)),
    "glu": (lambda: layers.Dense(4, "glu"), (4,)),
    "layer as activation": (lambda: layers.Dense(3, layers.PReLU()), (4,)),
    "no autocast": (lambda: layers.Dense(3, autocast=False), (4,)),
    "LoRA": (lambda: layers.Dense(3, lora_rank=2), (4,)),
    "int8": (lambda: layers.Dense(3), (4,), quantized("int8")),
    "float8": (lambda: einsum("ab,bc->ac", 3), (4,), quantized("float8")),
    "added loss": (lambda: layers.Dense(3), (4,), layer_adapter.with_losses.add),
    "moved batch axis": (lambda: einsum("abc,cd->bad", (6, 3)), (6, 4)),
    "summed batch axis": (lambda: einsum("abc,cd->bd", 3), (6, 4)),
    "kernel with batch axis": (lambda: einsum("ab,abc->ac", 3), (4,)),
    "bias by position": (lambda: einsum("abc,cd->abd", (2, 3), bias_axes="bd"), (2, 4)),
    "ellipsis": (lambda: einsum("...b,bc->...c", 3), (2, 4)),
    "norm over the batch": (lambda: layers.LayerNormalization(0), (4,)),
    "norm over the batch, from the end": (lambda: layers.LayerNormalization(-2), (4,)),
    "norm of a vector": (layers.LayerNormalization, ()),
    "norm without weights": (lambda: layers.LayerNormalization(center=False, scale=False), (4,)),
    "noise shape": (lambda: layers.Dropout(0.5, noise_shape=(1, 4)), (4,)),
    "no dropout": (lambda: layers.Dropout(0.0), (4,)),
    "full dropout": (lambda: layers.Dropout(1.0), (4,)),
}


def built(make, shape, change=lambda layer: None):
    layer = make()
    layer.build((6, *shape))
    layer.built = True
    change(layer)
    return layer, shape


@contextlib.contextmanager
def placeholder(shape, dtype=tf.float32):
    with graph_adapter.FuncGraph("test").as_default():
        yield tf.compat.v1.placeholder(dtype, shape)


@pytest.mark.parametrize("rows", [None, 6])
@pytest.mark.parametrize("name", REPLACED)
def test_a_placeholder_is_like_the_output(name, rows):
    layer, shape = built(*REPLACED[name])
    with placeholder((rows, *shape)) as given:
        real = layer(given, training=True)
        stand_in = stand_ins.for_transformer_layer(layer, (given,), {"training": True})
    assert (stand_in.dtype, stand_in.shape.as_list()) == (real.dtype, real.shape.as_list())
    assert real is not given and not layer_adapter.attachments(real)


@pytest.mark.parametrize("name", CALLED)
def test_other_layers_are_called(name):
    layer, shape = built(*CALLED[name])
    with placeholder((6, *shape)) as given:
        assert stand_ins.for_transformer_layer(layer, (given,), {"training": True}) is None


@pytest.mark.parametrize("name", ["dense", "heads", "norm", "dropout"])
def test_a_layer_is_called_for_other_inputs(name):
    layer, shape = built(*REPLACED[name])

    def is_called(given, **options):
        options = {"training": True} | options
        return stand_ins.for_transformer_layer(layer, (given,), options) is None

    with placeholder((6, *shape)) as given:
        assert not is_called(given)
        assert is_called(given, training=False) == (name == "dropout")
        assert is_called(given[..., 1:]) == (name != "dropout")
        assert is_called(given, mask=None) and is_called(tf.cast(given, tf.int32))
        assert is_called(tf.sparse.from_dense(given))
        assert is_called(tf.RaggedTensor.from_tensor(given))
        assert is_called(tf.compat.v1.placeholder(tf.float32))
        layer_adapter.attach(given, layer_adapter.MASK, given[..., 0] > 0)
        assert is_called(given)


# Drawn programs.


class Attends(layers.Layer):
    def __init__(self, **options):
        super().__init__(**options)
        self.attention = layers.MultiHeadAttention(2, 2, dropout=0.1, **options)
        self.supports_masking = True

    def call(self, x):
        return self.attention(x, x)


def with_last_axis(rank, **options):
    lead = "abc"[: rank - 1]
    return einsum(f"{lead}x,xy->{lead}y", (*[None] * (rank - 2), WIDTH), bias_axes="y", **options)


# These keep the shape. Each gets the rank of its input and a dtype policy.
LAYERS = [
    lambda rank, **options: layers.Dense(WIDTH, "gelu", **options),
    lambda rank, **options: layers.Dense(WIDTH, kernel_regularizer="l2", **options),
    lambda rank, **options: layers.Dense(WIDTH, lambda x: x - ops.mean(x, 0), **options),
    # Keras cannot add a float16 activity loss to the others.
    lambda rank, **options: layers.Dense(WIDTH, activity_regularizer="l2"),
    lambda rank, **options: layers.Dense(WIDTH, lora_rank=2, **options),
    with_last_axis,
    lambda rank, **options: layers.LayerNormalization(**options),
    lambda rank, **options: layers.LayerNormalization(-rank, center=False, scale=False, **options),
    lambda rank, **options: layers.Dropout(0.1, **options),
    lambda rank, **options: layers.Dropout(0.1, [1] * rank, **options),
    lambda rank, **options: Attends(**options) if rank == 3 else layers.Dense(WIDTH, **options),
]
# What the script computes between two layers.
LINKS = [
    *[lambda x: x] * 8,
    *[lambda x: x + tf.tanh(x)] * 3,
    lambda x: x - tf.reduce_mean(x, 0),
    lambda x: x / tf.cast(tf.shape(x)[0], x.dtype),
    lambda x: tf.cumsum(x, 0),
    lambda x: tf.tanh(x) if x.shape[0] == 12 else x,
    lambda x: tf.tanh(x) if x.shape[0] is None else x,
]
SHAPES = [(), (3,), (None,), (3, 2)]


class Block(layers.Layer):
    def __init__(self, inner, links, passes_training):
        super().__init__(autocast=False)
        self.inner, self.links, self.passes_training = inner, tuple(links), passes_training
        self.supports_masking = True

    def call(self, x, training=False):
        for layer, link in zip(self.inner, self.links, strict=True):
            x = LINKS[link](layer(x, training=training) if self.passes_training else layer(x))
        return x


class Stock(keras.Model):
    def __init__(self, first, block, activation, pools):
        super().__init__()
        self.first, self.block, self.pools = first, block, pools
        self.last = layers.Dense(grammar.OUTPUTS, activation)

    def call(self, x, training=False):
        x = self.block(self.first(x), training=training)
        return self.last(tf.reduce_max(x, range(1, x.shape.rank - 1)) if self.pools else x)


class OwnStep(Stock):
    def train_step(self, data):
        with tf.GradientTape() as tape:
            loss = self.loss_of(data[1], self(data[0], training=True))
        variables = self.trainable_variables
        gradients = self.change(tape.gradient(loss, variables), variables)
        self.optimizer.apply(gradients, variables)
        return {"loss": loss}


def draw(seed):
    """Returns a compiled model, and the specs of its batch."""
    random = np.random.default_rng(seed)

    def one_of(options):
        return list(options)[random.integers(len(options))]

    shape, policy = one_of(SHAPES), one_of([None, None, "mixed_float16"])
    inner = [one_of(LAYERS)(len(shape) + 2, dtype=policy) for _ in range(3)]
    block = Block(inner, random.integers(len(LINKS), size=3).tolist(), one_of([True, True, False]))
    first = layers.Embedding(9, WIDTH, mask_zero=one_of([True, False]))
    form, place = grammar.draw_form(seed), one_of(["stock", "stock", "compile", "train_step"])
    kind, pools = OwnStep if place == "train_step" else Stock, place != "stock"
    model = kind(first, block, one_of([None, "softmax"]), pools)
    # Only a plan without corrections relies on the placeholders, so half of the losses are means.
    loss = (grammar.LOSSES | grammar.WHOLE_BATCH_LOSSES)[one_of([form.losses[0], "mean"])]
    model.loss_of, model.change = loss, grammar.GRADIENT_CHANGES[form.gradients]
    model(np.ones((6, *(size or 3 for size in shape)), "int32"))
    model.compile("sgd", loss if pools else one_of(["mse", "categorical_crossentropy"]))
    model.make_train_function()
    labels = (6, *(() if pools else shape), grammar.OUTPUTS)
    return model, (tf.TensorSpec((6, *shape), tf.int32), tf.TensorSpec(labels))


@pytest.fixture(scope="module")
def strategy():
    strategy = tf_syncdist.SyncReplicasStrategy(print_report=False)
    yield strategy
    strategy.close()


def outcome(tracer, model, batch):
    """Returns all that the analysis decides and logs."""
    warnings = []
    planning._plans.pop(model.train_function, None)
    with tf.Graph().as_default(), overriding.changed(tracer, {"say": warnings.append}):
        found = planning.plan_of(tracer, model, "train", model.train_step, batch, 2, 12)
    assumed = found.assumptions and (
        found.assumptions.explained,
        {key: (doubt.obstacle, doubt.op.type) for key, doubt in found.assumptions.dropped.items()},
    )
    return dataclasses.replace(found, assumptions=assumed), warnings


@pytest.mark.parametrize("seed", range(int(os.environ.get("STAND_IN_DRAWS", 6))))
def test_a_drawn_program_gets_the_same_plan_and_warnings(strategy, monkeypatch, seed):
    tracer = strategy.extended.tracer
    with strategy.scope():
        model, batch = draw(seed)
    if seed % 4 == 3:
        # As with a cutoff.
        monkeypatch.setattr(planning._Planner, "_may_all_reduce", False)
    found = outcome(tracer, model, batch)
    monkeypatch.setattr(stand_ins, "for_transformer_layer", lambda *_: None)
    assert found == outcome(tracer, model, batch)
    assert found[0].is_analyzed, found[0].warning


def test_a_plain_transformer_is_analyzed_without_its_layers(strategy):
    inner = [Attends(), layers.Dropout(0.1), layers.LayerNormalization()]
    with strategy.scope():
        model = Stock(layers.Embedding(9, WIDTH), Block(inner, [0, 0, 0], True), None, True)
        model(np.ones((6, 3), "int32"))
        model.compile("sgd", "mse")
    assert not builtin_layers.is_builtin(model)
    batch = (tf.TensorSpec((6, 3), tf.int32), tf.TensorSpec((6, grammar.OUTPUTS)))
    tracer = strategy.extended.tracer
    planner = planning._Planner(
        tracer, model, "train", model.train_step, batch, 2, False, True, False
    )
    with strategy.scope():
        assert planner.choose().is_analyzed
    (probe,) = planner._probes.values()
    assert not {"Rsqrt", "MatMul"} & {op.type for op in probe.trace.graph.get_operations()}
