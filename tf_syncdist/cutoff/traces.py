"""Traces: how long every worker took, round by round, in memory and in a file."""

import collections
import os
from collections.abc import Iterator
from typing import NamedTuple

import numpy as np

from tf_syncdist.cutoff.files import load as load_arrays
from tf_syncdist.cutoff.files import save as save_arrays
from tf_syncdist.cutoff.planning import RoundTimes
from tf_syncdist.errors import TraceError

_KIND, _VERSION = "trace of run-times", 1


class Trace(NamedTuple):
    """How long every worker took for each of many rounds, in their order; see `RoundTimes`.

    Args:
        seconds: float64, [rounds, num_workers]. NaN where a worker was absent, or late: present,
            and needing more than the round's `closed_seconds`.
        closed_seconds: float64, [rounds].
        present: bool, [rounds, num_workers].
    """

    seconds: np.ndarray
    closed_seconds: np.ndarray
    present: np.ndarray

    @property
    def num_rounds(self) -> int:
        """How many rounds there are."""
        return len(self.seconds)

    @property
    def num_workers(self) -> int:
        """How many workers there are."""
        return self.seconds.shape[1]

    def rounds(self) -> Iterator[RoundTimes]:
        """Returns the rounds one by one, numbered from 0."""
        for run, (seconds, closed, present) in enumerate(zip(*self, strict=True)):
            yield RoundTimes(run, seconds, float(closed), present)

    def part(self, begin: int, end: int | None = None) -> Trace:
        """Returns the rounds from `begin` up to, without, `end`."""
        return Trace(*(array[begin:end] for array in self))


def of_seconds(seconds: np.ndarray) -> Trace:
    seconds = np.asarray(seconds, np.float64)
    return checked(Trace(seconds, seconds.max(axis=-1), np.ones(seconds.shape, bool)))


def checked(trace: Trace, num_workers: int | None = None) -> Trace:
    """Returns a trace whose values make sense.

    Raises:
        TraceError: If it is not of `num_workers`, or if times are missing, negative, infinite, or
            NaN where a time belongs. The message names the first such round and worker.
    """
    seconds, closed, present = trace
    if seconds.ndim != 2 or 0 in seconds.shape or seconds.dtype != np.float64:
        raise TraceError(
            "Expected `seconds` as float64 of shape [rounds, workers] with at least one round. "
            f"Received: shape {list(seconds.shape)}, {seconds.dtype}."
        )
    if closed.shape != seconds.shape[:1] or closed.dtype != np.float64:
        raise TraceError(
            f"Expected `closed_seconds` as float64, one for each of {len(seconds)} rounds. "
            f"Received: shape {list(closed.shape)}, {closed.dtype}."
        )
    if present.shape != seconds.shape or present.dtype != np.bool_:
        raise TraceError(
            f"Expected `present` as bool of shape {list(seconds.shape)}, as `seconds` has. "
            f"Received: shape {list(present.shape)}, {present.dtype}."
        )
    if num_workers is not None and num_workers != seconds.shape[1]:
        raise TraceError(
            f"Expected a trace of {num_workers} workers, because the model identifies workers by "
            f"index. Received: a trace of {seconds.shape[1]}. Record one with as many workers."
        )
    _refuse(np.isinf(seconds) | (seconds < 0), seconds, "finite, non-negative step times")
    _refuse(~(np.isfinite(closed) & (closed >= 0)), closed, "the time at which each round closed")
    _refuse(
        np.isnan(seconds).all(axis=1),
        seconds[:, 0],
        "at least one worker's time in each round, not only NaN",
    )
    return trace


def save(path: str | os.PathLike, trace: Trace) -> None:
    """Writes a trace to an .npz file, which is replaced if it exists; no ending is appended.

    Raises:
        TraceError: If the trace makes no sense, see `checked`.
    """
    save_arrays(path, _KIND, _VERSION, checked(trace)._asdict())


def load(path: str | os.PathLike, num_workers: int | None = None) -> Trace:
    """Loads a trace of step times.

    Args:
        path: File written by a job with `record_trace`.
        num_workers: Required number of workers, or `None` to accept any.

    Raises:
        TraceError: If the file is missing, corrupt, not a trace or in an unsupported format
            version, or if it has invalid times or a different number of workers.
    """
    arrays = load_arrays(path, _KIND, (_VERSION,), Trace._fields, TraceError)
    trace = Trace(*(arrays[name] for name in Trace._fields))
    try:
        return checked(trace, num_workers)
    except TraceError as e:
        raise TraceError(f"{e} File: {str(path)!r}.") from e


class Recorder:
    """Collects rounds for a trace.

    Args:
        max_rounds: How many rounds are kept, the newest ones. 2,000 are enough to learn from; a
            round takes 9 bytes per worker.
    """

    def __init__(self, num_workers: int, max_rounds: int = 10_000) -> None:
        self._num_workers = num_workers
        self._rounds: collections.deque[RoundTimes] = collections.deque(maxlen=max_rounds)

    def __len__(self) -> int:
        return len(self._rounds)

    def observe(self, times: RoundTimes) -> None:
        """Adds a round in which anybody had a time; another one tells nothing."""
        if not np.isnan(times.seconds).all():
            self._rounds.append(times)

    def last(self, count: int) -> list[RoundTimes]:
        """Returns the newest rounds, no more than `count`, in their order."""
        return list(self._rounds)[-count:]

    def trace(self) -> Trace:
        """Returns the rounds so far.

        Raises:
            TraceError: If there is none, or if they make no sense, see `checked`.
        """
        shape = (len(self._rounds), self._num_workers)
        return checked(
            Trace(
                np.array([times.seconds for times in self._rounds], np.float64).reshape(shape),
                np.array([times.closed_seconds for times in self._rounds], np.float64),
                np.array([times.present for times in self._rounds], bool).reshape(shape),
            )
        )


def _refuse(wrong: np.ndarray, values: np.ndarray, expected: str) -> None:
    if wrong.any():
        first = [int(i) for i in np.argwhere(wrong)[0]]
        place = f"round {first[0]}" + (f", worker {first[1]}" if len(first) > 1 else "")
        raise TraceError(
            f"Expected {expected}. Received: {values[tuple(first)]} in {place}. NaN is allowed "
            "only for a late or absent worker. Record the trace again."
        )


class Filled(NamedTuple):
    """Run-times without gaps, and how many of late and of absent workers were made up."""

    seconds: np.ndarray
    late: int
    absent: int


def fill(trace: Trace, seed: int = 0) -> Filled:
    """Returns how long everybody would have needed in every round of a trace.

    A late worker's time is drawn from its own measured ones that are longer than the round was, or
    else from everybody's, or else it is the round's length. An absent worker's is drawn from its
    own measured ones, or else from everybody's.
    """
    rng = np.random.default_rng(seed)
    # A clock that does not advance between two messages yields 0.
    seconds = np.where(trace.seconds == 0, 1e-6, trace.seconds)
    everybody = np.sort(seconds[~np.isnan(seconds)])
    missing = np.isnan(seconds)
    late = missing & trace.present
    for worker in np.flatnonzero(missing.any(axis=0)):
        column = seconds[:, worker]
        own = np.sort(column[~np.isnan(column)])
        rounds = np.flatnonzero(missing[:, worker])
        least = np.where(late[rounds, worker], trace.closed_seconds[rounds], 0.0)
        column[rounds] = [_longer(s, own, everybody, rng) for s in least]
    return Filled(seconds, int(late.sum()), int((missing & ~trace.present).sum()))


def _longer(
    seconds: float, own: np.ndarray, everybody: np.ndarray, rng: np.random.Generator
) -> float:
    for known in (own, everybody):
        first = int(np.searchsorted(known, seconds, side="right"))
        if first < len(known):
            return float(known[rng.integers(first, len(known))])
    return seconds
