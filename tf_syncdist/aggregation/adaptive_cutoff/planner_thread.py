"""What is done with every round that is over, while workers compute for the next one."""

import collections
import logging
import threading
import time
from collections.abc import Callable

from tf_syncdist.aggregation.adaptive_cutoff.model_training import Trainings
from tf_syncdist.cutoff import RoundTimes, traces
from tf_syncdist.cutoff.planning import Plan, Planner
from tf_syncdist.cutoff.policies.learned import LearnedPlanner
from tf_syncdist.errors import TraceError

_log = logging.getLogger("tf_syncdist")

# A planner that is slower than the rounds does not keep more of them waiting.
_MOST_WAITING = 1000

# How often it is looked whether a trace is to be written, or a model is trained.
_LOOK_SECONDS = 0.5

# A trace is written anew every time, which takes longer the more rounds there are.
_LEAST_SECONDS = 10.0
_SHARE = 50.0

_MOST_ROUNDS = 100_000
_MOST_BYTES = 256 * 2**20
_BYTES_PER_WORKER = 9


class TraceFile:
    """A trace that is written now and then, so that a crash costs little of it."""

    def __init__(self, path: str, num_workers: int, on_event: Callable[[str], None]) -> None:
        most = min(_MOST_ROUNDS, _MOST_BYTES // (_BYTES_PER_WORKER * num_workers))
        self._recorder = traces.Recorder(num_workers, most)
        self._path = path
        self._on_event = on_event
        self._due_at = time.monotonic() + _LEAST_SECONDS
        self._has_news = self._has_failed = False

    def observe(self, found: list[RoundTimes]) -> None:
        """Adds rounds, and writes the file if it has not been written for some time."""
        for times in found:
            self._recorder.observe(times)
        self._has_news |= bool(found)
        if time.monotonic() >= self._due_at:
            self.save()

    def save(self) -> None:
        """Writes the file if it does not have all rounds."""
        if not self._has_news or not len(self._recorder):
            return
        began = time.monotonic()
        try:
            traces.save(self._path, self._recorder.trace())
            self._has_news = False
        except (OSError, TraceError) as e:
            if not self._has_failed:
                self._on_event(f"the step-time trace could not be written to {self._path}: {e}")
            self._has_failed = True
        ended = time.monotonic()
        self._due_at = ended + max(_LEAST_SECONDS, _SHARE * (ended - began))


class Planning:
    """A thread that shows rounds that are over to a planner, and hands on what it plans.

    Rounds never wait for it. If it cannot keep up, it plans for the newest round only.

    Args:
        on_plan: Called with a run and the plan for the first round from it on.
        on_failure: Called with what the planner was to do and what came of it; it is not asked any
            more.
        on_event: Called with what is to be logged.
    """

    def __init__(
        self,
        planner: Planner | None,
        on_plan: Callable[[int, Plan], None],
        on_failure: Callable[[str, Exception], None],
        on_event: Callable[[str], None],
        trace: TraceFile | None = None,
    ) -> None:
        self._planner = planner
        self._trainings: Trainings | None = None
        if isinstance(planner, LearnedPlanner):
            self._trainings = Trainings(planner, on_event)
        self._on_plan = on_plan
        self._on_failure = on_failure
        self._trace = trace
        self._waiting: collections.deque[RoundTimes] = collections.deque(maxlen=_MOST_WAITING)
        self._changed = threading.Condition()
        self._closed = False
        self._thread = threading.Thread(target=self._work, name="tf_syncdist_plans", daemon=True)
        self._thread.start()

    def tell(self, times: RoundTimes) -> None:
        """Tells of a round that is over; never blocks."""
        with self._changed:
            self._waiting.append(times)
            self._changed.notify()

    def close(self, timeout_seconds: float = 5.0) -> None:
        """Ends the thread, and a training with it; the trace is written. May be called twice."""
        with self._changed:
            self._closed = True
            self._changed.notify()
        if threading.current_thread() is not self._thread:
            self._thread.join(timeout_seconds)

    # How.

    def _work(self) -> None:
        closed = False
        try:
            while not closed:
                with self._changed:
                    self._changed.wait_for(lambda: self._waiting or self._closed, _LOOK_SECONDS)
                    found, closed = list(self._waiting), self._closed
                    self._waiting.clear()
                if self._trace is not None:
                    self._trace.observe(found)
                if self._planner is not None and found:
                    self._ask(self._planner, found)
                if self._trainings is not None:
                    self._trainings.look()
        except Exception:  # noqa: BLE001 - rounds go on without plans
            _log.exception(
                "unexpected error in the cutoff planner thread; rounds continue without new plans"
            )
        finally:
            if self._trainings is not None:
                self._trainings.close()
            if self._trace is not None:
                self._trace.save()

    def _ask(self, planner: Planner, found: list[RoundTimes]) -> None:
        """Shows rounds that are over to the planner, and hands on what it plans for the next."""
        what = "observe"
        try:
            for times in found:
                planner.observe(times)
            what = "plan"
            self._on_plan(found[-1].run + 1, planner.plan())
        except Exception as e:  # noqa: BLE001 - no policy is worth a job
            _log.exception("the cutoff policy raised an exception in %s()", what)
            self._planner = None
            self._on_failure(what, e)
