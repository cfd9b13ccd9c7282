"""While a job runs, its code is edited and its command is run again."""

import os
import re
import shutil
import signal

import pytest

from tf_syncdist.worker.job_status import JOB_FAILED_STATUS

from ..multi_worker import worker_slots
from ..multi_worker.harness import Processes, fork_server, free_cluster, service, tf_config

pytestmark = pytest.mark.timeout(560)

SCRIPT = """
import os, sys, time
import keras, numpy as np, tf_syncdist

strategy = getattr(tf_syncdist, sys.argv[1])(connect_timeout_seconds=100)
import labels
print("process", os.getpid(), flush=True)

class Pace(keras.callbacks.Callback):
    def on_train_batch_begin(self, batch, logs=None):
        if os.path.exists("slow"):
            print("slow step", flush=True)
            time.sleep(4)

    def on_epoch_end(self, epoch, logs=None):
        print("epoch ended", flush=True)
        time.sleep(0.3)
        self.model.stop_training = os.path.exists("stop")

with strategy.scope():
    model = keras.Sequential([keras.Input((2,)), keras.layers.Dense(1)])
    model.compile("sgd", "mse")
grace = {"grace_seconds": float(os.environ.get("GRACE", 0))}
backups = [tf_syncdist.callbacks.BackupAndRestore(path, **grace) for path in sys.argv[2:]]
x = np.ones((12, 2), "float32")
model.fit(x, x[:, 0] + labels.SHIFT, 6, epochs=10**5, verbose=0, callbacks=[Pace(), *backups])
"""


@pytest.fixture
def project(tmp_path):
    folder = tmp_path / "project"
    folder.mkdir()
    (folder / "train.py").write_text(SCRIPT)
    (folder / "labels.py").write_text("SHIFT = 0\n")
    return folder


@pytest.mark.parametrize(
    ("strategy", "victim"), [("SyncReplicasStrategy", 0), ("ElasticAveragingStrategy", 1)]
)
def test_only_the_same_code_rejoins(tmp_path, project, strategy, victim):
    with worker_slots.reserved(3), free_cluster(3, ps=1) as cluster, Processes(tmp_path) as job:

        def start(name, worker, folder):
            variables = tf_config(cluster, f"worker {worker}")
            return job.start(name, [str(folder / "train.py"), strategy], variables)

        job.start("ps 0", service(cluster["ps"][0]), tf_config(cluster, "ps 0"))
        workers = [start(f"worker {worker}", worker, project) for worker in range(3)]
        for worker in range(3):
            job.wait_for(f"worker {worker}", "epoch ended")
        workers[victim].kill()
        fetched = shutil.copytree(project, tmp_path / "fetched", copy_function=shutil.copyfile)

        for name in ("labels.py", "train.py"):
            file = project / name
            file.write_text(file.read_text() + "SHIFT = 1\n")
            assert start(name, victim, project).wait(150) == 1
            assert f"Edited since the job started: {file}." in job.text(name)
            assert "epoch ended" not in job.text(name)

        start("fetched", victim, fetched)
        job.wait_for("fetched", "epoch ended", count=2)
        (tmp_path / "stop").touch()
        job.wait(500, {f"worker {victim}": -9, "labels.py": 1, "train.py": 1})


def test_a_refused_worker_idles_under_a_scheduler_until_the_job_ends(tmp_path, project):
    script = project / "train.py"
    with worker_slots.reserved(2), free_cluster(2) as cluster, Processes(tmp_path) as job:

        def start(name, task):
            variables = {"TF_SYNCDIST_RESTARTS_LEFT": "1"}
            command = [str(script), "SyncReplicasStrategy"]
            return job.start(name, command, tf_config(cluster, task) | variables)

        _, victim = start("worker 0", "worker 0"), start("worker 1", "worker 1")
        job.wait_for("worker 1", "epoch ended")
        victim.kill()
        script.write_text(SCRIPT + "# Edited.\n")
        refused = start("refused", "worker 1")
        job.wait_for("refused", "idles until the job ends")
        job.wait_for("worker 0", "epoch ended", count=job.text("worker 0").count("epoch ended") + 8)
        assert refused.poll() is None
        (tmp_path / "stop").touch()
        job.wait(200, {"worker 1": -9, "refused": 1})


def test_a_refused_worker_0_fails_the_scheduled_job_after_its_report(tmp_path, project):
    script = project / "train.py"
    with worker_slots.reserved(2), free_cluster(2) as cluster, Processes(tmp_path) as job:

        def start(name, task):
            variables = tf_config(cluster, task) | {"TF_SYNCDIST_RESTARTS_LEFT": "1"}
            return job.start(name, [str(script), "SyncReplicasStrategy"], variables)

        victim, _ = start("worker 0", "worker 0"), start("worker 1", "worker 1")
        job.wait_for("worker 1", "epoch ended")
        victim.kill()
        script.write_text(SCRIPT + "# Edited.\n")
        start("refused", "worker 0")
        job.wait_for("refused", "only keeps its aggregator running")
        job.wait_for("worker 1", "epoch ended", count=job.text("worker 1").count("epoch ended") + 8)
        (tmp_path / "stop").touch()
        job.wait(200, {"worker 0": -9, "refused": JOB_FAILED_STATUS})
    assert re.search(r"\d+ steps with 2 workers", job.text("worker 1")), job.text("worker 1")


def test_a_refused_worker_0_keeps_the_only_aggregator_running(tmp_path, project):
    script = project / "train.py"
    launch = ["-m", "tf_syncdist.launch", "--num_workers=3", "--max_restarts=2"]
    with worker_slots.reserved(3), Processes(tmp_path, warns=["missing"]) as job:
        job.start("job", [*launch, *fork_server().proxy_for(script), "SyncReplicasStrategy"], {})
        job.wait_for("job", "epoch ended", count=3)
        script.write_text(SCRIPT + "# Edited.\n")
        os.kill(int(re.search(r"worker 0\] process (\d+)", job.text("job"))[1]), signal.SIGKILL)
        job.wait_for("job", re.escape(f"Edited since the job started: {script}."))
        job.wait_for("job", "epoch ended", count=job.text("job").count("epoch ended") + 8)
        (tmp_path / "stop").touch()
        job.wait(500, {})
    assert job.text("job").count("restarting it") == 1 and "left out" not in job.text("job")
    assert "worker 1 is now the chief" in job.text("job") and "no chief" not in job.text("job")


def test_a_job_with_a_refused_worker_0_continues_and_saves_on_sigterm(tmp_path, project):
    script = project / "train.py"
    launch = ["-m", "tf_syncdist.launch", "--num_workers=2", "--max_restarts=1"]
    command = [*fork_server().proxy_for(script), "SyncReplicasStrategy", "backups"]
    with worker_slots.reserved(2), Processes(tmp_path, warns=["missing"]) as job:
        launcher = job.start("job", [*launch, "--grace_seconds=100", *command], {"GRACE": "90"})
        job.wait_for("job", "epoch ended", count=4)
        script.write_text(SCRIPT + "# Edited.\n")
        os.kill(int(re.search(r"worker 0\] process (\d+)", job.text("job"))[1]), signal.SIGKILL)
        job.wait_for("job", "without worker 0")
        # Within ten seconds of a checkpoint of all workers, the job would keep that one.
        # These epochs sleep for longer.
        job.wait_for("job", "epoch ended", count=job.text("job").count("epoch ended") + 40)
        # At the end of an epoch, worker 1 could save without the aggregator.
        (tmp_path / "slow").touch()
        job.wait_for("job", "slow step")
        launcher.send_signal(signal.SIGTERM)
        job.wait(500, {"job": 128 + signal.SIGTERM})
    (saved,) = re.findall(r"received SIGTERM and saved (\S+)", job.text("job"))
    assert re.search(rf"Latest checkpoint: {saved} \(epoch \d+, step \d+\)", job.text("job"))
    assert "worker 0 is now the chief" not in job.text("job")
    assert "SIGKILL to" not in job.text("job")


def test_a_second_launch_is_refused_but_a_resume_is_not(tmp_path, project):
    command = [str(project / "train.py"), "SyncReplicasStrategy", "backups"]
    with worker_slots.reserved(3), free_cluster(2) as cluster, Processes(tmp_path) as job:
        first = job.start("first", command, {})
        job.wait_for("first", "epoch ended", count=3)
        tasks = ["worker 0", "worker 1"]
        second = [job.start(task, command, tf_config(cluster, task)) for task in tasks]
        assert [process.wait(150) for process in second] == [1, 1]
        for task in tasks:
            assert f"running with the backup directory backups (process {first.pid})" in job.text(
                task
            )
        assert first.poll() is None and "another job" not in job.text("first")

        first.kill()
        first.wait(60)
        # As a killed worker of a job on several hosts leaves it.
        claim = tmp_path / "backups" / "backup-0123456789abcdef.claim"
        job.start("resumed", command, {})
        job.wait_for("resumed", "epoch ended")
        claim.touch()
        (tmp_path / "stop").touch()
        job.wait(500, {"first": -9, "worker 0": 1, "worker 1": 1})
    assert "resuming" in job.text("resumed") and "another job" not in job.text("resumed")
    assert not claim.parent.exists()
