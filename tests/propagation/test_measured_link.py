"""A job on two hosts measures its link, and divides its step accordingly."""

import json
import sys
from pathlib import Path

import pytest

from ..hosts import Hosts, why_not
from ..multi_worker.harness import environment

pytestmark = [pytest.mark.release, pytest.mark.timeout(400)]

_PROGRAM = Path(__file__).parent / "programs" / "measured_link.py"


def run(folder, width, link, gbps=0.0):
    if reason := why_not():
        pytest.skip(reason)
    log, command = folder / "log", [sys.executable, str(_PROGRAM), str(folder), str(width), link]
    with Hosts(2, gbps) as hosts:
        workers = [
            hosts.start(host, command, log, {**environment(), "TF_CONFIG": hosts.tf_config(host)})
            for host in (0, 1)
        ]
        assert [worker.wait(300) for worker in workers] == [0, 0], log.read_text()
    first, second = (json.loads((folder / f"{host}.json").read_text()) for host in (0, 1))
    assert first == second and first["error"] < 1e-5
    return first


def test_small_gradients_overlap_on_a_slow_link(tmp_path):
    result = run(tmp_path, 128, "measured", gbps=0.02)
    assert result["mbps"] < 40 and result["segments"] > 4 and result["has_deferred"]


def test_xla_compiles_one_function_on_a_fast_link(tmp_path):
    assert run(tmp_path, 512, "fast")["segments"] == 0
