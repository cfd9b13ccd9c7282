"""Keeps the number of transfers between host and GPU small. Each waits for the compute stream.

Gradients and their sums cross in packs, one for each group of layers, so that a group's transfer
can still overlap with another's computation.

A branch that a step does not take also causes transfers: TensorFlow sends an empty *dead* tensor
over each of its edges that connects two devices.
"""

import contextlib
from collections.abc import Callable, Iterable, Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.propagation.layer_groups import layer_groups
from tf_syncdist.step.packs import Packs, packable_bytes
from tf_syncdist.tf_internals import graph_adapter, variable_adapter

_HOST = "/CPU:0"
# To join a larger sum that lies in shared memory would cost more than a transfer of its own.
_MAX_COPIED_BYTES = 2**16


class HostTransfers:
    """Places the operations around an all-reduce. Without a GPU, it changes nothing.

    Args:
        devices: The worker's devices. The first one sends and receives the gradients.
        prefers_shared_memory: Whether the large sums of the job may lie in shared memory.

    Attributes:
        uses_sums_in_place: Whether large sums should stay in shared memory, if they arrive there.
    """

    def __init__(self, devices: Sequence[str], prefers_shared_memory: bool) -> None:
        self._devices, self._device = devices, devices[0]
        is_gpu = tf.DeviceSpec.from_string(self._device).device_type == "GPU"
        self._is_needed = is_gpu and not tf.executing_eagerly()
        self.uses_sums_in_place = prefers_shared_memory or not self._is_needed

    def on_host(self) -> contextlib.AbstractContextManager:
        """Returns a context whose operations run on the host."""
        return tf.device(_HOST) if self._is_needed else contextlib.nullcontext()

    def to_host(self, values: Sequence[Any]) -> list[Any]:
        """Copies dense tensors to the host, so that the branches of a condition share the copy."""
        if not self._is_needed:
            return list(values)
        packs = Packs(values, _by_layers(values))
        with tf.device(self._device):
            joined = packs.join(values)
        with tf.device(_HOST):
            # Grappler would remove `tf.identity`, together with its placement.
            copies = [tf.ensure_shape(v, v.shape) if _is_dense(v) else v for v in joined]
            return packs.split(copies)

    def packs_of_sums(
        self, specs: Sequence[tf.TensorSpec], groups: Iterable[Iterable[int]] | None = None
    ) -> Packs:
        """Returns the packs in which sums reach the GPU; by default one for a group of layers."""
        if not self._is_needed:
            return Packs(specs)
        groups = _by_layers(specs) if groups is None else groups
        if self.uses_sums_in_place:
            small = {n for n, spec in enumerate(specs) if packable_bytes(spec) < _MAX_COPIED_BYTES}
            groups = [[n for n in group if n in small] for group in groups]
        return Packs(specs, groups)

    def unpack(self, packs: Packs, joined: Sequence[tf.Tensor]) -> list[tf.Tensor]:
        """Splits packs on the first device."""
        with tf.device(self._device) if self._is_needed else contextlib.nullcontext():
            return packs.split(joined)

    def on_each_gpu(self, emit: Callable[[], list[Any]]) -> list[Any]:
        """Emits values once for each GPU, so that only their inputs are copied between the GPUs.

        Sparse values stay on the first device.
        """
        if not self._is_needed or len(self._devices) == 1:
            return emit()
        each = []
        for device in self._devices:
            with tf.device(device):
                each.append(emit())
        by_value = zip(*each, strict=True)
        return [variable_adapter.per_replica(c) if _is_dense(c[0]) else c[0] for c in by_value]

    def from_host(self, emit: Callable[[], list[tf.Tensor]]) -> list[tf.Tensor]:
        """Wraps host operations in one GPU operation, which transfers nothing unless it runs."""
        if not self._is_needed:
            return emit()
        function = graph_adapter.never_inlined(emit).get_concrete_function()
        with tf.device(self._device):
            return function()


def _by_layers(values: Sequence[Any]) -> list[range]:
    return layer_groups(list(map(packable_bytes, values)))


def _is_dense(value: Any) -> bool:
    return isinstance(value, tf.Tensor)
