"""The training's progress on the status page, in /metrics and in `tf-syncdist status`."""

import contextlib
import json
import math
import re
import threading
import time
import types
import urllib.request

import pytest

from tf_syncdist.aggregation.rounds.rounds import Rounds
from tf_syncdist.aggregation.training_progress import TrainingProgress
from tf_syncdist.cluster.ports import reserve_ports
from tf_syncdist.cluster.unattended import live_status
from tf_syncdist.cutoff import FullSync
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.session.training_reports import TrainingReports

from ..aggregation.contributing import shard_with
from ..multi_worker import worker_slots
from ..multi_worker.harness import PROGRAMS, Processes, free_cluster, service, tf_config

pytestmark = pytest.mark.timeout(300)


class Job:
    """Workers of training_status.py, and an aggregator with a status page."""

    def __init__(self, processes, cluster, port):
        self.processes, self._cluster, self._port = processes, cluster, port
        self.link = f"http://127.0.0.1:{port}/"
        self.start_aggregator("ps 0")
        for name in (f"worker {index}" for index in range(len(cluster["worker"]))):
            processes.start(name, [str(PROGRAMS / "training_status.py")], tf_config(cluster, name))

    def start_aggregator(self, name):
        command = [*service(self._cluster["ps"][0]), f"--status_port={self._port}"]
        self.processes.start(name, command, {})

    def read(self, path):
        with urllib.request.urlopen(self.link + path, timeout=30) as response:
            return response.read().decode()

    def wait_for(self, epoch, step, condition=lambda status: True):
        deadline, status = time.monotonic() + 100, None
        while time.monotonic() < deadline:
            with contextlib.suppress(OSError):
                status = json.loads(self.read("status.json"), parse_constant=pytest.fail)
                training = status.get("training") or {}
                is_there = (training.get("epoch"), training.get("step")) == (epoch, step)
                if is_there and condition(status):
                    return status
            time.sleep(0.2)
        self.processes.fail(f"the page has not reached epoch {epoch}, step {step}: {status}")

    def describe(self):
        job = types.SimpleNamespace(fetch=None, link=self.link, tasks=[])
        return "\n".join(live_status.describe(job))


@contextlib.contextmanager
def running(directory, workers):
    with (
        worker_slots.reserved(workers),
        free_cluster(workers, ps=1) as cluster,
        reserve_ports(1) as (port,),
        Processes(directory, ["missing"]) as processes,
    ):
        yield Job(processes, cluster, port)


def has_checkpoint(status):
    return status["checkpoint"]["age_seconds"] is not None


def test_the_training_is_shown_through_failures_and_a_resume(tmp_path):
    parser = pytest.importorskip("prometheus_client.openmetrics.parser")
    with running(tmp_path, 3) as job:
        training = job.wait_for(1, 10, has_checkpoint)["training"]
        logs = json.loads(re.findall("logs: (.*)", job.processes.text("worker 0"))[1])
        assert training["logs"] == logs | {'<b>"odd"?': "NaN"}
        assert (training["epochs"], training["steps"]) == (6, 10)
        assert training["remaining_seconds"] > 0
        assert training["curve"][-1] == {"round": 20, "loss": pytest.approx(logs["loss"])}
        assert re.match(
            r"progress: epoch 2 of 6, step 10 of 10, about \d+ \w+ left, .* steps per second\n"
            rf'metrics: <b>"odd"\? nan, loss {logs["loss"]:.4g}, val_loss .*\n'
            r"checkpoint: saved \d+ s ago\n",
            job.describe(),
        )
        metrics = {
            (sample.name.removeprefix("tf_syncdist_"), sample.labels.get("name")): sample.value
            for family in parser.text_string_to_metric_families(job.read("metrics"))
            for sample in family.samples
        }
        names = ("epoch", "epochs", "epoch_step", "epoch_steps", "checkpoint_failures")
        assert [metrics[name, None] for name in names] == [1, 6, 10, 10, 0]
        assert metrics["training_metric", "loss"] == logs["loss"]
        assert math.isnan(metrics["training_metric", '<b>"odd"?'])

        # The chief has written all checkpoints, and the new aggregator starts without any state.
        seen_at = time.monotonic()
        job.processes.started["worker 0"].kill()
        job.processes.wait_for("ps 0", "worker 0 disconnected")
        job.processes.started["ps 0"].kill()
        job.processes.started["ps 0"].wait(30)
        job.start_aggregator("new ps 0")
        least_age = time.monotonic() - seen_at
        status = job.wait_for(1, 10)
        assert status["training"]["logs"] == training["logs"]
        assert status["training"]["curve"][0]["round"] <= 10
        assert status["checkpoint"]["age_seconds"] > least_age

        (tmp_path / "backup").rename(tmp_path / "moved")
        (tmp_path / "backup").touch()
        (tmp_path / "go2").touch()
        status = job.wait_for(2, 10, lambda status: status["checkpoint"]["errors"])
        assert status["checkpoint"]["age_seconds"] > least_age
        assert status["workers"][0]["on_time"] is None
        assert re.search(r"training: Worker.* to write checkpoints\.", job.describe())

        (tmp_path / "backup").unlink()
        (tmp_path / "moved").rename(tmp_path / "backup")
        (tmp_path / "go3").touch()
        job.processes.wait_for("worker 1", "logs: ", count=4)
        deadline = time.monotonic() + 100
        while "to write checkpoints" in job.describe():
            assert time.monotonic() < deadline
            time.sleep(0.2)

    (tmp_path / "pause after one step").touch()
    with running(tmp_path, 2) as job:
        job.processes.wait_for("worker 0", "paused after")
        (position,) = re.findall(r"paused after (\d+) (\d+)", job.processes.text("worker 0"))
        status = job.wait_for(*map(int, position))
        assert status["training"]["epoch"] >= 3 and status["rounds"] <= 1


def test_a_restarted_or_lost_worker_does_not_replace_the_longest_curve():
    shard, now = shard_with(Rounds(3, FullSync())), 0.0
    shard.clock = lambda: now
    progress = TrainingProgress(shard)

    def shown_after(worker, **fields):
        report = pb.TrainingReport(training=pb.Training(step=worker + 1), **fields)
        shard.handlers["training_report"](worker, report)
        return progress.describe()["training"]["step"] - 1

    assert shown_after(0, joined_at=50) == 0
    assert shown_after(2) == 2
    assert shown_after(1) == 1
    now = 10.0
    assert shown_after(0, joined_at=50) == 0
    assert shown_after(2) == 2
    assert shown_after(0, joined_at=50, fit=2) == 0


def test_the_curve_of_a_long_job_is_bounded_and_even():
    sent = []
    link = types.SimpleNamespace(
        config=None,
        changed=threading.Condition(),
        parts=[],
        route=lambda **handlers: None,
        joined_at=0,
        first=types.SimpleNamespace(send=lambda message: sent.append(message.ByteSize())),
    )
    reports = TrainingReports(link)
    reports.begin_fit(1, 10**30, 0)
    for epoch in range(5000):
        logs = {"loss": 1e300, f"name {epoch}\udc80": 1.0, "text": "abc"}
        reports.record(epoch, 1, epoch + 1, logs, ends=True)
    rounds = [point.round for point in reports._training.curve]
    assert rounds == list(range(1, 5001, 64)) and max(sent) < 3000
