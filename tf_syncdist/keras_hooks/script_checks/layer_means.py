"""Reports the batch means of `BatchNormalization` layers, which reveal skewed parts of the input.

The means follow from the changes of the moving averages, so the step needs no further operation.
The coordinator compares them between workers; see `aggregation/data_checks/skewed_parts.py`.
"""

from collections.abc import Callable

import keras
import numpy as np

from tf_syncdist.aggregation.data_checks import skewed_parts
from tf_syncdist.data.call_input import CallInput
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.tf_internals import layer_adapter, variables

# A window has this many steps, unless the epoch ends earlier.
_STEPS = 16
_MAX_LAYERS, _MAX_FEATURES = 4, 64
# Reading a variable makes the host wait for its GPU, so windows become ever rarer. They begin the
# epochs 0, 4, 16 and so on, and start at the batches 1024, 4096 and so on of the first epoch.
_EPOCHS = {0, *(4**power for power in range(1, 16))}
_BATCHES = {4**power for power in range(5, 16)}


def has_ordered_batches(call: CallInput, replicas: int) -> bool:
    """Returns whether the labels of unshuffled arrays differ between the parts of each batch."""
    size, arguments = call.batch_size, call.arguments
    if not (size and call.examples) or arguments.get("shuffle", True):
        return False
    steps, part = min(call.examples // size, _STEPS), size // replicas
    for labels in keras.tree.flatten(arguments.get("y")) if steps else ():
        if isinstance(labels, np.ndarray) and labels.dtype.kind in "biuf":
            batches = labels[: steps * size].reshape(steps, size, -1)[..., :_MAX_FEATURES]
            differences = batches[:, :part].mean(1) - batches[:, -part:].mean(1)
            if skewed_parts.is_systematic(differences, batches.var(), period=1):
                return True
    return False


class LayerMeans:
    """Watches the model of one `fit`.

    Args:
        model: The model.
        first_epoch: The `initial_epoch` of the `fit`.
        is_local: Returns whether the steps normalize a layer with one replica's statistics.
        send: Sends a report to the coordinator.
    """

    def __init__(
        self,
        model: keras.Model,
        first_epoch: int,
        is_local: Callable[[keras.Layer], bool],
        send: Callable[[pb.LayerMeans], None],
    ) -> None:
        self._model, self._first_epoch = model, first_epoch
        self._is_local, self._send = is_local, send
        self._fit = self._epoch = self._first_batch = 0
        # A resumed job starts with a window too.
        self._is_due = True
        self._layers: dict[int, keras.layers.BatchNormalization] = {}
        # The moving means of the layers after each step of the current window.
        self._window: list[list[np.ndarray]] = []

    def begin_epoch(self, fit: int, epoch: int) -> None:
        self._fit, self._epoch, self._window = fit, epoch, []
        self._is_due |= epoch - self._first_epoch in _EPOCHS

    def after_batch(self, batch: int) -> None:
        calls = batch // self._model.steps_per_execution
        if self._is_due or (self._epoch == self._first_epoch and calls in _BATCHES):
            self._is_due, self._first_batch, self._layers = False, batch, self._choose_layers()
        elif not self._window:
            return
        if self._layers:
            self._window.append(self._read("moving_mean"))
        if len(self._window) > _STEPS:
            self.end_window()

    def end_window(self) -> None:
        """Reports the steps so far. The caller must also call it at the end of an epoch."""
        window, self._window = self._window, []
        if len(window) < 2:
            return
        report = pb.LayerMeans(
            place=[self._fit, self._epoch, self._first_batch], steps=len(window) - 1
        )
        columns = zip(*window, strict=True), self._read("moving_variance")
        for (index, layer), values, variance in zip(self._layers.items(), *columns, strict=True):
            moving = np.array(values, np.float64)
            # Otherwise a step has skipped the layer, or this worker has replayed a step.
            if np.diff(moving, axis=0).any(axis=1).all():
                decay = layer.momentum**self._model.steps_per_execution
                means = (moving[1:] - decay * moving[:-1]) / (1 - decay)
                report.layers.add(
                    index=index, name=layer.name, means=means.ravel(), variance=variance.mean()
                )
        if report.layers:
            self._send(report)

    def _choose_layers(self) -> dict[int, keras.layers.BatchNormalization]:
        layers = [
            (index, layer)
            for index, layer in enumerate(layer_adapter.all_layers(self._model))
            if self._is_local(layer) and layer.momentum < 1
        ]
        # The last layer, and evenly spaced ones before it.
        return dict(layers[:: -(len(layers) // _MAX_LAYERS + 1)])

    def _read(self, name: str) -> list[np.ndarray]:
        values = variables.read(getattr(layer, name).value for layer in self._layers.values())
        return [np.array(value[:_MAX_FEATURES], np.float32) for value in values]
