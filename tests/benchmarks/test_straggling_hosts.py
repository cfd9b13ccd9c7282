"""The host scenarios of `benchmarks.stragglers`."""

import importlib.util

import numpy as np
import pytest

from .. import hosts  # noqa: F401 - makes `benchmarks` importable
from ..multi_worker.harness import forking_variables

from benchmarks.hosts import namespaces  # isort: skip
from benchmarks.stragglers.hosts import cluster, table, trials  # isort: skip


def test_the_pauses_are_as_documented():
    for scenario, expected in (("throttled_host", [0, 0, 0, 0.8]), ("pausing_hosts", [1 / 6] * 4)):
        pauses = trials.pauses(scenario, 0, 2000)
        paused = [sum(p.end - p.start for p in pauses if p.host == h) / 2000 for h in range(4)]
        assert paused == pytest.approx(expected, abs=0.02)
    first, again, other = (trials.pauses("pausing_hosts", seed, 20) for seed in (0, 0, 1))
    assert first == again != other


def test_only_used_examples_count():
    used = np.array([(step / 10, step * trials.BATCH_SIZE / 4) for step in range(100)])
    assert cluster.batches_per_second([used] * 3 + [used * [1, 0]], 1.05, 5) == pytest.approx(7.5)


def test_the_table_has_medians_and_ranges():
    key = {"benchmark": table.BENCHMARK, "scenario": "pausing_hosts", "system": "ddp"}
    rows = [{**key, "healthy": 10, "paused": rate} for rate in (0, 4, 5)]
    assert table.table(rows).endswith("| PyTorch DDP | 100 (100–100) | 250 (200–inf) |")


@pytest.mark.release
@pytest.mark.timeout(900)
def test_jobs_train_while_their_hosts_pause(monkeypatch):
    if reason := namespaces.why_not():
        pytest.skip(reason)
    for name, value in forking_variables().items():
        monkeypatch.setenv(name, value)
    # Pauses this frequent show in every period of the aggregators' meters.
    monkeypatch.setattr(trials, "_MEAN_RUN_SECONDS", 0.5)
    jobs = [trials.Trial("pausing_hosts", 0, "backup"), trials.Trial("throttled_host", 0, "ps")]
    if importlib.util.find_spec("torch"):
        jobs.append(trials.Trial("throttled_host", 0, "ddp"))
    rows = {job.system: row for job, row in cluster.measure(jobs, cluster.Durations(1, 0, 30))}
    assert all(row["paused"] > 0 for row in rows.values())
    log = rows["backup"]["log"]
    assert "--ps_hosts" in log and "lossy" not in log, log
    assert f":{namespaces.PORTS['ps']}" in rows["ps"]["log"]
    if "ddp" in rows:
        # It would do up to 10 batches per second without the pauses.
        assert rows["ddp"]["paused"] < 5
