"""Tracks the plain values that callbacks set on a model or a dataset, and their earlier values.

The current values are not enough for two readers. A traced step keeps the values that it was traced
with, and a resumed dataset repeats the epoch hooks of all earlier epochs.
"""

import contextlib
import math
from collections.abc import Collection, Iterable, Iterator
from typing import Any

import keras
import numpy as np

from tf_syncdist.checkpoints.state import fields
from tf_syncdist.checkpoints.state.changes import Baseline, Change
from tf_syncdist.data.order.input_order import StateJournal
from tf_syncdist.tf_internals import layer_adapter, variables
from tf_syncdist.transport.collectives import value_trees

# An attribute of a train function: the `ModelValues` for its trace, or `None` once that is made.
_OWED_TRACE = "tf_syncdist_owed_trace"


class ModelValues:
    """Those attributes of a model's layers and optimizers that the callbacks' code mentions.

    Attributes:
        baseline: The values at the start of training.
        traced: Their change when the training step was last traced.
    """

    def __init__(self, roots: Iterable[Any], names: set[str], reader: fields.Fields) -> None:
        layers = [root for root in roots if isinstance(root, keras.Layer)]
        models = [layer for layer in layers if isinstance(layer, keras.Model)]
        owners = [layer for root in layers for layer in layer_adapter.all_layers(root)]
        owners += [one for model in models for one in variables.optimizers_of(model).values()]
        names = names - ({"history", *fields.assigned_by_keras(keras.Model)} - {"trainable"})
        # A `Sequential` gains an input layer when it is built.
        owners = [owner for owner in owners if not isinstance(owner, keras.layers.InputLayer)]
        selections = [fields.Selection(owner, names) for owner in owners if names]
        self.baseline = Baseline(selections, "layers", reader)
        self.traced: Change | None = None
        self._is_restored = False
        self._step = next((getattr(model, "train_function", None) for model in models), None)
        self._has_stepped = False

    def restore_traced(self, traced: Change | None) -> None:
        self.traced, self._is_restored = traced, True
        if self._step is not None and not self._has_stepped:
            # If this `fit` is only restored, a later one makes the trace that it had made.
            vars(self._step).setdefault(_OWED_TRACE, self)

    def before_step(self, model: keras.Model) -> None:
        """Records the values for a new trace, or gives a resumed one those of the original."""
        step, is_first, self._has_stepped = model.train_function, not self._has_stepped, True
        if step is self._step and not is_first:
            return
        is_original, self._step = step is self._step, step
        if not (is_original and self._is_restored) or model.run_eagerly:
            self.traced, _ = self.baseline.read()
        first = vars(step).get(_OWED_TRACE) or self
        vars(step)[_OWED_TRACE] = None
        if first.traced != first.baseline.read()[0] and not model.run_eagerly:

            def first_step(iterator: Any) -> Any:
                model.train_function = step
                with _temporarily(first.baseline, first.traced):
                    return step(iterator)

            model.train_function = first_step


class HookValues:
    """The attributes of a `PyDataset` that a callback changes, and that its epoch hooks use."""

    def __init__(self, dataset: Any, names: Collection[str], reader: fields.Fields) -> None:
        self._baseline = Baseline(fields.Selection(dataset, names), "", reader, math.inf)

    def as_in_first_call(
        self, journal: StateJournal, kind: str, epoch: int
    ) -> contextlib.AbstractContextManager:
        """Returns the context for a hook, which has the values that the job had at that hook."""
        own = np.frombuffer(b"".join(value_trees.to_buffers(self._baseline.read()[0])), np.uint8)
        (values,) = journal.earlier(kind, epoch) or [own]
        journal.record(kind, epoch, [values])
        if np.array_equal(values, own):
            return contextlib.nullcontext()
        return _temporarily(self._baseline, value_trees.from_buffer(values.data))


@contextlib.contextmanager
def _temporarily(baseline: Baseline, change: Change | None) -> Iterator[None]:
    current, _ = baseline.read()
    baseline.reset_to(change)
    try:
        yield
    finally:
        baseline.reset_to(current)
