"""Each collective with late, lost and restarted workers, and with failover.

After a change, try more seeds with the variable TF_SYNCDIST_TEST_SEEDS.
"""

import collections
import os
import random

import numpy as np
import pytest

from tf_syncdist.errors import CollectiveError
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.collectives import chunks, result_store
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.collectives.reductions import Combination
from tf_syncdist.worker.script_collectives import ScriptCollectives, ScriptPhase

from .fits import FitHost, FitJob
from .job import Settings

SEEDS = range(int(os.environ.get("TF_SYNCDIST_TEST_SEEDS", 1)))
LAYOUTS = {"hosts": {}, "backup": {"b": 1}, "ps": {"ps": 2}, "one host": {"can_move": False}}
METHODS = ("barrier", "broadcast", "all_gather", "chief_first", "reduce")
VICTIM, SIZE = 2, 100


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(chunks, "CHUNK_BYTES", 512)


class ScriptHost(FitHost):
    """Runs `job.script` before, in and after a `fit`."""

    def _train(self):
        self._join()
        job, say = self.job, self._world.printer(self.worker)
        self.session = session = job.open_session(self, say)
        self.program = program = job.program_type(session, say, self._world.monotonic)
        controller = program.controller
        self.calls = ScriptCollectives(
            session, lambda: controller.run, controller.deferred.settle, say
        )

        def on_batch_end(step):
            self.run = controller.run
            if step == 3:
                job.script(self, "in fit")

        job.script(self, "before")
        self.calls.begin_section(1, ScriptPhase.EPOCH)
        program.fit(job.compute, on_batch_end)
        self.calls.begin_section(1, ScriptPhase.OUTSIDE_FIT)
        job.script(self, "after")
        # A script that ends at once would not be there for a restarted worker.
        program.fit(job.compute, lambda step: None)
        session.goodbye(pb.FINISHED, controller.run)
        self.runs_done = controller.run
        session.wait_all_gone(60, controller.answer_state_requests)
        session.close()
        self.worker.end()


class ScriptJob(FitJob):
    host_type = ScriptHost

    def __init__(self, seed, layout, script, loses_none=True, **options):
        settings = Settings((), compute_seconds=0.5, **LAYOUTS[layout], **options)
        super().__init__(seed, settings, None)
        self.script, self.loses_none = script, loses_none

    def config(self, host):
        return super().config(host)._replace(skips_lost_examples=not self.loses_none)

    def _direct(self):
        while any(host.runs_done is None and not host.is_lost for host in self.hosts):
            assert self.world.now < 150, "workers are stuck"
            self.world.sleep(0.25)
        self.world.stop()


def run(seed, layout, script, **options):
    result = ScriptJob(seed, layout, script, **options).run()
    assert not result.wrong, "\n".join(map(str, result.log[-40:]))


def call(host, method, place, events):
    """Makes one call, checks it, and returns a result that must be the same on all workers."""
    own = (host.index, host.job.world.now, bytes(8 * SIZE))
    events.append(host.index)
    if method == "barrier":
        host.calls.barrier("script", None)
        assert set(events) >= {h.index for h in host.job.hosts if not h.is_lost} - {VICTIM}
    elif method == "broadcast":
        return host.calls.broadcast(own, "script", None)
    elif method == "all_gather":
        values = host.calls.all_gather(own, "script", None)
        assert {value[0] for value in values} >= ({0, 1, 2, 3} if host.job.loses_none else {1, 3})
        return tuple(values)
    elif method == "chief_first":
        with host.calls.chief_first("script", None):
            if "downloaded" not in events:
                assert host.index == min(h.index for h in host.job.hosts if not h.is_lost)
                host.job.world.sleep(0.002)
                events.append("downloaded")
    else:
        collective = Collective(place, is_replayable=True).at(host.program.controller.run, 0)
        terms = [(Combination.SUM, np.full(SIZE, 8**host.index))]
        reduced = host.session.collectives.reduce(collective, terms)
        assert set(reduced.values[0]) == {sum(8**worker for worker in reduced.workers)}
        return tuple(reduced.workers)


def inject(job, fault, dice):
    """Causes a fault while the victim makes a call, which the others are waiting in."""
    victim, coordinator = job.hosts[VICTIM], (job.tasks or job.hosts)[0]
    job.world.sleep(8.0 if fault == "late" else 1.0)
    actions = {
        "late": [],
        "lost": [victim.lose],
        "restarted": [victim.kill_worker],
        "aggregator restarted": [coordinator.kill_service],
        "failover": [coordinator.lose],
        "both restarted": [coordinator.kill_service, victim.kill_worker],
    }
    for action in actions[fault]:
        job.world.at(10 ** dice.uniform(-4, -1.5), action)


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("method", METHODS)
@pytest.mark.parametrize(
    "fault", ["late", "lost", "restarted", "aggregator restarted", "failover", "both restarted"]
)
def test_all_workers_get_the_same_result(fault, method, seed):
    dice = random.Random(f"{fault} {method} {seed}")
    layout = dice.choice([name for name in LAYOUTS if (name, fault) != ("one host", "failover")])
    # Training cannot start without worker 0, and a job without steps is not recovered.
    places = ["in fit", "after"] + ["before"] * (fault in ("late", "lost", "restarted"))
    pending = {(VICTIM, dice.choice(places))}
    events, results = collections.defaultdict(list), collections.defaultdict(dict)

    def script(host, place):
        if (host.index, place) in pending:
            pending.clear()
            inject(host.job, fault, dice)
        try:
            results[place][host] = call(host, method, place, events[place])
        except CollectiveError as error:
            assert (fault, method) == ("failover", "broadcast") and "chief left" in str(error)
            results[place][host] = "no chief"

    run(seed, layout, script, loses_none=fault not in ("lost", "failover"))
    assert len(results) == 3 and not pending
    for by_host in results.values():
        assert len({result for host, result in by_host.items() if not host.is_lost}) == 1


@pytest.mark.parametrize("place", ["before", "in fit", "after"])
@pytest.mark.parametrize(("layout", "caller"), [("hosts", 0), ("backup", 1)])
def test_a_call_that_the_others_skip_raises_and_training_continues(layout, caller, place):
    errors = []

    def script(host, here):
        if (host.index, here) == (caller, place):
            with pytest.raises(CollectiveError, match="was skipped by workers") as error:
                host.calls.barrier("script", None)
            errors.append(error)

    run(0, layout, script)
    assert len(errors) == 1


def test_a_restarted_worker_reports_a_result_that_is_gone(monkeypatch):
    monkeypatch.setattr(result_store, "MAX_BYTES", 4000)
    outcomes = []

    def script(host, place):
        if place == "before":
            try:
                outcomes.append(len(host.calls.broadcast(bytes(5000), "script", None)))
            except CollectiveError as error:
                outcomes.append(str(error))
            assert host.calls.broadcast(host.index, "script", None) == 0
        elif (host.index, len(outcomes)) == (VICTIM, 4):
            host.job.world.at(0.001, host.kill_worker)

    run(0, "hosts", script)
    assert outcomes[:4] == [5000] * 4 and "does not have that call's result" in outcomes[4]


@pytest.mark.parametrize("seed", range(20 * len(SEEDS)))
@pytest.mark.parametrize("layout", ["one host", "hosts"])
def test_a_restarted_aggregator_waits_for_the_results_that_its_worker_replays(layout, seed):
    """The restarted worker's first call can overtake the survivor's upload of that result."""
    values, pending = [], {(0, "after")}

    def script(host, place):
        if place == "before":
            values.append(host.calls.broadcast(host.job.world.now, "script", None))
        elif (host.index, place) in pending:
            pending.clear()
            host.job.network.slow[1] = 0.5
            host.job.world.at(0.001, host.kill_service)
            host.job.world.at(0.001, host.kill_worker)
            host.job.world.sleep(1.0)

    run(seed, layout, script, workers=2)
    assert values == [values[0]] * 3
