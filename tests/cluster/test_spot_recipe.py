"""Runs "On spot instances" from docs/scripts.md, on three hosts with two simulated GPUs each."""

import re
import shlex
from pathlib import Path

import pytest

from ..gpu.simulator import simulated_gpu
from ..multi_worker.harness import forking_variables
from .ssh_hosts import SshHosts, SshLaunch

CHECKOUT = Path(__file__).parents[2]

_SECONDS = 300

# Precedes the page's script, which would end before a host can be lost. Each fold waits for a file.
PACED = """
import os, time
import keras, tf_syncdist

class Paced(keras.Sequential):
    def fit(self, *args, callbacks, **kwargs):
        print("fold", fold, "on", *strategy.extended.worker_devices)
        super().fit(*args, callbacks=[*callbacks, Gate()], **kwargs)
        print("fold", fold, "has weights", tf_syncdist.variables_sha256(self.weights))

class Gate(keras.callbacks.Callback):
    def on_train_batch_end(self, batch, logs):
        while not os.path.exists(f"train-{fold}"):
            print("fold", fold, "waits")
            time.sleep(0.5)

keras.Sequential = Paced
"""


@pytest.mark.release
@pytest.mark.slow
@pytest.mark.timeout(3 * _SECONDS)
def test_the_job_loses_the_host_of_its_chief_and_gets_it_back(
    hosts: SshHosts, tmp_path: Path
) -> None:
    if reason := simulated_gpu.why_unavailable():
        pytest.skip(reason)
    cache = simulated_gpu.build().parents[1]
    (hosts.home / ".bashrc").write_text(f"export XDG_CACHE_HOME={cache}\n")
    page = (CHECKOUT / "docs" / "scripts.md").read_text()
    script = re.findall(r"```python\n(.*?)```", page, re.DOTALL)[0]
    command = re.findall(r"```bash\n(.*?)```", page.partition("## On spot")[2], re.DOTALL)[0]
    command = command.replace("node1,node2,node3", ",".join(hosts.addresses[1:]))
    arguments = shlex.split(command.removeprefix("tf-syncdist launch"))
    (tmp_path / "train.py").write_text(PACED + script)
    (tmp_path / "train-0").touch()
    variables = {**forking_variables(), "TF_SYNCDIST_TEST_GPUS": "2"}
    job = SshLaunch(hosts, tmp_path, "", *arguments, environment=variables)
    for worker in range(3):
        job.wait_for(rf"\[worker {worker}\] .*fold 1 waits", seconds=_SECONDS)

    hosts.close_ports(1, "22", "reject with tcp reset")
    try:
        hosts.kill_started_processes(1)
        (tmp_path / "train-1").touch()
        job.wait_for("fold 1 has weights", 2, _SECONDS)
        job.wait_for(r"worker 0 was lost .* restarting it in 3 s \(1 of", seconds=_SECONDS)
    finally:
        hosts.open_ports(1)
    job.wait_for(r"\[worker 0\] .*fold 2 on", seconds=_SECONDS)
    (tmp_path / "train-2").touch()

    assert job.wait(_SECONDS) == 0, job.text
    assert len(re.findall(r"fold 2 on \S+GPU:0 \S+GPU:1\n", job.text)) == 3, job.text
    for fold in range(3):
        weights = re.findall(rf"fold {fold} has weights (\w{{64}})", job.text)
        assert len(weights) >= 3 and len(set(weights)) == 1, job.text
        assert (tmp_path / f"fold-{fold}.keras").exists()
    assert re.search(r"from step \d+ of epoch [12], without worker 0", job.text), job.text
    assert "switched off" not in job.text
    assert "has left out" not in job.text and "job failed" not in job.text
