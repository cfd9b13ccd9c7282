"""Simulated workers with the default propagation between hosts, whose schedule keeps changing."""

import functools
import types

import numpy as np

from tf_syncdist.propagation.queue import IN_ORDER
from tf_syncdist.propagation.schedule_choice import ScheduleChange
from tf_syncdist.propagation.slices import TensorSpec, plan, with_priorities
from tf_syncdist.step.runtime.controller import RunController
from tf_syncdist.step.runtime.step_machine import Mode, Step

from .program import Program

_SLICE_BYTES = 16
_SETTINGS = [np.zeros(()), np.zeros(())]


def alternate(_, latest, first_step):
    """Replaces `ScheduleChooser.changes`: a probe or a lasting change, every few steps."""
    if first_step < latest.step + 3:
        return []
    change = ScheduleChange(first_step, not latest.is_layered)
    is_probe = latest.is_layered and first_step % 3
    return [change, ScheduleChange(first_step + 1, True)] if is_probe else [change]


class LayeredProgram(Program):
    """Defers the updates of layered steps if the job does; two tensors form its gradient.

    Attributes:
        on_update: Called with a view of this program after each step's update, or skipped step.
        between_buckets: If set, computes the second bucket, after the first one has been sent.
    """

    variables = frozenset()

    def __init__(self, session, *args):
        super().__init__(session, *args)
        self.deferral = self if session.config.steps_ahead else None
        self.on_update = lambda view: None
        self.between_buckets = None

    def make_controller(self, session, store, _, *args):
        def cut(specs, priorities=None, layered=True):
            nbytes = _SLICE_BYTES if layered else 2**20
            found = plan(specs, nbytes, session.spread(), priority=IN_ORDER)
            return with_priorities(found, priorities) if priorities else found

        return RunController(session, store, cut, *args, has_schedules=True)

    def do_run(self, compute):
        controller = self.controller
        mode = controller.begin(self, *self.shares)
        specs = [TensorSpec("float32", (n,)) for n in (4, self._size - 4)]
        layers = controller.all_reduces.plans.of(specs, [0, 1] if self.deferral else None)
        if mode is Mode.CONTINUE:
            self._apply_previous(layers)
        results = None
        if mode is Mode.REPLAY:
            results = controller.all_reduces.stored(layers)
        elif mode is not Mode.SKIP:
            gradient = np.full(self._size, compute(), "f4")
            gradient[::4] = self._mark
            tensors = [gradient[:4], gradient[4:]]
            buckets = [[tensors[t] for t in bucket.tensors] for bucket in layers.buckets]
            sent = 0
            if self.between_buckets:
                controller.all_reduces.offer(layers, 0, buckets[0])
                sent = 1
                self.between_buckets()
            arrays = [array for bucket in buckets[sent:] for array in bucket]
            if self.deferral and controller.step.is_layered:
                controller.all_reduces.offer_last(layers, sent, [*_SETTINGS, *arrays])
            else:
                results = controller.all_reduces.exchange_last(layers, sent, arrays)
        self.result = None if results is None else np.concatenate(results)
        if self.result is not None:
            self.weights = self.weights + self.result
        is_deferred = results is None and mode is not Mode.SKIP
        controller.finish(self, [np.array(controller.run)])
        if not is_deferred or self.was_given_state and controller.step.previous is None:
            self.on_update(self)

    def _apply_previous(self, layers):
        controller, tensors = self.controller, {}
        for number in reversed(range(len(layers.buckets))):
            found = controller.deferred.part(number)
            tensors |= zip(layers.buckets[number].tensors, found, strict=True)
        if not controller.step.previous.sums.is_lost:
            self.apply_pending([tensors[0], tensors[1]])
        controller.deferred.finish()

    def release_weights(self):
        """No round of this program is repeated, so it saves none."""

    def apply_pending(self, results, settings=None):
        self.result = np.concatenate(results)
        self.weights = self.weights + self.result
        if self._session.exchanges.differs:
            # As without deferral, the checks see a worker with another lineage after its resync.
            return
        view = types.SimpleNamespace(
            weights=self.weights,
            result=self.result,
            was_given_state=self.was_given_state,
            contributors=functools.partial(Program.contributors, self),
            controller=types.SimpleNamespace(run=self.controller.run, step=Step()),
        )
        self.was_given_state = False
        self.on_update(view)
