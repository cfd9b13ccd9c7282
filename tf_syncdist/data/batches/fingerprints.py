"""Fingerprints of batches, by which the aggregator finds workers that read different data.

A divided pipeline is compared by its raw examples, so different directory names can cause a false
warning. Randomly augmented tensors are ignored.
"""

import collections
import functools
import hashlib
import itertools
import math
from collections.abc import Callable, Sequence
from typing import Any, Protocol

import numpy as np
import tensorflow as tf

from tf_syncdist.data.batches import id_patterns
from tf_syncdist.data.batches.elements import Either, after, map_elements, python_int, tensors_of
from tf_syncdist.data.batches.tally import ExampleTally, Hasher, hashes_of_batch
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire.messages import INPUT_BRANCHES

# The number of rows of a batch that are compared if the batch is never assembled.
SAMPLED_ROWS = 16
_SAMPLED_VALUES = 256
_MAX_TENSORS = 32
_HASHED_BYTES = 2**18
# A tensor identifies its examples if other examples match it with a probability below 2**-20.
_IDENTIFYING_BITS = 20
# After the first batches of a pass, at least every this many batches are compared.
_MAX_INTERVAL = 64

# Emits the tensors to fingerprint. It is called inside a condition, so most batches skip its work.
Sampler = Callable[[], list[tf.Tensor]]


class Probe(Protocol):
    """Fingerprints the batches of a pipeline."""

    def __call__(
        self,
        number: tf.Tensor,
        raw: Sampler,
        prepared: Sampler | None = None,
        hasher: Hasher | None = None,
    ) -> tf.Tensor:
        """Adds graph ops that fingerprint a batch; returns a tensor that depends on them.

        Args:
            number: The position of the batch in its iterator.
            raw: Samples the rows as they are read.
            prepared: Samples the rows after the deterministic `map`s that were deferred.
            hasher: Hashes all examples of the batch.
        """


def shared_tensors(element: Any, is_random: Sequence[bool] = ()) -> list[tf.Tensor]:
    """Returns the tensors of an element that must be equal on all workers.

    Args:
        element: An example or a batch.
        is_random: For each leaf, whether workers augment it with different random numbers.
    """
    tensors = []
    for leaf, is_skipped in itertools.zip_longest(_leaves(element), is_random):
        if not is_skipped:
            tensors += [leaf.header[..., 2]] if isinstance(leaf, Either) else tensors_of(leaf)
    return tensors[:_MAX_TENSORS]


def _leaves(element: Any) -> list[Any]:
    """Flattens a nest like `tf.nest.flatten`, but keeps each `Either` together."""
    if isinstance(element, Either) or not tf.nest.is_nested(element):
        return [element]
    children = [element[key] for key in sorted(element)] if hasattr(element, "keys") else element
    return [leaf for child in children for leaf in _leaves(child)]


def sample(tensor: tf.Tensor) -> tf.Tensor:
    """Returns a fixed number of evenly spaced values, so that a large tensor is never copied."""
    flat = tf.reshape(tensor, [-1])
    size = tf.size(flat, tf.int64)
    count = min(tensor.shape.num_elements() or _SAMPLED_VALUES, _SAMPLED_VALUES)
    values = flat[:: tf.maximum(size // count, 1)][:count]
    if values.dtype == tf.string:
        values = tf.strings.to_hash_bucket_fast(values, 2**62)
    padding = tf.zeros([count - tf.size(values)], values.dtype)
    return tf.ensure_shape(tf.concat([values, padding], 0), [count])


def digest(tensors: Sequence[tf.Tensor]) -> tf.Tensor:
    """Emits one int64 that fingerprints some tensors."""
    hashes = list(map(_digest_of, tensors))
    return functools.reduce(tf.bitwise.bitwise_xor, hashes) if hashes else tf.constant(0, tf.int64)


def _digest_of(tensor: tf.Tensor) -> tf.Tensor:
    if tensor.dtype == tf.string and tensor.shape.rank == 0:
        # The usual case, a record, is hashed for every example, so it gets a single operation.
        return tf.strings.to_hash_bucket_fast(tensor, 2**62)
    return tf.bitcast(tf.fingerprint(sample(tensor)[None])[0], tf.int64)


def describe(value: np.ndarray) -> pb.BatchTensor:
    """Returns the fingerprint of one tensor of a batch."""
    value = np.atleast_1d(value)
    rows: np.ndarray = value.reshape(len(value), -1) if value.size else value.reshape(0, 1)
    if value.dtype == object:
        rows = np.frombuffer(b"".join(map(_hash, rows.flat)), "<u8").reshape(rows.shape)
    rows = rows[:, :: max(1, rows.nbytes // _HASHED_BYTES)]
    counts = collections.Counter(row.tobytes() for row in rows[:_SAMPLED_VALUES]).values()
    bits = sum(count * math.log2(sum(counts) / count) for count in counts)
    is_float = value.dtype.kind not in "OSUbiu"
    id_pattern, repeated_ids = id_patterns.hashes(value)
    return pb.BatchTensor(
        hash=int.from_bytes(
            _hash(f"{value.dtype} {value.shape} ".encode() + rows.tobytes()), "big"
        ),
        id_pattern=id_pattern,
        repeated_ids=repeated_ids,
        is_float=is_float,
        is_telling=bits >= _IDENTIFYING_BITS and not _holds_positions(value),
        varies=len(counts) > 1,
        checksum=_checksum(rows) if is_float else 0.0,
    )


def describe_own(value: np.ndarray) -> pb.BatchTensor:
    """Like `describe`, for a batch that should differ from those of other workers."""
    described = describe(value)
    # A batch of a few examples is identified by their values, rather than by their order.
    described.is_telling |= describe(np.ravel(value)[:_SAMPLED_VALUES]).is_telling
    return described


def _checksum(rows: np.ndarray) -> float:
    values = np.nan_to_num(np.abs(rows.ravel()).astype(np.float64), posinf=0.0)
    return float(np.sum(values * np.linspace(1, 2, len(values))))


def _holds_positions(value: np.ndarray) -> bool:
    """Returns whether values are row indices, which do not identify the examples.

    The labels of a contrastive loss are an example.
    """
    count = len(value)
    if value.dtype == object or value.size not in (count, count**2):
        return False
    positions = np.arange(count) if value.size == count else np.eye(count, dtype=bool)
    return bool(np.array_equal(value.ravel(), positions.ravel()))


def _hash(data: bytes | str) -> bytes:
    return hashlib.blake2b(tf.compat.as_bytes(data), digest_size=8).digest()


class InputCheck:
    """Sends the fingerprints of batches 0, 1, 2, 4, 8 and so on of every pass to the aggregator.

    Args:
        key: Identifies the input in the job; the same on all workers.
        send: Sends a message without waiting.
        summary: Describes the pipeline, so that the aggregator can name the cause of a difference.
        steps_per_epoch: The length of an epoch, if it is known. Every epoch has a compared batch.
        tally: Compares all examples of a pass, if single batches cannot prove a fault.

    Attributes:
        is_positioned: Whether the batches are comparable even if this worker has joined late.
        is_real: Returns whether the batch with a number is the job's, and not a placeholder.
    """

    def __init__(
        self,
        key: int,
        send: Callable[[pb.FirstBatch], None],
        summary: pb.InputSummary,
        steps_per_epoch: int | None = None,
        tally: ExampleTally | None = None,
    ) -> None:
        self._key, self._tally = key, tally
        self._send = send
        self._summary = summary
        self._interval = min(steps_per_epoch or _MAX_INTERVAL, _MAX_INTERVAL)
        self.is_positioned = False
        self.is_real: Callable[[int], bool] = lambda number: True
        self._branches = 0
        self._pass = 0
        # For each branch, how often its batch 0 has been read in this pass.
        self._starts: collections.Counter[int] = collections.Counter()

    def begin_pass(self, number: int) -> None:
        """Starts fingerprinting a new pass over the data; call it before creating an iterator."""
        self._pass = number
        self._starts.clear()
        if self._tally is not None:
            self._tally.begin_pass(number)

    def end_pass(self) -> None:
        """Records that the iterator of the current pass has yielded all of its batches."""
        if self._tally is not None:
            self._tally.end_pass()

    def compare(self, *arrays: np.ndarray) -> None:
        """Reports values that all workers must share in this pass; by default, the summary."""
        self._report(INPUT_BRANCHES - 1, False, np.int64(0), *arrays)

    def __call__(
        self,
        number: tf.Tensor,
        raw: Sampler,
        prepared: Sampler | None = None,
        hasher: Hasher | None = None,
    ) -> tf.Tensor:
        """Adds graph ops that report batch fingerprints; each call is compared separately."""
        return self._emit(False, self._tallied(number, hasher), raw, prepared)

    def of_own_part(self, number: tf.Tensor, batch: Any) -> Any:
        """Returns a batch that no other worker should get, after ops that report it."""
        return after(batch, self._emit(True, number, functools.partial(shared_tensors, batch)))

    def of_own_batches(self, batches: tf.data.Dataset) -> tf.data.Dataset:
        """Returns the batches that a script has chosen for this worker, and reports them."""

        def check(pair: tuple[tf.Tensor, Any]) -> Any:
            number, batch = pair
            hasher = functools.partial(hashes_of_batch, batch)
            return self.of_own_part(self._tallied(number, hasher), batch)

        return map_elements(batches.enumerate(), check)

    def _tallied(self, number: tf.Tensor, hasher: Hasher | None) -> tf.Tensor:
        """Returns `number`, after ops that add the batch to the tally."""
        if self._tally is None or hasher is None:
            return number
        return self._tally.emit(number, hasher, lambda position: self.is_real(position))

    def _emit(
        self, is_own: bool, number: tf.Tensor, raw: Sampler, prepared: Sampler | None = None
    ) -> tf.Tensor:
        branch = self._branches % INPUT_BRANCHES
        self._branches += 1

        def skip() -> tf.Tensor:
            return number

        def report(sampler: Sampler) -> tf.Tensor:
            return python_int(functools.partial(self._report, branch, is_own), number, *sampler())

        def choose() -> tf.Tensor:
            choice = python_int(functools.partial(self._choose, branch), number)
            reports = [functools.partial(report, each) for each in (raw, prepared) if each]
            # An index beyond the end selects the last function.
            return tf.switch_case(tf.cast(choice, tf.int32), [skip, *reports])

        is_power_of_two = tf.equal(tf.bitwise.bitwise_and(number, number - 1), 0)
        return tf.cond(is_power_of_two | tf.equal(number % self._interval, 0), choose, skip)

    def _choose(self, branch: int, number: np.int64) -> np.int64:
        """Selects what to fingerprint: 0 for nothing, 1 for raw and 2 for preprocessed data."""
        # A resumed iterator starts with a later batch.
        self._starts[branch] += int(number == 0 or not self._starts[branch])
        # A `repeat` further down restarts the numbering, at a time that depends on prefetching.
        if self._starts[branch] != 1 or not self.is_real(int(number)):
            return np.int64(0)
        return np.int64(2 if self._pass == 0 and number == 0 else 1)

    def _report(self, branch: int, is_own: bool, number: np.int64, *tensors: np.ndarray) -> Any:
        message = pb.FirstBatch(
            input=self._key * INPUT_BRANCHES + branch,
            input_pass=self._pass,
            batch=int(number),
            tensors=map(describe_own if self._summary.is_per_worker else describe, tensors),
            summary=self._summary,
            is_positioned=self.is_positioned,
            is_own=is_own,
        )
        self._send(message)
        return np.int64(0)
