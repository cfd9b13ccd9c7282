"""Simulated jobs that are large enough for sampled probes and stretched timers."""

from .job import Job, Settings
from .large import LargeJob
from .test_scenarios import Script


def test_every_machine_beyond_the_sixteenth_gets_a_shard_and_probes_stay_few() -> None:
    job = LargeJob(18, runs_to_end=False)
    assert not job.run().wrong
    assert job.figures["shards"] == 18
    assert job.figures["start"]["probes"] < 50 * 18 and job.figures["failover"]["probes"] < 5 * 18


def test_a_service_that_answers_its_first_probes_late_still_gets_a_shard() -> None:
    def stall_last_service(job: Job) -> None:
        while not any(host.session and host.session.started for host in job.hosts):
            job.world.sleep(0.0001)
        job.hosts[-1].service.suspended_until = job.world.now + 4.0

    job = Job(0, Settings(()))
    job.faults = Script(job, [(0.0, stall_last_service)])
    assert not job.run().wrong
    assert [len(host.session.shards) for host in job.hosts] == [4] * 4


def test_a_service_that_hangs_right_after_the_link_survey_does_not_end_the_job() -> None:
    def stall_last_service(job: Job) -> None:
        while not any(host.session and len(host.session.shards) > 1 for host in job.hosts):
            job.world.sleep(0.0002)
        job.hosts[-1].service.suspended_until = job.world.now + 45.0

    job = Job(0, Settings(()))
    job.faults = Script(job, [(0.0, stall_last_service)])
    assert not job.run().wrong
