"""Finds the layers that mix examples, by running a step's forward pass twice.

The second pass differs in the first example. A layer mixes examples if other examples change in its
output, although they have not changed in its input. Such an output is then reset to that of the
first pass, so that each layer is judged by itself. No rule about any operation is involved.
"""

import contextlib
import dataclasses
from collections.abc import Callable, Hashable, Sequence
from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.loss_weighting import builtin_layers, derivatives
from tf_syncdist.loss_weighting.analysis.assumptions import Boundary
from tf_syncdist.loss_weighting.layer_test import row_changes
from tf_syncdist.loss_weighting.layer_test.isolation import Isolation
from tf_syncdist.loss_weighting.positions import attached_like
from tf_syncdist.loss_weighting.probe import layer_keys
from tf_syncdist.tf_internals import overriding
from tf_syncdist.tf_internals.nested_metrics import each_metric
from tf_syncdist.tf_internals.replacing import replaced_here


@dataclasses.dataclass
class Observations:
    """The result of an experiment.

    Attributes:
        separate: The boundaries at which the other examples have never changed.
        mixed: Those at which they have, with the layer whose code is responsible; `None` for the
            step's own code.
        is_complete: Whether both passes have reached the step's first update, or its end.
    """

    separate: set[Boundary] = dataclasses.field(default_factory=set)
    mixed: dict[Boundary, keras.Layer | None] = dataclasses.field(default_factory=dict)
    is_complete: bool = False


@dataclasses.dataclass
class _Call:
    """A layer that is being called.

    Attributes:
        is_judged: Whether a change in its output can be blamed on it.
        communicates: Whether it all-reduces, and so mixes examples on purpose.
    """

    layer: keras.Layer
    is_judged: bool
    communicates: bool = False


class MixingExperiment:
    """One experiment. While it runs, it takes the place of the step's `ReplicaWeighting`.

    Args:
        tracer: The strategy's `StepTracer`.
        model: The model.
        kind: Which of its steps is executed: "train", "test" or "predict".
        gathers: Whether the losses of `compile` are given the global batch.
    """

    def __init__(self, tracer: Any, model: keras.Model, kind: str, gathers: bool) -> None:
        self.gathers, self.replicas = gathers, tracer.replicas_in_update
        self._tracer, self._model, self._step = tracer, model, getattr(model, f"{kind}_step")
        self._key_of = layer_keys(model)
        self._isolation = Isolation(self._excuse_calls)
        self._found = Observations()
        self._unknown: set[Boundary] = set()
        self._calls: list[_Call] = []
        # The tensors of each boundary in the order of the first pass; the second one consumes them.
        self._recorded: list[tuple[Boundary, list[tf.Tensor]]] = []
        self._is_second = self._has_gathered = False
        self._examples = 0

    def run(
        self,
        batch: Any,
        changed: Any,
        examples: int,
        isolating: Callable[[], contextlib.AbstractContextManager],
    ) -> Observations:
        """Executes both passes. The caller must be in eager mode and in the strategy's scope.

        Args:
            batch: The batch of the first pass.
            changed: That of the second, which differs in its first example.
            examples: Their size.
            isolating: Returns a context that undoes a pass's changes to Python objects.
        """
        self._examples = examples
        with isolating():
            self._execute(batch)
        self._recorded.reverse()
        self._is_second, self._has_gathered, self._found = True, False, Observations()
        with isolating():
            self._execute(changed)
        self._found.separate -= self._unknown | self._found.mixed.keys()
        return self._found

    def _execute(self, batch: Any) -> None:
        with contextlib.ExitStack() as stack:
            stack.enter_context(self._tracer.probing(self))
            stack.enter_context(self._isolation.executing(self._change_draw))
            stack.enter_context(replaced_here(keras.Layer, "__call__", self._call_layer))
            stack.enter_context(replaced_here(keras.Layer, "add_loss", self._add_loss))
            for optimizer in (keras.optimizers.Optimizer, keras.optimizers.LossScaleOptimizer):
                stack.enter_context(replaced_here(optimizer, "apply", _ignore))
            for metric in each_metric(self._model.metrics):
                stack.enter_context(overriding.changed(metric, {"update_state": _ignore}))
            # The step may fail on the missing gradients, or on a batch of another size. What has
            # been observed until then remains valid.
            with contextlib.suppress(Exception):
                self._step(batch)
                self._found.is_complete = True

    # The events of the step; `ReplicaWeighting` has the same methods.

    def gradient(
        self, _: Callable, tape: tf.GradientTape, target: Any, sources: Any, *__: Any, **___: Any
    ) -> Any:
        """Skips the backward pass. Zeros would be as large as the weights, so these get `None`."""
        if derivatives.is_update(tape, sources):
            self._found.is_complete = True
            return tf.nest.map_structure(_ignore, sources)
        return tf.nest.map_structure(tf.zeros_like, sources)

    def logged(self, value: Any) -> Any:
        return value

    def all_reduced(self, reduce_op: Any, values: Any, reduce: Callable) -> Any:
        if self._calls:
            self._calls[-1].communicates = True
        return values

    def gathered(self, values: Sequence[Any], is_explicit: bool) -> list[tf.Tensor]:
        self._observe(Boundary(None), _tensors_in(values), None)
        # What follows has the global batch in the real step, so it may mix examples.
        self._has_gathered = True
        return list(values)

    def suspended(self) -> contextlib.AbstractContextManager:
        return contextlib.nullcontext()

    # Layers.

    def _call_layer(self, original: Callable, layer: Any, /, *args: Any, **kwargs: Any) -> Any:
        if not tf.executing_eagerly():
            # In a graph of TensorFlow's own, a layer counts as a part of its caller.
            return original(layer, *args, **kwargs)
        key = self._key_of(layer)
        caller = self._calls[-1].layer if self._calls else None
        inputs = _tensors_in((args, kwargs))
        has_clean_input = self._observe(Boundary(key, is_input=True), inputs, caller) is None
        call = _Call(layer, is_judged=has_clean_input)
        self._calls.append(call)
        try:
            outputs = original(layer, *args, **kwargs)
        finally:
            self._calls.pop()
        first = self._observe_output(key, call, _tensors_in(outputs))
        if builtin_layers.is_known_to_mix(layer) and not self._has_gathered:
            self._found.mixed[Boundary(key)] = layer
        return outputs if first is None else self._reset(outputs, first)

    def _add_loss(self, original: Callable, layer: keras.Layer, /, loss: Any) -> None:
        of_examples = [tensor for tensor in _tensors_in(loss) if tensor.shape.rank]
        if of_examples and self._calls:
            self._observe_output(self._key_of(layer), self._calls[-1], of_examples)
        original(layer, loss)

    def _excuse_calls(self) -> None:
        """Records that the result of the current layer says nothing about it."""
        if self._calls:
            self._calls[-1].is_judged = False
        # Whatever the made-up value hides could have reached any later boundary.
        self._unknown.update(Boundary(self._key_of(call.layer)) for call in self._calls)
        self._unknown.update(boundary for boundary, _ in self._recorded if self._is_second)

    def _observe_output(
        self, key: Hashable, call: _Call, tensors: list[tf.Tensor]
    ) -> list[tf.Tensor] | None:
        boundary = Boundary(key)
        if not call.is_judged:
            self._unknown.add(boundary)
        is_blamed = call.is_judged and not call.communicates
        return self._observe(boundary, tensors, call.layer, is_blamed)

    # Comparisons.

    def _observe(
        self,
        boundary: Boundary,
        tensors: list[tf.Tensor],
        culprit: keras.Layer | None,
        is_blamed: bool = True,
    ) -> list[tf.Tensor] | None:
        """Records or compares a boundary's tensors; returns the first pass's if examples mix."""
        if not self._is_second:
            self._recorded.append((boundary, tensors))
            return None
        if not self._recorded or self._recorded[-1][0] != boundary:
            raise RuntimeError("The second pass has taken another branch than the first.")
        _, first = self._recorded.pop()
        if [tensor.shape for tensor in first] != [tensor.shape for tensor in tensors]:
            self._unknown.add(boundary)
            return None
        if self._has_gathered or all(map(self._is_confined, first, tensors)):
            self._found.separate.add(boundary)
            return None
        if is_blamed:
            self._found.mixed[boundary] = culprit
        return first

    def _is_confined(self, before: tf.Tensor, after: tf.Tensor) -> bool:
        return before is after or row_changes.is_confined(
            np.asarray(before), np.asarray(after), self._examples
        )

    def _reset(self, outputs: Any, first: list[tf.Tensor]) -> Any:
        """Returns a layer's outputs with the other examples as they were in the first pass."""
        earlier = iter(first)

        def reset(value: Any) -> Any:
            if not _is_comparable(value):
                return value
            result = next(earlier)
            if value.shape[:1] == [self._examples]:
                return attached_like(value, tf.concat([value[:1], result[1:]], 0))
            return result

        return tf.nest.map_structure(reset, outputs)

    def _change_draw(self, drawn: tf.Tensor) -> tf.Tensor:
        """Gives the first example other noise in the second pass, as the input of a generator."""
        has_rows = drawn.shape.rank > 1 and drawn.shape[0] == self._examples
        return tf.concat([drawn[-1:], drawn[1:]], 0) if self._is_second and has_rows else drawn


def _ignore(*_: Any, **__: Any) -> None:
    return None


def _is_comparable(value: Any) -> bool:
    is_dense = isinstance(value, tf.Tensor) and not tf.is_symbolic_tensor(value)
    return is_dense and value.dtype not in (tf.variant, tf.resource)


def _tensors_in(structure: Any) -> list[tf.Tensor]:
    return list(filter(_is_comparable, tf.nest.flatten(structure)))
