"""Tests the loss analysis' assumption that layers treat each example separately, and warns if not.

The test can only add warnings. Its result never changes what a step computes or sends.
"""

import contextlib
import functools
import random
from collections.abc import Callable, Iterator
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.data.batches import rows
from tf_syncdist.loss_weighting import loss_warnings, python_counters
from tf_syncdist.loss_weighting.analysis.assumptions import Boundary, LayerAssumptions
from tf_syncdist.loss_weighting.layer_test.mixing_experiment import MixingExperiment, Observations
from tf_syncdist.tf_internals import adapter

# Few examples keep the test fast. Other axes rarely have this size, or a multiple of it.
_EXAMPLES = 5
# Makes the changed example the largest of the batch, which a maximum over the batch would reveal.
_MAGNIFICATION = 1000.0
_MAX_NAMES = 3

_SEE = 'See "Layers that mix examples" in docs/differences.md'


def warnings_for(
    tracer: Any,
    model: keras.Model,
    batch: Any,
    assumptions: LayerAssumptions,
    gathers: bool,
    owns_random_state: bool,
) -> list[str]:
    """Returns the warnings about the layers of a model that mix examples, or that may do so.

    Args:
        tracer: The strategy's `StepTracer`.
        model: A model whose `train_step` has been analyzed.
        batch: Real examples of one replica; `None` if there are none.
        assumptions: What the analysis has assumed.
        gathers: Whether the losses of `compile` are given the global batch.
        owns_random_state: Whether no other thread draws from Python's and NumPy's generators, so
            that their states can be restored.
    """
    found = Observations()
    if batch is not None:
        isolating = functools.partial(_undoing_python_changes, model, owns_random_state)
        with tf.init_scope(), tracer.strategy.scope():
            batch = tf.nest.map_structure(_as_tensor, batch)

            def observe(size: int, magnification: float) -> Observations:
                experiment = MixingExperiment(tracer, model, gathers)
                return experiment.run(*_batches(batch, size, magnification), size, isolating)

            found = _confirmed(observe, rows.size_of_arrays(batch) or 0, assumptions)
    culprits = dict.fromkeys(_unexplained(found, assumptions).values())
    if culprits:
        return [_mixing_warning(list(culprits))]
    unsettled = (doubt for at, doubt in assumptions.dropped.items() if at not in found.separate)
    return [
        f"the loss may differ from that of one process: {loss_warnings.describe(doubt)}, and a "
        "test on real examples could not settle that. If it combines examples, apply it to the "
        "result of tf_syncdist.gather_batch. A tf.numpy_function can be tested if it has "
        f"stateful=False. {_SEE}"
        for doubt in list(unsettled)[:1]
    ]


def _confirmed(
    observe: Callable[[int, float], Observations], own_size: int, assumptions: LayerAssumptions
) -> Observations:
    """Runs the experiment with a batch size that the step accepts, and double-checks findings."""
    if not own_size:
        return Observations()
    size = min(max(own_size, 2), _EXAMPLES)
    found = observe(size, _MAGNIFICATION)
    if not found.is_complete:
        # The step needs its usual batch size, or checks the range of its input.
        return observe(max(own_size, 2), 1.0)
    if not (assumptions.dropped or _unexplained(found, assumptions)):
        return found
    # Both results can be a matter of chance: an axis of noise may have the size of the batch, and
    # a random permutation may pair the changed example with itself.
    again = observe(size + 1, _MAGNIFICATION)
    if again.is_complete:
        certain = (found.mixed.keys() & again.mixed.keys()) | assumptions.dropped.keys()
        found.mixed = {at: by for at, by in (found.mixed | again.mixed).items() if at in certain}
    return found


def _unexplained(
    found: Observations, assumptions: LayerAssumptions
) -> dict[Boundary, keras.Layer | None]:
    """Returns where examples mix without a correction in the plan, or a warning of its own."""

    def is_unexplained(boundary: Boundary, layer: keras.Layer | None) -> bool:
        if boundary in assumptions.dropped:
            return True
        if boundary.is_input or layer is None:
            # The analysis has proven the code between two layers, or has warned of it.
            return False
        has_warning = isinstance(layer, keras.layers.BatchNormalization)
        return not (has_warning or boundary.layer in assumptions.explained)

    return {at: layer for at, layer in found.mixed.items() if is_unexplained(at, layer)}


def _mixing_warning(layers: list[keras.Layer | None]) -> str:
    names = [
        "`train_step`" if layer is None else f"the layer {layer.name!r} ({type(layer).__name__})"
        for layer in layers
    ]
    more = f" and {len(names) - _MAX_NAMES} more" if len(names) > _MAX_NAMES else ""
    return (
        f"the result differs from that of one process, because {', '.join(names[:_MAX_NAMES])}"
        f"{more} mixes the examples of a batch, and "
        "each worker has only its own examples. If that is not intended, check the "
        "axes of the input, or apply the layer to each example in the dataset, before `batch`. "
        f"Otherwise, apply it to the result of tf_syncdist.gather_batch. {_SEE}"
    )


def _as_tensor(value: Any) -> Any:
    return value if value is None or tf.is_tensor(value) else tf.convert_to_tensor(value)


def _batches(batch: Any, size: int, magnification: float) -> tuple[Any, Any]:
    """Returns a batch of `size` examples, and a copy with another first example."""

    def chosen(value: Any, is_changed: bool) -> Any:
        if not rows.has_batch_axis(value):
            return value
        count = int(rows.row_count(value))
        numbers = np.arange(size) % count
        if is_changed:
            numbers[0] = count - 1
        if isinstance(value, tf.SparseTensor):
            return tf.sparse.concat(0, [rows.between(value, n, n + 1) for n in numbers])
        taken = tf.gather(value, numbers)
        if not is_changed or not isinstance(taken, tf.Tensor):
            return taken
        first = taken[:1]
        if count == 1 and first.shape.rank > 1:
            first = first[:, ::-1]
        # Whole numbers may be ids or labels, whose range is limited.
        if first.dtype.is_floating and tf.reduce_any(first != tf.round(first)):
            first *= magnification
        return tf.concat([first, taken[1:]], 0)

    return (
        tf.nest.map_structure(lambda value: chosen(value, False), batch),
        tf.nest.map_structure(lambda value: chosen(value, True), batch),
    )


@contextlib.contextmanager
def _undoing_python_changes(model: keras.Model, owns_random_state: bool) -> Iterator[None]:
    """Restores the counters and lists of a model's layers, and the global random generators."""
    attributes = (value for layer in adapter.all_layers(model) for value in vars(layer).values())
    lengths = [(value, len(value)) for value in attributes if isinstance(value, list)]
    states = random.getstate(), np.random.get_state()
    try:
        with python_counters.undoing_changes(model, is_eager=True):
            yield
    finally:
        for values, length in lengths:
            if len(values) > length:
                del values[length:]
        if owns_random_state:
            random.setstate(states[0])
            np.random.set_state(states[1])
