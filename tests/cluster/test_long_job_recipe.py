"""Runs "A job of several days" from docs/cluster.md, on two hosts with a real sshd."""

import re
import shlex
import time
from pathlib import Path

import pytest

from ..multi_worker.harness import forking_variables
from .ssh_hosts import SshHosts
from .test_unattended import CLI
from .waiting import wait_until

CHECKOUT = Path(__file__).parents[2]

_SECONDS = 300

# The first run is so slow that it cannot finish before it is stopped.
SCRIPT = """
import os, time
import keras, numpy as np, tf_syncdist

class Model(keras.Sequential):
    def fit(self, *args, callbacks, **kwargs):
        super().fit(*args, callbacks=[*callbacks, Pace()], **kwargs)

class Pace(keras.callbacks.Callback):
    def on_train_batch_end(self, batch, logs):
        print("update", int(self.model.optimizer.iterations))
        time.sleep(0 if os.path.exists("hurry") else 1)

x = np.random.default_rng(0).normal(size=(480, 4))
y = x[:, :1]
with tf_syncdist.SyncReplicasStrategy(min_workers=2).scope():
    model = Model([keras.Input((4,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
{recipe}
print("weights", tf_syncdist.variables_sha256(model.weights))
"""


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.timeout(3 * _SECONDS)
def test_the_job_survives_a_reset_stops_and_resumes(hosts: SshHosts, tmp_path: Path) -> None:
    page = (CHECKOUT / "docs" / "cluster.md").read_text()
    section = page.partition("## A job of several days")[2].partition("\n## ")[0]
    recipe, launch, commands = re.findall(r"```\w+\n(.*?)```", section, re.DOTALL)
    status, logs, stop = commands.splitlines()
    launch = launch.replace("node1,node2,node3", ",".join(hosts.addresses[1:3]))
    (project := tmp_path / "project").mkdir()
    (project / "train.py").write_text(SCRIPT.format(recipe=recipe))
    log = project / "logs/long/tf_syncdist.log"

    def run(line: str) -> str:
        output = tmp_path / f"{time.monotonic()}.txt"
        shell = ["sh", "-c", f'cd "$0"; {line.replace("tf-syncdist", shlex.join(CLI))}']
        variables = {"PATH": hosts.client_path, **forking_variables()}
        process = hosts.hosts.start(0, [*shell, str(project)], output, variables)
        assert process.wait(_SECONDS) == 0, output.read_text()
        return output.read_text()

    run(launch)
    wait_until(lambda: re.search("update 2|restarting", log.read_text()), _SECONDS)
    hosts.end_sessions(1)
    wait_until(lambda: "reattached" in log.read_text())
    assert re.match(r"state: running\nprogress: epoch \d+ of \d+, step [1-9]", run(status))
    assert "status 143" in run(stop)
    (project / "hurry").touch()
    run(launch)
    first, second = re.findall(r"weights (\w{64})", run(f"{logs} --follow"))
    assert first == second
    assert "job finished successfully" in run(status)
    updates = re.findall(r"\[worker 0\] .*update (\d+)", log.read_text())
    assert list(map(int, updates)) == list(range(1, 301))
    assert "restarting" not in log.read_text()
