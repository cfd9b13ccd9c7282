"""A step that XLA compiles in segments computes what a single compiled function does."""

import random

import keras
import numpy as np
import pytest
import tensorflow as tf

from tf_syncdist.step.stages.segment_plan import LayerGroup, Node, assign_segments
from tf_syncdist.step.stages.segmented_call import call_in_segments

pytestmark = pytest.mark.timeout(280)

L = keras.layers
WIDTH = 384


def chain(layers, bound=()):
    """Returns forward nodes 0..n-1, then a backward node and a gradient for each layer."""
    nodes = [Node((n - 1,) if n else (), is_bound=n in bound) for n in range(layers)]
    groups, previous = [], layers - 1
    for layer in reversed(range(layers)):
        nodes += [Node((previous, layer)), Node((len(nodes),))]
        previous = len(nodes) - 2
        groups.insert(0, LayerGroup([layer], [len(nodes) - 1]))
    return nodes, groups


def test_each_group_starts_a_forward_segment_and_ends_a_backward_one():
    assert assign_segments(*chain(3)) == [0, 1, 2, 2, 2, 3, 3, 4, 4]


def test_no_cut_separates_a_bound_node_from_its_users():
    assert assign_segments(*chain(3, bound={1})) == [0, 1, 1, 1, 1, 1, 1, 2, 2]


@pytest.mark.parametrize("seed", range(30))
def test_no_node_depends_on_a_later_segment(seed):
    dice = random.Random(seed)

    def some(count, most):
        return tuple(dice.sample(range(count), min(count, dice.randint(0, most))))

    nodes = [Node(some(n, 2), some(n, 1), dice.random() < 0.03) for n in range(80)]
    segments = assign_segments(nodes, [LayerGroup(some(80, 2), some(80, 2)) for _ in range(6)])
    for node, segment in zip(nodes, segments, strict=True):
        assert all(segments[n] <= segment for n in (*node.inputs, *node.after))
        assert all(segments[n] == segment for n in node.inputs if nodes[n].is_bound)


def in_segments(whole, spec, pairs, on_gpu=False):
    """Returns the segmented equivalent of a concrete function, and the calls of its segments."""
    split = tf.function(lambda x: call_in_segments(whole, [x], pairs, on_gpu), autograph=False)
    split = split.get_concrete_function(spec)
    return split, [op for op in split.graph.get_operations() if op.type.endswith("PartitionedCall")]


class PositiveRows(L.Layer):
    """Its output's size depends on the values."""

    def call(self, inputs):
        return tf.boolean_mask(inputs, inputs[:, 0, 0] > 0)

    def compute_output_shape(self, shape):
        return shape


@pytest.mark.parametrize(
    "middle, min_segments",
    [
        (lambda: [L.BatchNormalization(), L.Dropout(0.5, seed=1)], 8),
        (lambda: [L.Dense(8), L.GRU(8, return_sequences=True)], 4),
        (lambda: [PositiveRows()], 3),
    ],
    ids=["state", "loop", "data_dependent_size"],
)
def test_gradients_and_state_are_those_of_one_function(middle, min_segments):
    keras.utils.set_random_seed(0)
    before, after = ([L.Dense(WIDTH, "tanh") for _ in range(3)] for _ in range(2))
    layers = [L.Embedding(20, WIDTH), *before, *middle(), *after]
    model = keras.Sequential([keras.Input((3,), dtype="int32"), *layers])
    variables, pairs = [v.value for v in model.trainable_variables], []

    def backward(ids):
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(model(ids, training=True) ** 2)
        gradients = [tf.convert_to_tensor(g) for g in tape.gradient(loss, variables)]
        pairs[:] = [(v, [g]) for v, g in zip(variables, gradients, strict=True)]
        return {"loss": loss, "constant": tf.constant(2.0), "ids": ids, "none": None}, gradients

    spec = tf.TensorSpec((None, 3), tf.int32)
    whole = tf.function(backward, jit_compile=True).get_concrete_function(spec)
    state = [v.numpy() for v in model.non_trainable_variables]

    def results_of(function):
        for variable, value in zip(model.non_trainable_variables, state, strict=True):
            variable.assign(value)
        results = [function(tf.reshape(tf.range(3 * rows), (rows, 3))) for rows in (6, 6, 5)]
        return tf.nest.flatten([results, [v.numpy() for v in model.non_trainable_variables]])

    reference = results_of(whole)
    for on_gpu in (False, True):
        split, calls = in_segments(whole, spec, pairs, on_gpu)
        assert len(calls) >= min_segments
        assert all(op.get_attr("_XlaMustCompile") for op in calls)
        for expected, value in zip(reference, results_of(split), strict=True):
            if expected is None:
                assert value is None
            else:
                np.testing.assert_allclose(
                    value, expected, rtol=1e-3, atol=1e-3, err_msg=f"{on_gpu=}"
                )


@pytest.mark.parametrize("slopes, is_shared", [([0.1] * 4, True), (np.arange(4) / 10, False)])
def test_only_equal_segments_share_a_compiled_function(slopes, is_shared):
    keras.utils.set_random_seed(0)
    blocks = [[L.Dense(WIDTH), L.LeakyReLU(float(slope)), L.Dropout(0.5)] for slope in slopes]
    model = keras.Sequential([keras.Input((WIDTH,)), *tf.nest.flatten(blocks)])
    variables, pairs = [v.value for v in model.trainable_variables], []

    def backward(x):
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(model(x, training=True) ** 2)
        gradients = tape.gradient(loss, variables)
        pairs[:] = [(v, [g]) for v, g in zip(variables, gradients, strict=True)]
        return gradients

    spec = tf.TensorSpec((None, WIDTH))
    whole = tf.function(backward, jit_compile=True).get_concrete_function(spec)
    split, calls = in_segments(whole, spec, pairs)
    functions = {op.get_attr("f").name for op in calls}
    assert len(calls) == 7
    # A forward and a backward block, the one with the loss, and the one without an input gradient.
    assert len(functions) == (4 if is_shared else 7)

    x, seeds = tf.random.normal((4, WIDTH)), model.non_trainable_variables
    initial = [seed.numpy() for seed in seeds]
    expected = [*whole(x), *whole(x)]
    for seed, value in zip(seeds, initial, strict=True):
        seed.assign(value)
    for found, gradient in zip([*split(x), *split(x)], expected, strict=True):
        np.testing.assert_allclose(found, gradient, rtol=1e-3, atol=1e-3)


def test_on_a_gpu_a_normalized_layer_keeps_only_its_narrow_output_for_the_backward_pass():
    rows, blocks, policy = 64, 4, {"dtype": "mixed_bfloat16"}
    stack = [
        (L.Dense(WIDTH, **policy), L.BatchNormalization(**policy), L.ReLU(**policy))
        for _ in range(blocks)
    ]
    model = keras.Sequential([keras.Input((WIDTH,)), *tf.nest.flatten(stack)])
    variables, pairs = [v.value for v in model.trainable_variables], []

    def backward(x):
        with tf.GradientTape() as tape:
            loss = tf.reduce_sum(model(x, training=True))
        gradients = tape.gradient(loss, variables)
        pairs[:] = [(v, [g]) for v, g in zip(variables, gradients, strict=True)]
        return gradients

    spec = tf.TensorSpec((rows, WIDTH))
    whole = tf.function(backward, jit_compile=True, autograph=False).get_concrete_function(spec)

    def passed_dtypes(on_gpu):
        _, calls = in_segments(whole, spec, pairs, on_gpu)
        return [t.dtype for op in calls for t in op.outputs if t.shape == spec.shape]

    assert tf.float32 in passed_dtypes(on_gpu=False)
    # One activation and one gradient for each block.
    assert set(passed_dtypes(on_gpu=True)) == {tf.bfloat16}
    assert len(passed_dtypes(on_gpu=True)) <= 2 * blocks
