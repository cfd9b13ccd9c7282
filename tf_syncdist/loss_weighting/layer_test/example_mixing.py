"""Tests the loss analysis' assumption that layers treat each example separately."""

import contextlib
import functools
import random
from collections.abc import Callable, Iterator
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.data.batches import rows
from tf_syncdist.loss_weighting import builtin_layers, doubts, python_counters
from tf_syncdist.loss_weighting.analysis.assumptions import Boundary, LayerAssumptions
from tf_syncdist.loss_weighting.layer_test import made_up
from tf_syncdist.loss_weighting.layer_test.mixing_experiment import MixingExperiment, Observations
from tf_syncdist.loss_weighting.planning import StepPlan
from tf_syncdist.tf_internals import layer_adapter

# Few examples keep the test fast. Other axes rarely have this size, or a multiple of it.
_EXAMPLES = 5
# Makes the changed example the largest of the batch, which a maximum over the batch would reveal.
_MAGNIFICATION = 1000.0


def check(
    planned: StepPlan, tracer: Any, model: keras.Model, kind: str, batch: Any, is_before_input: bool
) -> None:
    """Adds a doubt to a plan if a layer mixes examples, or may do so. A plan is tested only once.

    Args:
        planned: The plan of the model's step.
        tracer: The strategy's `StepTracer`.
        model: The model.
        kind: "train", "test" or "predict".
        batch: Tensors or specs like one replica's batch.
        is_before_input: Whether no input is being read yet. Otherwise its threads may draw from
            Python's and NumPy's generators, whose states then cannot be restored.
    """
    assumptions, planned.assumptions = planned.assumptions, None
    if assumptions is None or planned.doubt:
        return
    isolating = functools.partial(_undoing_python_changes, model, is_before_input)

    def observe(size: int, magnification: float) -> Observations:
        experiment = MixingExperiment(tracer, model, kind, planned.plan.gathers)
        return experiment.run(*made_up.batches(batch, size, magnification), size, isolating)

    found = Observations()
    shapes = (getattr(leaf, "shape", ()) for leaf in tf.nest.flatten(batch))
    if all(tf.TensorShape(shape).rank is not None for shape in shapes):
        with tf.init_scope(), tracer.strategy.scope():
            found = _confirmed(observe, rows.static_size(batch) or _EXAMPLES, assumptions)
    planned.doubt = _doubt(found, assumptions)


def _doubt(found: Observations, assumptions: LayerAssumptions) -> str:
    if culprits := list(_unexplained(found, assumptions).values()):
        return _about_mixing(culprits[0])
    unsettled = (doubt for at, doubt in assumptions.dropped.items() if at not in found.separate)
    remedy = (
        "A test could not settle that. If it combines examples, apply it to the result of "
        "tf_syncdist.gather_batch. A tf.numpy_function can be tested if it has stateful=False"
    )
    return next((doubts.of_operation(doubt, remedy) for doubt in unsettled), "")


def _confirmed(
    observe: Callable[[int, float], Observations], own_size: int, assumptions: LayerAssumptions
) -> Observations:
    """Runs the experiment with a batch size that the step accepts, and double-checks findings."""
    size, magnification = _EXAMPLES, _MAGNIFICATION
    found = observe(size, magnification)
    if not found.is_complete:
        # The step needs its usual batch size, or checks the range of its input.
        size, magnification = max(own_size, 2), 1.0
        found = observe(size, magnification)
    if not (assumptions.dropped or _unexplained(found, assumptions)):
        return found
    # Both results can be a matter of chance: an axis of noise may have the size of the batch, and
    # a random permutation may pair the changed example with itself.
    again = observe(size + 1, magnification)
    if again.is_complete:
        certain = (found.mixed.keys() & again.mixed.keys()) | assumptions.dropped.keys()
        found.mixed = {at: by for at, by in (found.mixed | again.mixed).items() if at in certain}
    return found


def _unexplained(
    found: Observations, assumptions: LayerAssumptions
) -> dict[Boundary, keras.Layer | None]:
    """Returns where examples mix in a way that the plan does not handle."""

    def is_unexplained(boundary: Boundary, layer: keras.Layer | None) -> bool:
        if boundary in assumptions.dropped:
            return True
        if boundary.is_input or layer is None:
            # The analysis has proven the code between two layers, or has doubted it.
            return False
        return not (
            builtin_layers.may_mix_in_parts(layer) or boundary.layer in assumptions.explained
        )

    return {at: layer for at, layer in found.mixed.items() if is_unexplained(at, layer)}


def _about_mixing(layer: keras.Layer | None) -> str:
    name = "the step" if layer is None else f"the layer {layer.name!r} ({type(layer).__name__})"
    return (
        f"{name} mixes the examples of a batch. If that is not "
        "intended, check the axes of the input, or apply the layer in the dataset. Otherwise, "
        "apply it to the result of tf_syncdist.gather_batch"
    )


@contextlib.contextmanager
def _undoing_python_changes(model: keras.Model, is_before_input: bool) -> Iterator[None]:
    """Restores the counters and lists of a model's layers, and the global random generators."""
    attributes = (
        value for layer in layer_adapter.all_layers(model) for value in vars(layer).values()
    )
    lengths = [(value, len(value)) for value in attributes if isinstance(value, list)]
    states = random.getstate(), np.random.get_state()
    try:
        with python_counters.undoing_changes(model, is_eager=True):
            yield
    finally:
        for values, length in lengths:
            if len(values) > length:
                del values[length:]
        if is_before_input:
            random.setstate(states[0])
            np.random.set_state(states[1])
