"""`python -m tf_syncdist.simulate`, comparisons, and traces with gaps."""

import json
import subprocess
import sys

import numpy as np
import pytest

from tf_syncdist.cutoff import BackupWorkers, traces
from tf_syncdist.cutoff.policies.replay import static_throughputs
from tf_syncdist.cutoff.traces import Trace
from tf_syncdist.errors import TraceError
from tf_syncdist.simulation import comparison, console, laws
from tf_syncdist.simulation.jobs import simulate

from .parsed import parsed


def trace(rounds: int, workers: int = 5, late: int = 0) -> Trace:
    """A trace whose last `late` workers of every round were late, from the second on."""
    seconds = laws.law("lognormal:0.3").sample(rounds, workers, np.random.default_rng(0))
    whole = traces.of_seconds(seconds)
    if not late:
        return whole
    closed = np.sort(seconds, axis=1)[:, -1 - late]
    closed[0] = seconds[0].max()
    return whole._replace(
        seconds=np.where(seconds <= closed[:, None], seconds, np.nan), closed_seconds=closed
    )


def run(capsys: pytest.CaptureFixture, **arguments: object) -> str:
    console.run(parsed(**arguments))
    return capsys.readouterr().out


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        ("--law=gamma", "must be one of chen2016"),
        ("--workers=4 --cutoff=backup:4", "at most 3"),
        ("--trace=/nowhere/trace.npz", "which does not exist"),
        ("--workers=0", "--workers=0"),
        ("--nodes=0", "--nodes=0"),
        ("--dedicated_aggregators", "needs --pauses"),
        ("--pauses=1:9 --strategies", "cannot be combined"),
    ],
)
def test_mistakes_end_with_a_message(flags: str, message: str) -> None:
    done = subprocess.run(
        [sys.executable, "-m", "tf_syncdist.simulate", *flags.split()],
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert done.returncode == 1
    assert message in done.stderr and "Traceback" not in done.stderr


def test_what_is_written_is_what_was_simulated(tmp_path, capsys: pytest.CaptureFixture) -> None:
    file = tmp_path / "rows.json"
    cutoffs = ["full", "backup:2", "order_statistics"]
    arguments = dict(workers=9, rounds=40, law="pareto:1.5", seed=3, late_workers_stay_busy=True)
    out = run(capsys, cutoff=cutoffs, json_out=str(file), sweep=True, **arguments)
    data = json.loads(file.read_text())
    assert [row["policy"] for row in data["rows"]] == cutoffs
    seconds = laws.law("pareto:1.5").sample(40, 9, np.random.default_rng(3))
    outcome = simulate(seconds, BackupWorkers(2), late_workers_stay_busy=True)
    row = data["rows"][1]
    assert row["throughput"] == pytest.approx(outcome.throughput)
    assert row["dropped"] == outcome.dropped.tolist()
    assert row["skipped"] == outcome.skipped.tolist()
    assert row["oracle_ratio"] == pytest.approx(row["throughput"] / data["oracle_throughput"])
    assert data["sweep"]["throughputs"][2] == pytest.approx(outcome.throughput)
    best = data["sweep"]["best"]
    assert f"best: b = {best}" in out
    assert data["sweep"]["throughputs"][best] == max(data["sweep"]["throughputs"])
    for name in cutoffs:
        assert name in out


def test_the_curve_without_persistence_is_that_of_the_rounds() -> None:
    seconds = laws.law("chen2016").sample(50, 12, np.random.default_rng(0))
    swept = comparison.sweep(seconds)
    assert swept.backup_workers == list(range(12))
    for b in (0, 3, 11):
        simulated = simulate(seconds, BackupWorkers(b)).throughput
        assert swept.throughputs[b] == pytest.approx(simulated)


def test_a_trace_is_compared_as_it_is(tmp_path, capsys: pytest.CaptureFixture) -> None:
    recorded = trace(150)
    traces.save(tmp_path / "trace", recorded)
    file = tmp_path / "rows.json"
    out = run(capsys, trace=str(tmp_path / "trace"), json_out=str(file))
    assert "not measured" not in out and "warning" not in out
    assert "a trace omits callbacks" in out
    rows = json.loads(file.read_text())["rows"]
    assert [row["policy"] for row in rows] == ["full", "backup:1", "backup:2", "learned"]
    expected = static_throughputs(recorded.seconds)[::-1]
    assert [row["throughput"] for row in rows[:3]] == pytest.approx(expected[:3])


@pytest.mark.parametrize("is_late", [True, False])
def test_only_unmeasured_stragglers_cause_a_warning_about_the_ranking(tmp_path, capsys, is_late):
    recorded = trace(50)
    recorded.seconds[:, 1] = np.nan
    recorded.present[:, 1] = is_late
    traces.save(tmp_path / "trace", recorded)
    out = run(capsys, trace=str(tmp_path / "trace"), cutoff=["full", "backup:1"])
    assert "50 of 250 times were not measured" in out
    assert ("overrate `full`" in out) == ("Record with full sync" in out) == is_late


def test_late_times_are_filled_with_longer_ones() -> None:
    recorded = trace(200, late=2)
    filled = traces.fill(recorded)
    late = np.isnan(recorded.seconds)
    assert (filled.seconds[~late] == recorded.seconds[~late]).all()
    closed = np.broadcast_to(recorded.closed_seconds[:, None], late.shape)
    assert (filled.seconds[late] >= closed[late]).all()
    # Nearly always somebody is known to have needed longer.
    assert (filled.seconds[late] > closed[late]).mean() > 0.95
    assert (filled.late, filled.absent) == (late.sum(), 0)
    assert (traces.fill(recorded).seconds == filled.seconds).all()


def test_absent_workers_are_filled_with_their_own_times() -> None:
    recorded = trace(50)
    present = recorded.present.copy()
    present[10:40, 1] = False
    seconds = np.where(present, recorded.seconds, np.nan)
    filled = traces.fill(Trace(seconds, recorded.closed_seconds, present))
    assert (filled.late, filled.absent) == (0, 30)
    assert set(filled.seconds[10:40, 1]) <= set(seconds[:, 1])
    # One that was never there is like anybody.
    present[:, 1] = False
    seconds = np.where(present, recorded.seconds, np.nan)
    filled = traces.fill(Trace(seconds, recorded.closed_seconds, present))
    assert set(filled.seconds[:, 1]) <= set(seconds[~np.isnan(seconds)])


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"law": "trace"}, "--law=trace requires --trace"),
        ({"law": "normal", "trace": "x"}, "--law=normal, --trace=x"),
        ({"rounds": 10, "first_round": 10}, "--first_round=10"),
        ({"cutoff": ["learned:/nowhere/model.npz"]}, "which does not exist"),
    ],
)
def test_arguments_that_make_no_sense_are_refused(arguments: dict, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        console.run(parsed(**arguments))


def test_traces_that_do_not_fit_are_refused(tmp_path) -> None:
    path = tmp_path / "trace"
    traces.save(path, trace(20))
    with pytest.raises(TraceError, match="trace of 7 workers"):
        console.run(parsed(trace=str(path), workers=7))
    with pytest.raises(ValueError, match="at most 20 rounds"):
        console.run(parsed(trace=str(path), rounds=21))
    path.write_bytes(path.read_bytes()[:200])
    with pytest.raises(TraceError, match="truncated or damaged"):
        console.run(parsed(trace=str(path)))


def test_a_figure_needs_matplotlib_and_says_how_to_get_it(
    tmp_path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture
) -> None:
    file = tmp_path / "figure.png"
    monkeypatch.setitem(sys.modules, "matplotlib", None)
    with pytest.raises(ValueError, match=r"pip install matplotlib"):
        console.run(parsed(plot=str(file)))
    assert capsys.readouterr().out == ""


@pytest.mark.parametrize("sweep", [False, True])
def test_a_figure_is_drawn(tmp_path, sweep: bool, capsys: pytest.CaptureFixture) -> None:
    pytest.importorskip("matplotlib")
    file = tmp_path / "figure.png"
    run(capsys, workers=5, rounds=10, cutoff=["full", "backup:1"], sweep=sweep, plot=str(file))
    assert file.read_bytes().startswith(b"\x89PNG")
