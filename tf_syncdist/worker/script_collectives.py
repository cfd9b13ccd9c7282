"""The collectives that a user's script calls. This module does not import TensorFlow.

Each call is one all-gather that also carries the method's name and its place in the script, so that
all workers report calls that do not match. Calls are numbered within a *section* of the script: the
code between two `fit` calls, or one epoch. A restarted worker skips whole sections, so it numbers
its calls as the others did, and gets their stored results.
"""

import contextlib
import copy
import dataclasses
import enum
import time
from collections.abc import Callable, Collection, Iterator
from typing import Any, NamedTuple

from tf_syncdist.cluster import departures, failed_tasks
from tf_syncdist.errors import CollectiveError, SyncDistError
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.tf_internals import overriding
from tf_syncdist.transport.collectives import result_store, value_trees
from tf_syncdist.transport.collectives.description import Collective, Yields
from tf_syncdist.transport.session.absent_workers import permanent_failure
from tf_syncdist.transport.session.session import Session

# Separate names keep frequent calls in training from displacing the results of the script's setup.
_IN_SETUP = Collective("script's call", pb.WAIT_FOR_LIVE, Yields.LAST, is_replayable=True)
_IN_TRAINING = dataclasses.replace(_IN_SETUP, name="script's call in training")

# The pause between two attempts of a `broadcast` whose chief is being restarted.
_RETRY_SECONDS = 2.0

_SAME_CALLS = (
    "Every worker must make the same calls in the same order, so do not put them under "
    "`if strategy.is_chief:`."
)


class ScriptPhase(enum.IntEnum):
    """The kinds of sections, in the order in which a `fit` passes through them."""

    TRAIN_BEGIN = 0
    EPOCH = 1
    TRAIN_END = 2
    OUTSIDE_FIT = 3


class _Entry(NamedTuple):
    """One worker's contribution to a call. `error` says why it has no value."""

    method: str
    caller: str
    is_chief: bool
    value: Any = None
    error: str = ""


def copy_of(value: Any) -> Any:
    """Returns a value as another worker would receive it; raises a `TypeError` if it could not."""
    data = memoryview(b"".join(_serialized(value)))
    return copy.deepcopy(value_trees.from_buffer(data))


def _serialized(value: Any) -> list[memoryview]:
    try:
        return value_trees.to_buffers(value)
    except (TypeError, RecursionError) as error:
        reason = error if isinstance(error, TypeError) else "containers that are nested too deeply"
        raise TypeError(
            "`value` must consist of numbers, strings, bytes, arrays and `None`, nested in lists, "
            f"tuples and dicts. Received: {reason}. Convert it first, for example with `str`, "
            "`list` or `dataclasses.asdict`."
        ) from None


class ScriptCollectives:
    """Implements the strategy's methods of the same names in a job of several workers.

    In all of them, `caller` is the file and line of the script's call.

    Args:
        session: This worker's session.
        count_steps: Returns this worker's number of steps, or `None` with an asynchronous strategy.
        prepare: Completes deferred updates, and the recovery from a failed `fit`.
        warn: Logs a warning.
    """

    _is_in_block = False

    def __init__(
        self,
        session: Session,
        count_steps: Callable[[], int | None],
        prepare: Callable[[], None],
        warn: Callable[[str], None],
    ) -> None:
        self._session, self._count_steps = session, count_steps
        self._prepare, self._warn = prepare, warn
        self._worker = session.config.worker
        # Whether `broadcast` or `all_gather` has been called in the current section.
        self.has_received_values = False
        config = session.config
        self._previous_workers = set() if config.elastic else set(range(config.num_workers))
        self._section: tuple[int, ...] = (0, ScriptPhase.OUTSIDE_FIT, 0)
        # The step at which the section began, that of the last call, and the calls since then.
        self._first_step = self._last_step = self._count = 0

    def begin_section(self, fit: int, phase: ScriptPhase, epoch: int = 0) -> None:
        self._section, self.has_received_values = (fit, phase, epoch), False
        self._first_step = self._count_steps() or 0
        self._last_step = self._count = 0

    def barrier(self, caller: str, timeout: float | None) -> None:
        self._exchange(self._entry("barrier", caller), timeout)

    def broadcast(self, value: Any, caller: str, timeout: float | None) -> Any:
        own = self._entry("broadcast", caller)
        follows_fit = self._section[0] > 0 and self._section[1] == ScriptPhase.OUTSIDE_FIT
        is_repeatable = follows_fit and self._count_steps() == self._first_step
        if is_repeatable and self._worker == 0:
            # See `Worker.is_chief_of_script`.
            own = own._replace(is_chief=True)
        deadline = time.monotonic() + (timeout or self._session.config.timeout_seconds)
        while True:
            entries = self._exchange_values(own, value if own.is_chief else None, timeout)
            for entry in entries.values():
                if entry.is_chief:
                    return copy.deepcopy(entry.value)
            if not (is_repeatable and self._expects_worker_0) or time.monotonic() > deadline:
                break
            # A restarted worker replays the attempts that it has missed without a pause.
            time.sleep(_RETRY_SECONDS * (self._worker in entries))
        raise CollectiveError(
            f"The chief left the job before it reached {_describe(own)}, so there is no value to "
            "receive. Check the chief's log, and restart the job."
        )

    @property
    def _expects_worker_0(self) -> bool:
        if not departures.job_has_restarts():
            return False
        return not failed_tasks.how_it_failed(self._session.config.workers[0])

    def all_gather(self, value: Any, caller: str, timeout: float | None) -> list[Any]:
        own = self._entry("all_gather", caller)
        entries = self._exchange_values(own, value, timeout)
        if self._needs_all(own) and self._absent_from(entries):
            entries = self._gather_again(own, value, timeout, self._absent_from(entries))
        return [copy.deepcopy(entry.value) for entry in entries.values()]

    def _needs_all(self, own: _Entry) -> bool:
        """Returns whether a call must not return without the value of every worker."""
        config = self._session.config
        return own.method == "all_gather" and not (config.elastic or config.skips_lost_examples)

    def _absent_from(self, entries: dict[int, _Entry]) -> set[int]:
        return set(range(self._session.config.num_workers)) - entries.keys()

    def _gather_again(
        self, own: _Entry, value: Any, timeout: float | None, absent: set[int]
    ) -> dict[int, _Entry]:
        """Repeats an incomplete `all_gather`, and now also waits for workers that are not live.

        A returning worker gets the stored incomplete result, so it repeats the call as well. The
        first attempt cannot wait like this: a restarted worker must be able to replay a complete
        result after another worker has failed permanently.
        """

        def check_can_return() -> None:
            if cause := permanent_failure(self._session):
                raise _incomplete(own, absent, cause)

        check_can_return()
        if self._worker not in absent:
            self._warn(f"{_describe(own)} waits for {_names(absent)} to rejoin the job")
        with self._session.checking_in_waits(check_can_return):
            entries = self._exchange_values(own, value, timeout, awaits_absent=True)
        if still_absent := self._absent_from(entries):
            raise _incomplete(own, still_absent, "the job has continued or ended in the meantime")
        return entries

    @contextlib.contextmanager
    def chief_first(self, caller: str, timeout: float | None) -> Iterator[None]:
        if self._is_in_block:
            yield
            return
        own = self._entry("chief_first", caller)
        while not own.is_chief:
            entries = self._exchange(own, timeout)
            if not entries or any(entry.is_chief for entry in entries.values()):
                break
            # The chief was lost, so the lowest remaining worker goes first.
            own = own._replace(is_chief=self._worker == min(entries))
        try:
            with overriding.changed(self, {"_is_in_block": True}):
                yield
        except Exception as error:
            if own.is_chief:
                self._report(own, error, timeout)
            raise
        while own.is_chief:
            entries = self._exchange(own, timeout)
            # A restarted chief also replays the attempt that its previous process has missed.
            if not entries or any(entry.is_chief for entry in entries.values()):
                break

    def _entry(self, method: str, caller: str) -> _Entry:
        if self._is_in_block:
            raise CollectiveError(
                f"`strategy.{method}` at {caller} is inside `strategy.chief_first()`, which the "
                "workers do not execute at the same time. Move the call after that block."
            )
        self._session.wait_started()
        return _Entry(method, caller, is_chief=self._session.chief == self._worker)

    def _report(self, own: _Entry, error: Exception, timeout: float | None) -> None:
        """Sends this worker's exception in place of its value, so that the others do not wait."""
        with contextlib.suppress(SyncDistError):
            self._exchange(own._replace(error=f"{type(error).__name__}: {error}"), timeout)

    def _exchange_values(
        self, own: _Entry, value: Any, timeout: float | None, awaits_absent: bool = False
    ) -> dict[int, _Entry]:
        try:
            _serialized(value)
        except TypeError as error:
            self._report(own, error, timeout)
            raise
        if entries := self._exchange(own._replace(value=value), timeout, awaits_absent):
            self.has_received_values = True
            return entries
        raise CollectiveError(
            f"Worker {self._worker} joined the running job after {_describe(own)}, and the job "
            f"does not have that call's result. It keeps the last {result_store.MAX_RESULTS} "
            f"results, up to {result_store.MAX_BYTES >> 20} MiB in all. Pass large values through "
            "a file, or restart the whole job."
        )

    def _exchange(
        self, own: _Entry, timeout: float | None, awaits_absent: bool = False
    ) -> dict[int, _Entry]:
        """Returns the workers' entries; none if the call is past and its result is gone."""
        while True:
            collective = dataclasses.replace(self._next(), timeout_seconds=timeout)
            if awaits_absent:
                workers = range(self._session.config.num_workers)
                collective = dataclasses.replace(collective, wait=pb.WAIT_FOR_ABSENT, among=workers)
            gathered = self._session.collectives.all_gather(collective, own)
            entries = {worker: _Entry(*entry) for worker, entry in gathered.values.items()}
            # A restarted custom loop starts in the middle of the calls between two steps.
            is_at_resumed_step = self._is_replaying and self._last_step > 0 and not collective.step
            if not is_at_resumed_step or own.caller in {e.caller for e in entries.values()}:
                break
        if gathered.skipped and self._is_replaying:
            return {}
        _check(own, entries, gathered.skipped)
        missing = (self._previous_workers | {self._worker}) - entries.keys()
        # A `broadcast` without the chief has not completed.
        lacks_chief = own.method == "broadcast" and not any(e.is_chief for e in entries.values())
        if missing and not (lacks_chief or self._needs_all(own)):
            self._warn(
                f"{_describe(own)} was completed without {_names(missing)}, which had left the "
                "job or not joined it yet"
            )
        self._previous_workers = set(entries)
        return entries

    @property
    def _is_replaying(self) -> bool:
        """Whether this process has joined a running job, and has not trained with it yet."""
        session = self._session
        is_late = session.wait_started().in_progress or session.came_again is not None
        finished = session.exchanges.finished
        return is_late and (not finished or (self._count_steps() or 0) < finished)

    def _next(self) -> Collective:
        """Returns the collective for this worker's next call."""
        has_trained = (self._count_steps() or 0) != self._first_step
        self._prepare()
        step = self._count_steps()
        if not has_trained:
            # The recovery from a failed `fit` skips steps.
            self._first_step = step or 0
        # A restarted worker does not know the steps of the `fit` calls that it skips.
        known_step = step if step and has_trained else 0
        self._count = self._count + 1 if known_step == self._last_step else 1
        self._last_step = known_step
        is_training = has_trained or self._section[1] == ScriptPhase.EPOCH
        kind = _IN_TRAINING if is_training else _IN_SETUP
        index = (*self._section, known_step, self._count)
        if step is None:
            # Without common steps, only a later call shows that a worker has passed this one.
            return dataclasses.replace(kind.at(None, *index), is_ordered=True)
        # A worker that has restored a result is at its step, although it has finished none.
        return kind.at(max(min(step, self._session.exchanges.finished), self._first_step), *index)


def _check(own: _Entry, entries: dict[int, _Entry], skipped: list[int]) -> None:
    """Raises a `CollectiveError` unless all live workers have made this call successfully."""
    if skipped:
        raise CollectiveError(f"{_describe(own)} was skipped by {_names(skipped)}. {_SAME_CALLS}")
    for worker, entry in entries.items():
        if entry.method != own.method:
            raise CollectiveError(
                f"This worker called {_describe(own)}, but worker {worker} called "
                f"{_describe(entry)}. {_SAME_CALLS}"
            )
        if entry.error:
            raise CollectiveError(
                f"{_describe(entry)} has failed on worker {worker}. {entry.error}"
            )


def _incomplete(own: _Entry, absent: Collection[int], cause: str) -> CollectiveError:
    return CollectiveError(
        f"{_describe(own)} lacks the value of {_names(absent)}: {cause}. Run the same command "
        "again. To survive a failed worker, launch the job with --max_restarts. To get only the "
        "values of the remaining workers, pass `skip_lost_examples=True` to `SyncReplicasStrategy`."
    )


def _describe(entry: _Entry) -> str:
    return f"`strategy.{entry.method}` at {entry.caller}"


def _names(workers: Collection[int]) -> str:
    return f"worker{'s' * (len(workers) > 1)} {', '.join(map(str, sorted(workers)))}"
