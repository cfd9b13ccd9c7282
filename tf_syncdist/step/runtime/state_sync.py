"""Keeps a worker's variables equal to its peers': the initial broadcast, and state transfers."""

import contextlib
import weakref
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from tf_syncdist.errors import MissingExamplesError
from tf_syncdist.propagation.variable_matching import Spec
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime.hook_position import Hook, HookPosition
from tf_syncdist.step.runtime.increments import Increments
from tf_syncdist.step.runtime.interfaces import ScriptStore, StepRecord, VariableStore
from tf_syncdist.step.runtime.step_driver import StepDriver
from tf_syncdist.step.runtime.step_machine import (
    AwaitedState,
    Awaits,
    FitChanged,
    Lag,
    Restored,
    ScriptChecked,
    Signal,
    Step,
)
from tf_syncdist.transport.collectives import value_trees
from tf_syncdist.transport.session.session import Session
from tf_syncdist.transport.session.state_transfer import GivenVariables


class _State(NamedTuple):
    """A training state. Outside of a `fit`, it has only variables."""

    values: list[np.ndarray]
    specs: list[Spec]
    last_sections: list[int]
    position: HookPosition | None = None
    script: Any = None
    omits_script: bool = False
    totals: Any = None


class StateSync:
    """Restores this worker's training state from peers, and serves their requests.

    `Step.lag` says how far that state is from the job's.

    Attributes:
        fit: The `fit` in progress, or 0. The life cycle sets it with `inside`.
        was_frozen: Whether the latest step follows a comparison of the weights, after which a peer
            that has diverged requests a state.
        training_callbacks: The callbacks that have taken steps on this worker or on the source of
            its state; see `keras_hooks/training_callbacks.py`.
    """

    def __init__(
        self,
        session: Session,
        store: VariableStore,
        steps: StepDriver,
        increments: Increments,
        warn: Callable[[str], None],
    ) -> None:
        self._increments = increments
        self.fit = 0
        self.was_frozen = False
        self.training_callbacks: frozenset[str] = frozenset()
        self._session, self._store, self._steps, self._warn = session, store, steps, warn
        self._worker = session.config.worker
        self._synchronized: weakref.WeakSet[StepRecord] = weakref.WeakSet()
        self._frozen: _State | None = None
        self._script: ScriptStore | None = None
        self._position: HookPosition | None = None
        self._has_replaced_worker_0 = self._has_nested_fits = False
        self._catch_ups = 0

    @property
    def _lag(self) -> Lag:
        return self._steps.step.lag

    @property
    def _run(self) -> int:
        return self._steps.step.number

    @contextlib.contextmanager
    def inside(self, fit: int) -> Iterator[None]:
        """Returns the context of a `fit`. One that a callback calls leaves the outer one intact."""
        self._has_nested_fits = bool(self.fit)
        if not self.fit:
            self._steps.handle(FitChanged())
        outer, lag, self.fit = self.fit, self._lag, fit
        try:
            yield
        finally:
            self.fit, self._has_nested_fits = outer, bool(outer)
            self._steps.handle(FitChanged(lag.is_overtaken, lag.awaited))

    def mark_missing(self) -> None:
        """Makes this worker restore the job's state before it computes another step."""
        self._steps.handle(Signal.MISSED)

    def record_script_state(self, is_missing: bool) -> None:
        self._steps.handle(ScriptChecked(is_missing))

    def add_training_callbacks(self, names: Iterable[str]) -> None:
        self.training_callbacks = self.training_callbacks.union(names)

    def miss_fits(self) -> None:
        """Records that this worker skips epochs in which callbacks have called `fit`."""
        self._store.mark_outdated()

    def stand_aside(self) -> None:
        """Lets the job take steps without this worker, until it requests a state."""
        self.mark_missing()
        self._session.spread()
        step = max(self._run, self._lag.resume_at)
        self._resume(pb.StateManifest(step=step, keep=True, is_overtaken=True))

    # Around the script's callbacks.

    @contextlib.contextmanager
    def including(self, script: ScriptStore | None) -> Iterator[None]:
        """Returns a context for one `fit`, in which transfers include the script's state."""
        outer = self._script, self._position
        self._script, self._position = script, None
        try:
            yield
        finally:
            self._script, self._position = outer

    @property
    def position(self) -> HookPosition | None:
        return self._position

    @property
    def catches_up_in_hook(self) -> bool:
        """Whether the restored state is from the middle of the current hook, at a collective."""
        if self._lag.awaited is None or self._position is None:
            return False
        return self._lag.awaited.position < self._position.after_return()

    def before_hook(self, hook: Hook, epoch: int) -> None:
        self._move_to(HookPosition(self.fit, epoch, self._run, hook))

    def before_meeting(self) -> None:
        """Records that the script is about to wait for its peers, perhaps in a callback."""
        if self._position is not None and not self._position.has_returned:
            self._move_to(self._position.after_meeting())

    def after_hook(self) -> None:
        if self._position is not None:
            self._move_to(self._position.after_return())

    def _move_to(self, position: HookPosition) -> None:
        self._position, awaited = position, self._lag.awaited
        is_skipped = position.step <= self._lag.resume_at
        if awaited is None or (position < awaited.position and is_skipped):
            return
        self._steps.handle(Awaits(None))
        if self._lag.lacks_state:
            return
        self._restore_script(awaited.script)
        if is_skipped:
            # The hooks of the skipped steps may have assigned a learning rate or weights.
            self._store.assign(awaited.values)
            self._increments.restore(awaited.totals)

    def _restore_script(self, state: Any) -> None:
        if self._script is not None and state is not None:
            self._script.restore_from_peer(state)

    # Before a step.

    def record_step(self, traced_step: StepRecord) -> None:
        self.was_frozen, self._frozen = self._frozen is not None, None
        # The body of a custom loop counts as a hook, and takes its steps within it.
        self.before_meeting()
        if self._store.record_step(traced_step) and self._steps.step.is_skipped:
            # The last transfer may not have covered the variables of this step.
            self.mark_missing()

    def prepare(self, traced_step: StepRecord) -> None:
        """Gives the variables of a step the job's values, if they may not have them yet."""
        if self._lag.is_overtaken or (traced_step.synchronized and not self._lag.lacks_state):
            return
        specs = [] if traced_step.synchronized else self._store.unsynchronized(traced_step)
        has_missed = False
        if specs or self._lag.lacks_state:
            self._session.wait_started()
            # A worker that restores a state has to resume on all shards.
            self._session.spread()
        if specs:
            has_missed = self._lag.lacks_state or not self._broadcast(specs)
            self._store.commit()
            self._steps.handle(Awaits(None))
        traced_step.synchronized = True
        self._synchronized.add(traced_step)
        if has_missed:
            self._session.states.hold(specs)
        if has_missed or self._lag.lacks_state:
            self._join()

    def _broadcast(self, specs: list[Spec]) -> bool:
        """Takes part in the broadcast of new variables; returns `False` if it has missed that."""
        session, store, step = self._session, self._store, self._run
        flags = store.has_outdated(), self._has_nested_fits
        while not session.states.agree(step, specs, store.read_new(), store.assign_new, *flags):
            if self._worker == session.states.source:
                session.states.give_variables(0, step, store.read_new())
                self._warn_if_successor()
                return True
            if (state := session.states.receive_variables(specs)) is not None:
                store.assign_new(state.values)
                if list(state.names) != [name for name, _, _ in specs]:
                    # The source has built other models besides, so Keras' numbers differ there.
                    store.rename_new(state.names)
                return True
            if not session.states.has_new_source:
                break
        return False

    def _warn_if_successor(self) -> None:
        if self._worker and not self._has_replaced_worker_0:
            self._has_replaced_worker_0 = True
            self._warn(
                "worker 0 is absent or late, so new models start from the weights of worker "
                f"{self._worker}. That is harmless if all workers build and load their models in "
                "the same way. Weights that only worker 0 had loaded are missing; if there are "
                "any, load them on all workers and restart the job"
            )

    def _join(self) -> None:
        session, is_late = self._session, self._lag.lacks_state
        self._restore(level_will_do=True, needs_step=is_late)
        if self._lag.is_overtaken:
            return
        self._warn(
            f"worker {self._worker} restored its training state from a peer and resumes at step "
            f"{self._lag.resume_at}"
        )
        skips_share = not (session.config.elastic or session.config.waits_for_absent)
        if skips_share and not (is_late or session.wait_started().in_progress):
            # It is connected while it catches up, so the job may not report it as absent.
            self._warn(
                f"worker {self._worker} missed the broadcast of the initial variables because it "
                "was unreachable. The job skips its share of each batch until it has caught up, "
                "so the result may differ from a run without failures. Restart the job if you "
                "need an exact result"
            )

    def reset(self) -> None:
        """Makes the next step broadcast all its variables again. All workers must call it."""
        for traced_step in self._synchronized:
            traced_step.synchronized = False
        self._frozen = None
        self._steps.handle(Awaits(None))
        self._store.reset()
        self._session.states.hold_all()

    def join_level(self, lineage: int, rounds: int) -> None:
        """Resumes at the step at which the peers wait, after `reset`, without a state transfer."""
        self._steps.handle(Signal.LEVEL)
        self._resume(pb.StateManifest(step=self._run, lineage=lineage, rounds=rounds), True)

    # Restoring the state.

    def catch_up(self) -> None:
        """Restores the state of a peer that is ahead, because the next results are gone."""
        self._restore()
        source = "will restore the result of this `fit`"
        if not self._lag.is_overtaken:
            source = "restored its training state"
        self._warn(
            f"worker {self._worker} was too far behind at step {self._run}; it {source} from "
            f"a peer and skips to step {self._lag.resume_at}"
        )
        self._catch_ups += 1
        # The first time is usually due to an outage, which needs no advice.
        if self._catch_ups == 2:
            self._warn(
                f"worker {self._worker} has fallen behind repeatedly. If this continues, check the "
                "speed of its machine, its input and its batch callbacks, which also run for "
                "skipped steps"
            )

    def follow_majority(self) -> None:
        """Restores a peer's state after a split brain, if a peer is available."""
        self._restore(may_keep=True)

    def resync(self, source: int, names: Sequence[str]) -> None:
        """Restores the state of a worker from which the named variables have diverged."""
        self.warn_of_divergence(source, names)
        self._restore(source)

    def warn_of_divergence(self, source: int, names: Sequence[str]) -> None:
        more = f" and {len(names) - 1} more variable(s)" if len(names) > 1 else ""
        self._warn(
            f"worker {self._worker} diverged from worker {source} in {names[0]!r}{more} after "
            f"{self._run} step(s); resynchronizing from worker {source}"
        )

    def _restore(self, source: int | None = None, **conditions: bool) -> None:
        session, store = self._session, self._store
        session.states.request_variables(self._run, source, fit=self.fit, **conditions)
        state = session.states.receive_variables(store.specs(), store.last_sections())
        assert state is not None and state.told is not None
        if not state.told.keep:
            self._frozen = None
            self._steps.handle(Restored(state.run, state.told.is_overtaken))
            if not self._lag.is_overtaken:
                store.assign(state.values)
                self._receive_script(state)
        self._resume(state.told)

    def _receive_script(self, state: GivenVariables) -> None:
        if not state.attachment:
            return
        fields, script, callbacks, totals = value_trees.from_buffer(memoryview(state.attachment))
        self.add_training_callbacks(callbacks)
        if fields is None or self._position is None:
            self._increments.restore(totals)
            return
        position = HookPosition(*fields)
        if position == self._position:
            self._restore_script(script)
        if position > self._position and position.fit == self.fit:
            self._steps.handle(Awaits(AwaitedState(state.values, position, script, totals)))
        elif (position.fit, position.epoch) == (self._position.fit, self._position.epoch):
            # Keras has reset the metrics of an earlier epoch.
            self._increments.restore(totals)

    def _resume(self, manifest: pb.StateManifest, is_level: bool = False) -> None:
        missed = max(0, manifest.rounds - self.rounds)
        self._session.resume(manifest.step, missed, manifest, is_level)

    # Serving the state.

    @property
    def rounds(self) -> int:
        """The number of rounds up to this worker's state, including those that it has missed."""
        return sum(self._session.counts.values())

    def freeze(self, freezes: bool = True) -> None:
        """Serves the current values until the next step, whatever the script assigns meanwhile.

        A callback may change the weights on this worker alone. A receiver that has the same
        callback has yet to call it.
        """
        if not freezes:
            self._frozen = None
            return
        self.before_meeting()
        omits_script = self._script is not None and not self._script.is_cheap_to_read
        with self._steps.up_to_date() as store:
            self._frozen = self._read(store, omits_script)

    def serve(self, blocked: Step | None = None) -> None:
        """Sends this worker's state to the workers that have requested it.

        Args:
            blocked: A step whose round waits for absent workers. They get the state before it.
        """
        if self._lag.lacks_state or not self._store.specs():
            return
        position, frozen = self._position, self._frozen
        if frozen is not None and frozen.omits_script and frozen.position != position:
            # The callbacks no longer have the state that belongs to those values.
            frozen = None
        if not (position is None or position.is_exact or frozen or self._lag.awaited):
            # No wait in the middle of a hook depends on the receiver, so a later one serves it.
            return
        if blocked is not None:
            self._serve_before(blocked)
            return
        with self._steps.up_to_date() as store:
            if self._steps.step.has_incomplete_previous:
                return
            # Applying a deferred update may have led to a state transfer.
            state = frozen if frozen is not None and frozen is self._frozen else self._read(store)
        if state.omits_script and self._script is not None:
            state = state._replace(script=self._script.read_for_peer())
        # On the input's thread, the callbacks may have run while it was reading.
        if self._position is position:
            self._send(state, self._run)

    def _serve_before(self, blocked: Step) -> None:
        if blocked.number != self._run:
            # Its update is deferred, so the next step or the callbacks may have changed the state.
            has_hooks = self._position is not None and self._position.step != blocked.number
            if has_hooks or self._steps.step.is_running:
                return
        if blocked.attempt.interrupted is not None and blocked.attempt.interrupted.applied:
            raise MissingExamplesError(
                "A worker cannot rejoin, because the step that waits for it has already updated "
                "some layers, and the other workers lack the memory for its examples. Restart the "
                "whole job; with `BackupAndRestore`, it resumes from the last backup."
            )
        values = self._store.read_before(blocked.attempt.snapshot)
        self._send(self._read(self._store)._replace(values=values), blocked.number)

    def _send(self, state: _State, step: int) -> None:
        session = self._session
        attachment, callbacks = b"", sorted(self.training_callbacks)
        if state.position is not None or callbacks or state.totals:
            parts = state.position, state.script, callbacks, state.totals
            attachment = b"".join(value_trees.to_buffers(parts))
        for request in () if self._lag.lacks_state else session.states.take_state_requests():
            step, sections = max(step, self._lag.resume_at), state.last_sections
            session.states.give_variables(
                request, step, state.values, state.specs, self.rounds, sections, attachment
            )

    def _read(self, store: VariableStore, omits_script: bool = False) -> _State:
        # The values come first: a variable that is freed meanwhile then has no name.
        values, awaited = store.read(), self._lag.awaited
        position, script, totals = self._position, None, self._increments.read_for_peer()
        if awaited is not None:
            pairs = zip(values, awaited.values, strict=True)
            values = [own if restored is None else restored for own, restored in pairs]
            position, script, omits_script = awaited.position, awaited.script, False
            totals = awaited.totals
        elif position is not None and self._script is not None and not omits_script:
            script = self._script.read_for_peer()
        specs, sections = store.specs(), store.last_sections()
        return _State(values, specs, sections, position, script, omits_script, totals)
