"""Jobs under faults, whose workers defer updates and keep changing their schedule."""

import pytest

from tf_syncdist.balancing import share_schedule
from tf_syncdist.propagation.schedule_choice import ScheduleChooser

from .drawn import DRAWS, drawn
from .job import Job, Settings
from .layered import alternate


@pytest.fixture(autouse=True)
def frequent_changes(monkeypatch):
    monkeypatch.setattr(ScheduleChooser, "changes", alternate)


@pytest.mark.parametrize("kind", range(len(DRAWS)))
def test_jobs_end_well(kind):
    # The first has no backup worker, and the second reads input of unknown length.
    for number in (0, 4, 7):
        seed = number * len(DRAWS) + kind
        settings = drawn(seed)
        if not settings.first:
            wrong = Job(seed, settings._replace(layered=True, period=1)).run().wrong
            assert not wrong, f"seed {seed}: {wrong}"


def speeds_at_the_end(seed):
    """Returns the link speeds that the workers know after a job with faults."""
    job = Job(seed, drawn(seed)._replace(times_links=True))
    speeds = set()
    ended = job.ended

    def record(host, program):
        speeds.add(host.session._link_speed)
        ended(host, program)

    job.ended = record
    wrong = job.run().wrong
    assert not wrong, f"seed {seed}: {wrong}"
    return speeds


def test_restarted_and_late_workers_know_the_same_link_speed():
    kinds = [kind for kind, (_, faults) in enumerate(DRAWS) if faults[0].startswith("kill_")]
    found = [speeds_at_the_end(seed) for seed in kinds]
    assert [len(speeds) for speeds in found] == [1] * len(kinds)
    assert any(speed.bytes_per_second for speeds in found for speed in speeds)


def test_the_schedule_changes_in_both_directions():
    result = Job(0, Settings(("jump_clock",), count=4, layered=True)).run()
    assert not result.wrong
    log = "\n".join(text for *_, text in result.log)
    assert "gradients are sent by layers" in log and "gradients are sent in large buckets" in log


def test_a_change_for_a_step_that_may_have_started_is_detected(monkeypatch):
    settings = drawn(8)._replace(layered=True)
    assert not Job(8, settings).run().wrong
    monkeypatch.setattr(share_schedule, "first_step", lambda closing, *_: closing + 1)
    assert Job(8, settings).run().wrong
