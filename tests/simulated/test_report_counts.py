"""The report counts the steps of all incarnations of a worker, also after failovers."""

import pytest

from tf_syncdist.observability.examples import ExampleCount
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime.controller import RunController

from .job import Job, Settings
from .program import Program
from .test_scenarios import Script

BATCH = 12


@pytest.fixture(autouse=True)
def _count_examples(monkeypatch: pytest.MonkeyPatch) -> None:
    def counting(*args: object) -> RunController:
        controller = RunController(*args, counts_examples=True)
        controller.reports.describe_input(batch_size=BATCH)
        return controller

    monkeypatch.setattr(Program, "make_controller", staticmethod(counting))


@pytest.mark.parametrize("seed", range(2))
@pytest.mark.parametrize("settings", [{}, {"b": 1}, {"can_move": False}], ids=str)
def test_counts_survive_the_loss_of_every_host_in_turn(seed: int, settings: dict) -> None:
    job = Job(seed, Settings((), workers=3, compute_seconds=0.2, **settings))
    reports, sessions = [], set()

    def kill(worker: int) -> None:
        sessions.add(job.hosts[worker].session)
        job.hosts[worker].kill_worker()

    def ended(host, program) -> None:
        Job.ended(job, host, program)
        sessions.add(host.session)
        reports.append(host.session.report())

    job.ended = ended
    job.faults = Script(job, [(10.0, lambda _, w=worker: kill(w)) for worker in (0, 1, 2, 0)])
    assert not job.run().wrong
    assert reports[-1].inherited_rounds
    (examples,) = map(ExampleCount.of, reports[-1].examples)
    part = BATCH / (3 - job.settings.b)
    used = part * sum(session.counts[pb.CONTRIBUTED] for session in sessions)
    assert examples.total == pytest.approx(3 * part * reports[-1].rounds)
    assert examples.absent and abs(examples.trained - used) <= 0.01 * examples.total
    for counts in reports[-1].workers:
        own = [session for session in sessions if session.config.worker == counts.worker]
        expected = sum(session.counts[pb.CONTRIBUTED] for session in own)
        # A process may be killed between a contribution and its result.
        kills = len(own) - 1
        assert expected - counts.uncounted - kills <= counts.contributed <= expected + kills
        assert job.settings.b or not counts.uncounted
