"""`propagation="auto"` on real connections, with workers that sleep instead of computing."""

import contextlib
import time

import numpy as np
import pytest

from tf_syncdist.propagation.policies import AutoPropagation, cutter, serialize
from tf_syncdist.propagation.slices import TensorSpec
from tf_syncdist.step.runtime.controller import RunController
from tf_syncdist.step.runtime.step_machine import Mode

from ..transport.conftest import Service, Site, Store

pytestmark = pytest.mark.timeout(200)

STEPS, LAYERS, ELEMENTS = 22, 4, 50_000


class Trainer(Site):
    """Calls a controller as the graph of a step with a deferred update does."""

    variables = frozenset()

    def __init__(self, session, policy, layer_seconds):
        super().__init__(("a",), replayable=True)
        self.deferral, self.total, self.deferred_steps = self, 0.0, 0
        self._layer_seconds = layer_seconds
        cut = cutter(policy, None, session.spread, 2)
        self._controller = RunController(
            session, Store(0), cut, lambda: None, print, has_schedules=True
        )

    def train(self):
        for step in range(STEPS):
            self._step(np.full(ELEMENTS, step, "float32"))
        self._controller.deferred.settle()

    def _step(self, gradient):
        controller = self._controller
        is_pending = controller.begin(self) is Mode.CONTINUE
        plan = controller.all_reduces.plans.of(
            [TensorSpec("float32", (ELEMENTS,))] * LAYERS, range(LAYERS)
        )
        for bucket in reversed(range(LAYERS)):
            if is_pending:
                self.apply_pending(controller.deferred.part(bucket))
            time.sleep(self._layer_seconds)
        if is_pending:
            controller.deferred.finish()
            self.deferred_steps += 1
        for bucket in range(LAYERS - 1):
            controller.all_reduces.offer(plan, bucket, [gradient])
            time.sleep(self._layer_seconds)
        controller.all_reduces.offer_last(plan, LAYERS - 1, [np.zeros(()), np.zeros(()), gradient])
        controller.finish(self, [])

    def apply_pending(self, results, settings=None):
        self.total += sum(result.mean() for result in results)

    def release_weights(self):
        pass


@pytest.mark.parametrize(
    ("limit_gbps", "slice_elements", "layer_seconds", "choice"),
    [(0.03, ELEMENTS, 0.04, "by priority"), (0.0, 100, 0.0, "in the order of backpropagation")],
)
def test_the_choice_is_applied_and_announced(limit_gbps, slice_elements, layer_seconds, choice):
    policy = AutoPropagation(slice_elements)
    service = Service(
        2,
        transport="grpc",
        propagation=serialize(policy),
        credit_bytes=policy.credit_bytes,
        steps_ahead=1,
        limit_gbps=limit_gbps,
        detection_seconds=30.0,
    )
    with contextlib.closing(service):
        trainers = [Trainer(session, policy, layer_seconds) for session in service.sessions()]
        service.together(*(trainer.train for trainer in trainers))
    (line,) = [line for line in service.notices[0] if "gradients are sent" in line]
    assert line.startswith(f"gradients are sent {choice}: each step takes")
    for trainer in trainers:
        assert trainer.total == 2 * LAYERS * sum(range(STEPS))
        assert bool(trainer.deferred_steps) == (choice == "by priority")
