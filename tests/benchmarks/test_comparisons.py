"""The tables that compare systems. tests/commands runs their jobs."""

import json
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest

from .. import hosts  # noqa: F401 - makes `benchmarks` importable

from benchmarks.common import cpu_usage, summary  # isort: skip
from benchmarks.long_jobs import table as long_job_table  # isort: skip
from benchmarks.overlap import table as overlap_table  # isort: skip
from benchmarks.stragglers import prediction, scenarios  # isort: skip
from benchmarks.stragglers import table as straggler_table  # isort: skip
from benchmarks.time_to_accuracy.results import Results  # isort: skip


def _run(*arguments: str) -> subprocess.CompletedProcess:
    command, root = [sys.executable, "-m", *arguments], Path(__file__).parents[2]
    return subprocess.run(command, cwd=root, text=True, capture_output=True, timeout=120)


def _training(system: str, seed: int, seconds: float, accuracy: float = 0.86) -> dict:
    key = {"benchmark": "stragglers", "scenario": "slow_link", "system": system, "seed": seed}
    return {**key, "curve": [(1, 2.0, 0.0), (20, seconds, accuracy)]}


@pytest.fixture
def result_file(tmp_path: Path) -> Path:
    path = tmp_path / "rows.json"
    path.write_text(json.dumps([_training("default", 0, 10)]))
    return path


def test_systems_alternate():
    assert ["".join(summary.in_turn("abc", turn)) for turn in range(3)] == ["abc", "cba", "abc"]


def test_a_seed_that_misses_the_target_counts():
    rows = [_training("default", seed, 10 * (seed + 1)) for seed in range(3)]
    rows += [_training("low_rank", 0, 5), _training("low_rank", 1, 4)]
    rows.append(_training("low_rank", 2, 3, accuracy=0.5))
    table = straggler_table.tables(rows)["low_rank"]
    assert table.endswith("| 5.0 (4.0–not reached) | 2.00 (0.00–5.00) | 20 | 2.0 |")


def test_there_is_no_speed_up_over_a_default_that_misses_the_target():
    rows = [_training("default", 0, 10, accuracy=0.5), _training("low_rank", 0, 5)]
    assert "| the default missed the target |" in straggler_table.tables(rows)["low_rank"]


def test_step_times_are_compared_within_a_turn_and_link():
    rows = []
    for mbps, turn, ours, ddp in [(0, 0, 0.2, 0.1), (100, 0, 0.4, 0.6), (100, 1, 0.8, 1.2)]:
        key = {"benchmark": "overlap", "model": "vgg", "megabytes": 5, "mbps": mbps, "turn": turn}
        rows.append({**key, "system": "ours", "seconds": ours})
        rows.append({**key, "system": "ddp", "seconds": ddp, "bucket_mb": 0.5})
    expected = "| PyTorch DDP, 0.5 MB buckets | 900 (600–1200) | 1.50 (1.50–1.50) |"
    assert overlap_table.table(rows).endswith(expected)


def test_each_kind_of_link_has_its_own_table():
    key = {"benchmark": "overlap", "model": "vgg", "megabytes": 5, "system": "ours", "turn": 0}
    links = [(0, 0), (100, 0), (1000, 80)]
    tables = overlap_table.tables([{**key, "mbps": m, "rtt_ms": r, "seconds": 1} for m, r in links])
    assert {
        name: [line.split(" | ")[1] for line in table.splitlines()[2:]]
        for name, table in tables.items()
    } == {"healthy_hosts": ["unlimited"], "overlap": ["100 Mb/s"], "regions": ["1000 Mb/s, 80 ms"]}


def test_xla_rows_are_compared_with_the_xla_default_in_the_overlap_table():
    key = {"benchmark": "overlap", "model": "vgg", "megabytes": 5, "mbps": 0, "turn": 0}
    times = {"ours+xla+devices": 0.2, "ours+xla+devices+serial": 0.3}
    rows = [{**key, "system": system, "seconds": seconds} for system, seconds in times.items()]
    assert overlap_table.tables(rows)["overlap"].endswith("| 300 (300–300) | 1.50 (1.50–1.50) |")


def test_each_framework_is_compared_with_itself_on_one_host():
    key = {"benchmark": "overlap", "model": "vgg", "megabytes": 5, "mbps": 0, "turn": 0}
    times = {"ours": 0.5, "ddp": 0.25, "plain": 0.9, "torch": 0.3}
    rows = [{**key, "system": system, "seconds": seconds} for system, seconds in times.items()]
    gains = [line.split("|")[-2].strip() for line in overlap_table.table(rows).splitlines()[2:]]
    assert gains == ["1.80 (1.80–1.80)", "1.20 (1.20–1.20)", "", ""]


@pytest.mark.parametrize(("stolen", "warns"), [(8, False), (60, True)])
def test_a_busy_hypervisor_gets_a_warning(stolen, warns, capsys):
    first = cpu_usage.sample()
    last = first._replace(
        total=first.total + 200, idle=first.idle + 100, stolen=first.stolen + stolen
    )
    assert cpu_usage.between(first, last) == {"cpu_idle": 0.5, "cpu_stolen": stolen / 200}
    assert ("withheld 30%" in capsys.readouterr().err) == warns


def test_a_measurement_resumes_only_with_the_same_settings(result_file):
    results = Results(str(result_file))
    results.require_settings("stragglers", {"seed": 0})
    with pytest.raises(SystemExit, match="Use a new file"):
        results.require_settings("stragglers", {"seed": 1})


def test_fill_writes_only_the_tables_that_have_rows(result_file):
    page, names = result_file.with_name("page.md"), ("low_rank", "stragglers")
    page.write_text("".join(f"<!-- table: {n} -->\nold\n<!-- end of table -->\n" for n in names))
    _run("benchmarks.fill", f"--rows={result_file}", str(page)).check_returncode()
    text = page.read_text()
    assert "| default | 10.0 (10.0–10.0) |" in text
    assert "<!-- table: stragglers -->\nold\n" in text


def test_utilization_counts_only_the_hosts_that_are_present():
    key = {"benchmark": "long_jobs", "scenario": "lost_hosts", "is_quick": False, "accuracy": 0.8}
    rows = [
        {**key, "system": system, "seconds": seconds, "step_ends": [20]}
        for system, seconds in (("torchrun", 480), ("default", 320))
    ]
    # Hosts are absent for 60 + 60 + 20 s, so 4 * 320 - 140 host seconds allow 285 steps, not 250.
    assert long_job_table.table(rows).endswith("| 1.50 | 20 | 80.0 (80.0–80.0) | 0.88 (0.94) |")


def test_pauses_are_rare_last_ten_steps_and_fall_into_both_passes():
    pauses = scenarios.pause_seconds("pauses", 0)
    by_step = pauses.sum(axis=(2, 3))
    assert by_step[by_step > 0] == pytest.approx(10 * 0.25)
    assert np.mean(by_step > 0) == pytest.approx(0.01, abs=0.003)
    assert pauses.any(axis=(0, 1)).all()
    assert np.array_equal(pauses, scenarios.pause_seconds("pauses", 0))
    assert not scenarios.pause_seconds("healthy", 0).any()


def _paced_job(scenario: str, system: str, step_seconds: float, late: int = 0) -> dict:
    """Returns a job of 200 steps, which reaches 82.5 % in step 150, after a first step of 9 s."""
    ends = [9 + step_seconds * step for step in range(200)]
    curve = [(step, ends[step - 1], 0.75 + step / 2000) for step in range(20, 201, 20)]
    workers = [{"contributed": 200 - late, "partly_used": late // 4}] * 4
    key = {"benchmark": "stragglers", "scenario": scenario, "system": system, "seed": 0}
    return {**key, "curve": [(1, 9, 0.0), *curve], "step_ends": ends, "workers": workers}


def test_cutoffs_are_compared_after_the_first_step_and_after_equal_steps():
    rows = [_paced_job("pauses", "default", 0.4), _paced_job("pauses", "learned", 0.2, late=20)]
    assert straggler_table.tables(rows)["random_delays"].endswith(
        "| 29.8 (29.8–29.8) | 2.00 (2.00–2.00) |  | 150 (150–150) | 83.0 (83.0–83.0) | 10.0 | 2.5 |"
    )


def test_healthy_hosts_are_compared_by_their_median_step():
    rows = [_paced_job("healthy", "default", 0.2), _paced_job("healthy", "learned", 0.21)]
    rows[1]["step_ends"][-1] += 5
    table = straggler_table.tables(rows)["cutoff_cost"]
    assert table.endswith("| 210 (210–210) | 1.050 (1.050–1.050) |")


def test_the_prediction_uses_the_delays_of_the_real_job():
    slowest = 0.6 * scenarios.slowdowns("heavy_tail", 1, None).max(axis=1)
    ends = prediction.step_ends("heavy_tail", "default", 1)
    assert ends[100] == pytest.approx(slowest[1:101].sum(), abs=0.001)
