"""Simulated default jobs, in which every update must contain each example exactly once.

Each example of a batch has a weight of its own, to which it adds a number that depends on the step.
So the right weights after any step are known, whatever has failed before. A metric sums the
same numbers, and a factor that a callback assigns before each step multiplies them.
"""

import contextlib
import functools
import itertools
import random
import types
from unittest import mock

import numpy as np

from tf_syncdist.balancing.proportions import fractions, holders, in_whole_units
from tf_syncdist.cutoff import LearnedCutoff
from tf_syncdist.option_table import Trait
from tf_syncdist.propagation.schedule_choice import ScheduleChooser
from tf_syncdist.propagation.slices import TensorSpec
from tf_syncdist.step.runtime.step_machine import Mode
from tf_syncdist.step.runtime.totals import Column, Layout, Total
from tf_syncdist.strategies.replica_input.share_follower import ShareFollower
from tf_syncdist.transport.collectives.reductions import Combination

from .faults import KINDS
from .job import Job, Settings
from .layered import LayeredProgram, alternate

BATCH = 12
_LAYERS = (slice(0, 4), slice(4, BATCH))
_SPECS = [TensorSpec("float32", (layer.stop - layer.start,)) for layer in _LAYERS]
_SETTINGS = [np.zeros(()), np.zeros(())]


def _value(step):
    return step % 7 + 1


class _Snapshot:
    def __init__(self, program):
        self._program, self.count, self._metric = program, program.count, program.carried.read()
        self._factor = program.factor

    def restore(self):
        self.restore_all_but_sums()
        self._program.carried.write(self._metric)

    def restore_all_but_sums(self, keeps_statistics=False):
        self._program.count = self.count

    @contextlib.contextmanager
    def as_first_read(self, is_replaced):
        with mock.patch.object(self._program, "factor", self._factor):
            yield

    def was_assigned(self, accumulation):
        return False


class _Metric:
    """Implements `Carried`."""

    all_reduce = 0

    def __init__(self, workers):
        self.own = np.zeros(BATCH, "f4")
        self.total = Total(self.own, self.own)
        self.layout = Layout([Column("metric", (BATCH,), Combination.SUM)], (), "float32", workers)

    def totals(self):
        return [self.total]

    known_totals = totals

    def read(self):
        return [self.own]

    def write(self, values):
        (self.own,) = values


class RepeatingProgram(LayeredProgram):
    """Takes its steps as `fit` does. It is also the optimizer, which accumulates `period` steps.

    Attributes:
        count: A variable that the forward pass increments, so a discarded attempt must undo that.
        has_own_data: Whether no other worker can compute this worker's examples.
        has_small_memory: Whether the first two workers refuse more than their usual parts.
    """

    may_give_zeros, has_own_data, has_small_memory = True, False, False
    allows_passes = True

    def __init__(self, session, *args):
        super().__init__(session, *args)
        self.weights, self._accumulated = np.zeros(BATCH, "f4"), np.zeros(BATCH, "f4")
        self.count, self.period, self.variables_to_undo = 0, self._period, self
        self.accumulations = [self] if self.period > 1 else []
        self.deferral = None if self.accumulations else self.deferral
        self.carried, self.factor, self._replaced = _Metric(self._workers), 0, {}
        self.controller.repeats.awaits_restarts = True
        self._follower = ShareFollower(session, self.controller, (), lambda *_: None, False)

    def do_run(self, compute):
        controller = self.controller
        attempt = functools.partial(self._attempt, controller.run, compute)
        self.factor = _value(controller.run)
        if self.has_own_data:
            attempt((), self._session.config.worker)
        else:
            self._follower.begin_step()
            batch = types.SimpleNamespace(
                compute=functools.partial(self._within_memory, attempt),
                in_own_context=lambda work: work(),
                usual_shares=(),
                size=BATCH,
            )
            controller.repeats.take_step(batch)
        self.check()

    def _within_memory(self, attempt, shares, owner):
        is_enlarged = owner in holders(shares, self._workers) and shares
        if is_enlarged and self.has_small_memory and self._session.config.worker < 2:
            return self.controller.repeats.passes.refuse(lambda: attempt(shares, owner))
        return attempt(shares, owner)

    def check(self):
        step = self.controller.step
        if step.previous is None and not step.is_ahead:
            self._require(step.number)

    def _require(self, steps):
        total = sum(map(_value, range(steps - steps % self.period)))
        assert self.count == steps and (self.weights == total).all(), (
            f"after {steps} steps, expected {total} for each example, but the count is "
            f"{self.count} and the weights are {self.weights}"
        )
        metric = self.carried.total.value
        assert (metric == total).all(), f"after {steps} steps, the metric is {metric}, not {total}"

    def _attempt(self, step, compute, shares, owner):
        controller = self.controller
        mode = controller.begin(
            self, 0 if owner is None else fractions(shares, self._workers)[owner]
        )
        layers = controller.all_reduces.plans.of(_SPECS, [0, 1] if self.deferral else None)
        if mode is not Mode.SKIP:
            self.count += 1
        if mode is Mode.CONTINUE:
            self._apply_previous(layers)
        if controller.step.computes:
            compute()
            edges = [0, *itertools.accumulate(in_whole_units(shares or [1] * self._workers, BATCH))]
            gradient = np.zeros(BATCH, "f4")
            if owner is not None:
                gradient[edges[owner] : edges[owner + 1]] = self.factor
            self._accumulated += gradient
            self.carried.own = self.carried.own + gradient
            if owner is not None and controller.step.contributes and not controller.step.is_ahead:
                assert len({*self.weights}) == 1, f"a gradient sees the weights {self.weights}"
        if mode is not Mode.SKIP and not self.count % self.period:
            self._update(layers, mode)
        controller.finish(self, [np.array(step)])

    def _update(self, layers, mode):
        step, all_reduces = self.controller.step, self.controller.all_reduces
        tensors = [self._accumulated[layer].copy() for layer in _LAYERS]
        self.clear()
        if mode is Mode.REPLAY and step.attempt.interrupted is not None:
            all_reduces.defer_stored(layers, _SETTINGS)
            return
        if mode is Mode.REPLAY:
            self.apply_pending(all_reduces.stored(layers, is_deferrable=bool(self.deferral)))
            return
        buckets = [[tensors[t] for t in bucket.tensors] for bucket in layers.buckets]
        sent = int(bool(self.between_buckets) and len(buckets) > 1)
        if sent:
            all_reduces.offer(layers, 0, buckets[0])
            self.between_buckets()
        arrays = [array for bucket in buckets[sent:] for array in bucket]
        if self.deferral and step.is_layered:
            all_reduces.offer_last(layers, sent, [*_SETTINGS, *arrays])
        else:
            self.apply_pending(all_reduces.exchange_last(layers, sent, arrays))

    # The deferred update.

    def _apply_previous(self, layers):
        for number in reversed(range(len(layers.buckets))):
            self.apply_buckets({number: self.controller.deferred.part(number)})
        self.controller.deferred.finish()

    def release_weights(self):
        self._replaced.clear()

    def save_weights(self, step, bucket, sums):
        for tensor in self.controller.all_reduces.plans.of(_SPECS, [0, 1]).buckets[bucket].tensors:
            self._replaced[step, tensor] = self.weights[_LAYERS[tensor]].copy()

    @contextlib.contextmanager
    def before_update(self, step, is_replaced):
        updated = self.weights.copy()
        for (saved_at, tensor), values in self._replaced.items():
            if saved_at == step:
                self.weights[_LAYERS[tensor]] = values
        try:
            yield
        finally:
            self.weights = self.weights if is_replaced() else updated

    def apply_buckets(self, parts, settings=None):
        layers = self.controller.all_reduces.plans.of(_SPECS, [0, 1])
        for number, sums in parts.items():
            for tensor, values in zip(layers.buckets[number].tensors, sums, strict=True):
                self.weights[_LAYERS[tensor]] += values

    def apply_pending(self, results, settings=None):
        self.weights += np.concatenate(results)

    # `Undoable` and `Accumulation`.

    recurrent_states = ()

    def snapshot(self):
        return _Snapshot(self)

    def position(self):
        return self.count % self.period

    def move_to(self, position):
        self.count += position - self.position()

    def clear(self):
        self._accumulated[:] = 0

    # `VariableStore`.

    def specs(self):
        return [("weights", "float32", (BATCH,)), ("count", "int64", ())]

    def read(self):
        return [self.weights.copy(), np.array(self.count)]

    read_new = read

    def read_before(self, snapshot):
        return [self.weights.copy(), np.array(snapshot.count)]

    def assign(self, values):
        self.weights, self.count = values[0].copy(), int(values[1])


class _OwnDataProgram(RepeatingProgram):
    has_own_data = True


class _SmallMemoryProgram(RepeatingProgram):
    has_small_memory, allows_passes = True, False


class RepeatingJob(Job):
    """Its programs check their own weights, also those that a checkpoint would contain."""

    def __init__(self, seed, settings, program_type=RepeatingProgram):
        super().__init__(seed, settings._replace(alike=True))
        self.program_type = program_type

    def config(self, host):
        # Unlike model averaging, gradient accumulation does not announce its period.
        ahead = int(self.settings.layered)
        traits = (Trait.AUTO_SHARES.name,) if self.settings.policy else ()
        config = super().config(host)._replace(steps_ahead=ahead, traits=traits)
        return config._replace(repeats_rounds=True, waits_for_absent=True)

    def compute(self):
        if self.settings.policy and self.world.random.random() < 0.05:
            self.world.sleep(self.world.random.uniform(1.0, 3.0))
        return super().compute()

    def _direct(self):
        # In the first steps, `Faults` takes a restarted worker for a voter, and breaks the quorum.
        self._await(lambda: max(host.run for host in self.hosts) > 3, "the first steps")
        super()._direct()

    def ran(self, host, program):
        program.check()

    saved = ran

    def ended(self, host, program):
        program.check()
        super().ended(host, program)


def with_faults(seed):
    dice, faults = random.Random(seed), tuple(KINDS)
    program_type = (_OwnDataProgram, _SmallMemoryProgram, *[RepeatingProgram] * 5)[seed % 7]
    is_layered, waits = dice.random() < 0.5, program_type is not RepeatingProgram
    if waits:
        # The job would wait for that host until its timeout.
        faults = tuple(kind for kind in faults if kind not in ("lose_host", "jump_clock"))
    if program_type is _SmallMemoryProgram:
        # docs/guarantees.md lists this limit: a step cannot wait for a worker that has left it.
        faults = tuple(kind for kind in faults if kind not in ("cut_host", "cut_link", "split"))
    settings = Settings(
        faults,
        count=4,
        pause=2.0,
        workers=dice.choice((3, 3, 4, 5)),
        ps=dice.choice((0, 0, 0, 2)),
        compute_seconds=0.3,
        period=1 if waits else dice.choice((1, 1, 1, 3)),
        layered=is_layered,
        staggered=is_layered,
        policy=LearnedCutoff() if seed % 3 == 2 else None,
    )
    return RepeatingJob(seed, settings, program_type)


def run(seed):
    with mock.patch.object(ScheduleChooser, "changes", alternate):
        result = with_faults(seed).run()
    # docs/guarantees.md lists this limit too.
    return (
        result._replace(wrong="") if "has already updated some layers" in result.wrong else result
    )
