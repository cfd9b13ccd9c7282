"""Gives `fit` a worker's own pieces, each with its share of the step's global batch."""

import collections
import dataclasses
import functools
import time
from collections.abc import Callable, Iterator
from typing import Any

import tensorflow as tf

from tf_syncdist.data.batches import prefetching, rows
from tf_syncdist.data.batches.rows import Part
from tf_syncdist.data.batches.skip_budget import SkipProgress
from tf_syncdist.data.sources.step_sizes import StepSizes
from tf_syncdist.tf_internals import variable_adapter


@dataclasses.dataclass(eq=False)
class AgreedInput:
    """What the readers of all passes over one input share.

    Attributes:
        sizes: The workers' agreement.
        count_missed: Returns how many of the next steps a rejoining worker is certain to replay.
        read_any: Returns a valid piece, for a worker that has none of its own.
        has_static_size: Whether the step may rely on one batch size.
        steps_per_execution: The argument of `compile`.
        on_last_step: Called with the number of steps in an epoch that ends with the input.
        placeholder: The piece that stands in when this worker needs or has no input.
    """

    sizes: StepSizes
    count_missed: Callable[[], int]
    read_any: Callable[[], Part]
    has_static_size: bool
    steps_per_execution: int
    on_last_step: Callable[[int], None] = lambda steps: None
    placeholder: Part | None = None


class PieceReader:
    """Reads one iterator of an `AgreedInput`.

    A worker that replays steps reads nothing until it has a step to compute. Otherwise it would
    never catch up with a job that its input limits.

    Args:
        agreed: The input.
        open_at: Returns an iterator over this worker's pieces, from the one with an index on.
        position: The index of the first piece.
        devices: The GPUs to which each piece is copied during the previous step.

    Attributes:
        read_seconds: How long the last call waited for this worker's pipeline.
    """

    def __init__(
        self,
        agreed: AgreedInput,
        open_at: Callable[[int], Iterator[Part]],
        position: int,
        devices: tuple[str, ...],
    ) -> None:
        self.read_seconds = 0.0
        self._agreed, self._open_at, self._devices = agreed, open_at, devices
        self._position = position
        self._pieces: Iterator[Part] | None = None
        # The index of the piece that `_pieces` yields next.
        self._read_position = position
        self._ahead: collections.deque[Part] = collections.deque()
        self._copied_batch: Callable[[], Any] | None = None

    def get_next(self) -> Part:
        """Returns the next step's piece; raises `OutOfRangeError` if no worker has one."""
        agreed, self.read_seconds = self._agreed, 0.0
        size = agreed.sizes.next_step(self._look_ahead)
        if size is None:
            if agreed.sizes.index % agreed.steps_per_execution:
                raise StopIteration  # Keras then completes the execution with fewer steps.
            raise tf.errors.OutOfRangeError(None, None, "End of sequence")
        if size.is_last and not agreed.sizes.is_head:
            agreed.on_last_step(agreed.sizes.index)
        own = self._take()
        piece = own or self._placeholder()
        self._position += 1
        if size.examples is None:
            return _weighted(piece, 1 / max(_extent(piece), 1), _extent(piece))
        # Another extent would select a trace with an unknown batch size.
        extent = _extent(piece) if agreed.has_static_size else max(round(size.examples), 1)
        return _weighted(piece, 1 / size.examples if own and size.examples else 0.0, extent)

    def _look_ahead(self, count: int) -> list[int]:
        if self._pieces is None:
            self._open(self._position)
        began = time.monotonic()
        for _ in SkipProgress().over(range(self._read_position, self._position)):
            self._read()
        while len(self._ahead) < count and (piece := self._read()) is not None:
            if self._read_position > self._position:
                self._ahead.append(piece)
        self.read_seconds = time.monotonic() - began
        return [round(sum(_sizes(piece))) for piece in self._ahead][:count]

    def _open(self, position: int) -> None:
        self._pieces, self._read_position = self._open_at(position), position

    def _read(self) -> Part | None:
        assert self._pieces is not None
        piece = next(self._pieces, None)
        if piece is None:
            self._pieces = iter(())
        self._read_position += 1
        self._agreed.placeholder = self._agreed.placeholder or piece
        return piece

    def _take(self) -> Part | None:
        piece = self._ahead.popleft() if self._ahead else None
        if piece is not None and self._copied_batch is not None:
            piece = piece._replace(batch=self._copied_batch())
        self._copied_batch = None
        if self._devices and self._ahead:
            self._copied_batch = prefetching.start_copy(self._ahead[0].batch, self._devices)
        return piece

    def _placeholder(self) -> Part:
        agreed = self._agreed
        if agreed.placeholder is None and self._pieces is None:
            # The job does not wait for this worker yet, so this is the time to skip input.
            self._open(self._position + max(agreed.count_missed(), 0))
            self._read()
        agreed.placeholder = agreed.placeholder or agreed.read_any()
        return agreed.placeholder


def _sizes(piece: Part) -> list[float]:
    """Returns the number of examples for each device."""
    return [float(size) for size in getattr(piece.share, "values", [piece.share])]


def _extent(piece: Part) -> int:
    return int(variable_adapter.select_replica(0, piece.extent).shape[0])


def _weighted(piece: Part, weight: float, extent: int) -> Part:
    """Replaces the sizes in a piece by its share, given the weight of one example."""
    fields = [_share_and_extent(round(size) * weight, extent) for size in _sizes(piece)]
    share, extents = fields[0] if len(fields) == 1 else variable_adapter.per_replica(fields)
    return piece._replace(share=share, extent=extents)


@functools.lru_cache(maxsize=64)
def _share_and_extent(share: float, extent: int) -> tuple[tf.Tensor, tf.Tensor]:
    with tf.device("/CPU:0"):
        return tf.constant(share, tf.float32), rows.extent_of(extent)
