"""The simulator's pausing hosts delay their workers and their aggregators."""

import json

import numpy as np
import pytest

from tf_syncdist.cutoff import BackupWorkers, FullSync
from tf_syncdist.simulation import console
from tf_syncdist.simulation.host_pauses import HostPauses
from tf_syncdist.simulation.jobs import simulate

from .parsed import parsed


def test_only_dedicated_aggregators_let_a_backup_worker_hide_a_host():
    seconds, pauses = np.full((1000, 4), 2.0), HostPauses(0.4, 0.1, hosts=1)

    def round_seconds(policy, pauses):
        return simulate(seconds, policy, True, pauses=pauses).round_seconds.mean()

    # The host runs a fifth of the time. Otherwise, half of a pause remains on average.
    assert round_seconds(FullSync(), pauses) == pytest.approx(10, rel=0.03)
    assert round_seconds(BackupWorkers(1), pauses) == pytest.approx(2 + 0.8 * 0.2, abs=0.03)
    assert round_seconds(BackupWorkers(1), pauses._replace(delays_aggregators=False)) == 2
    assert (seconds == 2).all()


@pytest.mark.parametrize("busy", [False, True])
def test_rows_oracle_and_sweep_see_the_same_pauses(tmp_path, busy):
    flags = {"workers": 6, "rounds": 100, "pauses": "3:20", "late_workers_stay_busy": busy}
    flags |= {"cutoff": ["backup:2", "oracle", "order_statistics"], "json_out": tmp_path / "out"}
    throughputs = []
    for dedicated in (False, True):
        console.run(parsed(**flags, sweep=True, dedicated_aggregators=dedicated))
        result = json.loads((tmp_path / "out").read_text())
        backup, oracle, _ = result["rows"]
        assert backup["throughput"] == result["sweep"]["throughputs"][2]
        assert oracle["oracle_ratio"] == 1
        throughputs.append(backup["throughput"])
    assert throughputs[1] > 1.2 * throughputs[0]


@pytest.mark.parametrize("text", ["", "2", "0:1", "1:nan", "1:2:3", "1:1e-9", "1e300:1"])
def test_invalid_pauses_are_rejected(text):
    with pytest.raises(ValueError, match="Received"):
        console.run(parsed(pauses=text))


def test_more_pausing_hosts_than_workers_are_rejected():
    with pytest.raises(ValueError, match="pausing_hosts=101"):
        console.run(parsed(pauses="1:9", pausing_hosts=101))
