"""What is learned from a trace: in the process, and by the command."""

import re
import subprocess
import sys
from pathlib import Path

import keras
import numpy as np
import pytest

from tf_syncdist.cutoff import traces
from tf_syncdist.cutoff.policies import replay, training
from tf_syncdist.cutoff.predictors import models, network_training
from tf_syncdist.cutoff.predictors.models import RunTimeModel
from tf_syncdist.cutoff.predictors.network import DeepMarkov, Network
from tf_syncdist.errors import TraceError

from .regimes import regimes, round_times

N = 12
SECONDS = regimes(900, N, 4, 2.5, seed=1)


@pytest.fixture(scope="module")
def trained() -> tuple[RunTimeModel, list[str]]:
    history: list[str] = []
    return training.train(traces.of_seconds(SECONDS), steps=400, say=history.append), history


def test_the_bound_rises_on_what_is_held_out(trained: tuple) -> None:
    _, history = trained
    told = [re.match(r"step (\d+) of 400: held-out ELBO (\S+) nats(.*)", line) for line in history]
    assert [int(line[1]) for line in told] == [100, 200, 300, 400]
    bounds = [float(line[2]) for line in told]
    assert max(bounds) > bounds[0] + 0.4
    assert [line[3] == ", the best so far" for line in told] == [
        b > max(bounds[:i], default=-9e9) for i, b in enumerate(bounds)
    ]


def test_numpy_predicts_what_keras_has_learned(trained: tuple) -> None:
    weights = trained[0].weights
    seconds = regimes(400, N, 4, 2.5, seed=2)
    throughput = replay.replay(Network(weights), seconds, 3, 20)
    assert throughput > 0.85 * replay.oracle_throughput(seconds, 3)
    assert throughput > replay.static_throughputs(seconds).max()
    # Both follow the same formulas.
    z, times = np.ones((5, 32), np.float32), np.ones((5, N), np.float32)
    for ops in (np, keras.ops):
        model = DeepMarkov(weights, ops)
        state = model.remember(model.read(times), z[:, :1] * np.ones(64, np.float32))
        laws = [*model.infer(z, state), *model.move(z), *model.emit(z)]
        if ops is np:
            expected = laws
    for found, value in zip(laws, expected, strict=True):
        np.testing.assert_allclose(found, value, rtol=1e-4, atol=1e-5)


def test_the_evaluation_is_of_the_rounds_that_were_held_out(trained: tuple) -> None:
    evaluation = trained[0].evaluation
    static = replay.static_throughputs(SECONDS[765:])
    assert evaluation.full_sync == pytest.approx(static[-1])
    assert evaluation.best_static == pytest.approx(static.max())
    assert evaluation.best_count == static.argmax() + 1
    assert evaluation.best_static < evaluation.learned < evaluation.oracle


def test_groups_come_from_rounds_of_their_own_and_workers_of_one_group_from_the_same() -> None:
    times = np.arange(50, dtype=np.float32)[:, None] + np.zeros((1, 4), np.float32)
    random = np.random.default_rng(0)
    mixed = 0
    for _ in range(40):
        batch = network_training.draw_batch(times, np.array([0, 0, 1, 1]), random)
        assert batch.shape == (32, 10, 4) and batch.dtype == np.float32
        assert (np.diff(batch, axis=1) == 1).all()
        assert (batch[..., 0] == batch[..., 1]).all() and (batch[..., 2] == batch[..., 3]).all()
        assert sorted(batch[:, 0, 0]) == sorted(batch[:, 0, 2])
        mixed += (batch[..., 0] != batch[..., 2]).any()
    assert 20 < mixed < 40


def test_what_a_trace_does_not_tell_is_said() -> None:
    assert training.gaps(traces.of_seconds(SECONDS)) == []
    recorder = traces.Recorder(N)
    for run, row in enumerate(SECONDS[:200]):
        times = round_times(row, 8, run)
        times.present[3], times.seconds[3] = False, np.nan
        recorder.observe(times)
    lost, late = training.gaps(recorder.trace())
    assert lost.startswith("1 of 12 workers, 3, were measured in fewer than 50 rounds")
    assert re.match(r"3\d% of the times are unknown", late) and "FullSync" in late


def test_a_trace_that_is_too_short_is_refused() -> None:
    with pytest.raises(TraceError, match=r"at least 100 rounds.*Received: 99 round"):
        training.train(traces.of_seconds(SECONDS[:99]))


def _command(*flags: str) -> subprocess.CompletedProcess:
    command = [sys.executable, "-m", "tf_syncdist.train_cutoff", *flags]
    return subprocess.run(command, capture_output=True, text=True, timeout=240)


def test_the_command_learns_from_rounds_that_were_cut_and_says_what_it_is_good_for(
    tmp_path: Path,
) -> None:
    recorder = traces.Recorder(N)
    for run, row in enumerate(SECONDS[:300]):
        recorder.observe(round_times(row, None if run % 3 else 9, run))
    traces.save(tmp_path / "trace.npz", recorder.trace())
    output = tmp_path / "model.npz"
    done = _command(f"--trace={tmp_path / 'trace.npz'}", f"--output={output}", "--steps=200")
    assert done.returncode == 0, done.stderr
    for part in ("300 rounds of 12 workers", "step 200 of 200: held-out ELBO"):
        assert part in done.stdout
    for part in ("full sync", "best fixed cutoff", "learned cutoff", "oracle"):
        assert re.search(rf"{part}.* \d+\.\d%", done.stdout), done.stdout
    assert models.load(output).num_workers == N


def test_the_command_tells_what_is_wrong_at_once(tmp_path: Path) -> None:
    (tmp_path / "trace.npz").write_bytes(b"no trace")
    done = _command(f"--trace={tmp_path / 'trace.npz'}", f"--output={tmp_path / 'm.npz'}")
    assert done.returncode == 1 and "Traceback" not in done.stderr
    assert "Expected the file of a trace of run-times" in done.stderr
    done = _command("--trace=x", f"--output={tmp_path / 'none' / 'm.npz'}")
    assert done.returncode == 1 and "a directory that exists" in done.stderr
