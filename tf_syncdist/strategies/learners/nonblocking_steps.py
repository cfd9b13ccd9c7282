"""A worker's runs by its own clock: what it does around a step to mix its model with others.

The graph calls it; it knows no TensorFlow.
"""

import contextlib
import dataclasses
import threading
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

import numpy as np

from tf_syncdist.errors import SyncDistError
from tf_syncdist.observability.mixing_reports import Exchanges, MixingReport
from tf_syncdist.step.runtime.step_driver import remember_first_error
from tf_syncdist.strategies.learners.exchangers import Exchanger, Key
from tf_syncdist.strategies.learners.missed_models import MissedModel
from tf_syncdist.transport.session.session import Session

if TYPE_CHECKING:
    from tf_syncdist.strategies.learners.learners import MixedVariables


@dataclasses.dataclass(eq=False)
class NonblockingSteps:
    """Takes a worker through its runs; no run waits for another worker.

    The program may look at the model on any thread, also during a run. `fit` returns how many fits
    have begun, which every worker counts alike. `is_fit_past` returns whether the job had completed
    the current one before this process joined.
    """

    session: Session
    exchanger: Exchanger
    period: int
    fit: Callable[[], int]
    on_notice: Callable[[str], None]
    is_fit_past: Callable[[], bool] = bool

    def __post_init__(self) -> None:
        self.run = 0
        self.missed: MissedModel | None = None
        self.error: BaseException | None = None
        # Exchangers hold one conversation at a time. Whoever talks waits for its answer with a
        # deadline, and so does whoever waits for the lock. A run that begins may have to look.
        self._lock = threading.RLock()
        # What was trained, the last one at the end.
        self._trained: list[MixedVariables] = []
        self._key: Key | None = None
        # In which fit this worker's program was when it began with that.
        self._begun_in = 0
        self._was_rewritten = self._is_behind = self._is_running = False
        self._distance: float | None = None

    # Called by the graph, which takes lists of arrays.

    def begin(self, model: MixedVariables) -> list[np.ndarray]:
        """Begins a run; returns whether models are mixed in it."""
        with self._lock, remember_first_error(self):
            self.session.check()
            known = self._model
            is_new = known is None or not known.is_like(model)
            if is_new:
                self._check_new(model)
                if self.missed is not None:
                    self.missed.check_replaced_by(model)
                # The other variables may be in this model, too.
                self.refresh_if_trained()
            if is_new or self._was_rewritten:
                self._start(model, self._next_key(is_new))
            if self.missed is not None and self.missed.is_valid_in(self.fit()):
                self.missed = None
            due = np.array(self.run % self.period == 0)
            self.run += 1
            self._is_behind = self._is_running = True
            return [due]

    def exchange(self, *arrays: np.ndarray) -> list[np.ndarray]:
        """Returns what others say to this worker's values; each array as it was shaped."""
        with self._lock, remember_first_error(self):
            found = self.exchanger.exchange(self.run, [a.reshape(-1) for a in arrays])
            return [f.reshape(a.shape) for f, a in zip(found, arrays, strict=True)]

    def finish(self) -> list[np.ndarray]:
        self._is_running = False
        return []

    # Called from outside of runs.

    def up_to_date(self) -> contextlib.AbstractContextManager:
        self.refresh_if_trained()
        return contextlib.nullcontext()

    def refresh_if_trained(self) -> None:
        """Lets everything outside of training see what all workers have come to."""
        with self._lock:
            if self._is_behind:
                self.refresh()

    def refresh(self) -> None:
        """As `refresh_if_trained`, also if only other workers have trained since."""
        with self._lock:
            model = self._model
            has_failed = self.error is not None or self.session.has_failed
            if model is None or self._was_rewritten or has_failed:
                return
            # What a run in progress comes to is not in it.
            self._is_behind = self._is_running
            try:
                own = model.read(own=True)
                common = self.exchanger.consensus(self.run, own, self._is_running)
                self._distance = _distance(own, common)
            except SyncDistError as e:
                if not self.session.has_failed:
                    raise
                self.on_notice(
                    f"could not fetch the shared model; using this worker's last copy: {e}"
                )
                return
            if not self._was_rewritten:
                model.assign(common, own=False)

    def trains(self, variable: object) -> bool:
        """Returns whether a variable of the program's is in the model that is trained now."""
        model = self._model
        return model is not None and model.has(variable)

    def written(self, variable: object) -> None:
        """Lets all be mixed anew if the program has written a variable that is trained now."""
        if self.trains(variable):
            # Without the lock: who looks just now, on another thread, is to see it.
            self._was_rewritten = True

    def answer_state_requests(self) -> None:
        """Nobody asks: who comes late begins with the center, or with a partner's model."""

    def mixing_report(self) -> MixingReport:
        with self._lock:
            self.refresh_if_trained()
            config, center_bytes = self.session.config, 0
            workers: tuple[Exchanges, ...] = ()
            if config.center and not config.serves and not self.session.has_failed:
                reply = self.session.report()
                center_bytes = reply.center_bytes
                workers = tuple(
                    Exchanges(
                        w.mixed + w.too_stale,
                        w.mixed,
                        too_stale=w.too_stale,
                        staleness_sum=w.staleness_sum,
                        staleness_max=w.staleness_max,
                    )
                    for w in reply.workers
                )
            return MixingReport(
                config.worker,
                config.num_workers,
                self.run,
                self.exchanger.counts,
                workers,
                self._distance,
                center_bytes,
            )

    # How.

    @property
    def _model(self) -> MixedVariables | None:
        """What was trained last, unless the program has thrown it away."""
        return next((model for model in self._trained[-1:] if model.is_alive), None)

    def _check_new(self, model: MixedVariables) -> None:
        """Raises a ValueError if the program goes to and fro between two sets of variables."""
        is_back = any(m.is_like(model) for m in self._trained)
        if is_back and self._key is not None and self._key[0] == self.fit():
            names = ", ".join(name for name, _, _ in model.specs[:3])
            raise ValueError(
                "Asynchronous strategies cannot alternate between sets of trained variables, "
                "because they synchronize the model as a whole. Received: a step that switches "
                f"back to {names}. Update all variables in one function, and pass that function "
                "to strategy.run."
            )

    def _next_key(self, is_new: bool) -> Key:
        """Returns which training begins: of a new model, or of one that the program has written."""
        fit, key = self.fit(), self._key
        if key is None or fit > key[0] or (is_new and fit < key[0]):
            return fit, 0
        if is_new or (fit == key[0] and fit == self._begun_in):
            return fit, key[1] + 1
        # It has joined others that were ahead in the program, and comes now to where they were:
        # what it has written, they had written before.
        return key

    def _start(self, model: MixedVariables, key: Key) -> None:
        # What is written from here on is not in what this begins with.
        self._was_rewritten = False
        self._begun_in = self.fit()
        own, self.missed = model.read(own=False), None
        values, self._key = self.exchanger.start(model.specs, own, key)
        if self._key[0] > self.fit():
            self.missed = MissedModel(model, self.fit(), valid_from=self._key[0])
        elif self.is_fit_past() and all(map(np.array_equal, values, own)):
            self.missed = MissedModel(model, self.fit(), valid_from=None)
        model.assign(values, own=True)
        former = [m for m in self._trained if m.is_alive and not m.is_like(model)]
        self._trained = [*former, model]


def _distance(one: Sequence[np.ndarray], other: Sequence[np.ndarray]) -> float:
    size = sum(v.size for v in one)
    with np.errstate(over="ignore", invalid="ignore"):
        pairs = zip(one, other, strict=True)
        squares = sum(float(np.sum(np.square(a - b, dtype=np.float64))) for a, b in pairs)
    return float(np.sqrt(squares / size)) if size else 0.0
