"""docs/platforms.md: the manifests fit their schemas, and do what the page says.

Each pod is a host with the names, variables, secrets and process numbers that its manifest leads
to. Nobody but these tests plays the kubelet: they start containers, probe and signal them.
In place of the example, which tests/examples runs, these train until they are told to stop.
"""

import json
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import tf_syncdist
from tf_syncdist.cluster.departures import RESTARTS_LEFT_VARIABLE
from tf_syncdist.worker.job_status import JOB_FAILED_STATUS

from . import machines, pods, progress

pytestmark = pytest.mark.timeout(560)
yaml = pytest.importorskip("yaml", reason="PyYAML reads the manifests (extra `test`)")

ROOT = Path(__file__).parents[2]
EXAMPLES = ROOT / "examples" / "kubernetes"
SERVICE, JOB = yaml.safe_load_all((EXAMPLES / "job.yaml").read_text())
(TFJOB,) = yaml.safe_load_all((EXAMPLES / "tfjob.yaml").read_text())
ELASTIC = list(yaml.safe_load_all((EXAMPLES / "elastic.yaml").read_text()))
PODS = pods.of_job(*ELASTIC[:2]) + pods.of_deployment(ELASTIC[2], 1)

# The kubelet gives a container so long after SIGTERM.
GRACE_SECONDS = 30
PROBE = """
import ssl, sys, urllib.request
anybody = ssl._create_unverified_context()
print(urllib.request.urlopen(sys.argv[1], timeout=90, context=anybody).status)
"""
UNTIL_SIGTERM = """
import signal, sys, time
signal.signal(signal.SIGTERM, lambda *_: sys.exit(print("goodbye")))
print("there")
time.sleep(60)
"""


def test_the_manifests_fit_the_schemas_of_kubernetes() -> None:
    schemas = pytest.importorskip("kubernetes_validate", reason="it has the schemas (extra `test`)")
    ((_, workers),) = TFJOB["spec"]["tfReplicaSpecs"].items()
    # The TFJob's own fields are few, and its template is that of any pod.
    assert set(TFJOB["spec"]) == {"runPolicy", "tfReplicaSpecs"}
    # Without a limit, it would restart the worker 0 of a failed job forever.
    assert TFJOB["spec"]["runPolicy"] == {"backoffLimit": 6}
    assert set(workers) == {"replicas", "restartPolicy", "template"}
    as_job = {"apiVersion": "batch/v1", "kind": "Job", "metadata": TFJOB["metadata"]}
    as_job["spec"] = {"template": workers["template"]}
    for manifest in (SERVICE, JOB, as_job, *ELASTIC):
        schemas.validate(manifest, "1.33", strict=True)
    JOB_WITH_A_MISTAKE = {**JOB, "spec": {**JOB["spec"], "completion": 3}}
    with pytest.raises(schemas.ValidationError):
        schemas.validate(JOB_WITH_A_MISTAKE, "1.33", strict=True)


class Cluster:
    """Plays the kubelet of some pods.

    Args:
        found: The pods.
        directory: For everything.
    """

    def __init__(self, found: list[pods.Pod], directory: Path) -> None:
        self._pods = found
        self.logs = directory / "logs"
        self.logs.mkdir()
        self._secret = make_secret(directory / "secret")
        self._image = directory / "image"
        example = self._image / "examples" / "train_mnist.py"
        example.parent.mkdir(parents=True)
        shutil.copy(progress.PROGRAM, example)
        python = self._image / "bin" / "python"
        python.parent.mkdir()
        python.write_text(f'#!/bin/sh\nexec "{sys.executable}" "$@"\n')
        python.chmod(0o755)
        # The service's name stands for all pods that have one by it.
        common = {
            f"{SERVICE['metadata']['name']}.{pods.NAMESPACE}.svc": [
                index for index, pod in enumerate(found) if len(pod.names) > 1
            ]
        }
        self._machines = machines.Machines([pod.names for pod in found], directory, common)

    def __enter__(self) -> Cluster:
        return self

    def __exit__(self, *_: object) -> None:
        self._machines.__exit__()

    def start(self, index: int, told: progress.Progress) -> subprocess.Popen[bytes]:
        """Starts a pod's container, for the first time or once more."""
        pod = self._pods[index]
        path = [ROOT / "tests" / "core_only", Path(tf_syncdist.__file__).parents[1]]
        environment = {
            "PATH": f"{self._image}/bin:{os.environ['PATH']}",
            "PYTHONPATH": os.pathsep.join(map(str, path)),
            "PROGRESS": str(told.directory),
        }
        log = self.logs / f"pod{index}.log"
        return pods.start(self._machines, index, pod, self._secret, log, environment, self._image)

    def lose(self, index: int) -> None:
        """Lets a pod's node fail. The name server does not know of it."""
        self._machines.kill(index)

    def probe(self, index: int) -> str:
        """Returns the status with which a pod answers its probe, asked from another host."""
        probe = self._pods[index].probe
        address = self._machines.addresses[index]
        url = f"{probe['scheme'].lower()}://{address}:{probe['port']}{probe['path']}"
        log = self.logs / f"probe{index}.log"
        other = (index + 1) % len(self._pods)
        self._machines.start(other, [sys.executable, "-c", PROBE, url], log).wait(100)
        return log.read_text().strip()


def make_secret(directory: Path) -> Path:
    """Types the page's command for a certificate, and returns where the secret's files are."""
    page = (ROOT / "docs" / "platforms.md").read_text()
    (command,) = re.findall(r"^openssl (?:.*\\\n)*.*$", page, re.MULTILINE)
    created = "kubectl create secret tls digits --cert=tls.crt --key=tls.key"
    assert created in page
    directory.mkdir()
    subprocess.run(
        ["sh", "-c", command], cwd=directory, check=True, capture_output=True, timeout=200
    )
    return directory


def test_both_jobs_have_the_same_pods() -> None:
    """So what the elastic one does below, the other one does, too."""

    def without_workers(pod: pods.Pod) -> pods.Pod:
        config = json.loads(pod.environment["TF_CONFIG"])
        addresses = config["cluster"].pop("worker")
        assert len(addresses) > 1 and f"{pod.names[1]}:2222" == addresses[config["task"]["index"]]
        return pod._replace(
            command=pod.command[:2], environment={**pod.environment, "TF_CONFIG": config}
        )

    found = [without_workers(pod) for pod in pods.of_job(SERVICE, JOB)]
    assert len(found) == 3 and found[:2] == [without_workers(pod) for pod in PODS[:2]]


def test_workers_wait_longer_than_kubernetes_delays_a_replacement() -> None:
    longest_delay, startup = 600, 120
    for pod in (*pods.of_job(SERVICE, JOB), *PODS):
        (flag,) = (word for word in pod.command if word.startswith("--timeout_seconds="))
        assert float(flag.partition("=")[2]) > longest_delay + startup
        if "TF_CONFIG" in pod.environment:
            seconds = pod.environment["TF_SYNCDIST_CONNECT_TIMEOUT_SECONDS"]
            assert float(seconds) > longest_delay + startup


def test_pods_that_are_restarted_tell_the_package() -> None:
    templates = [each["spec"]["template"] for each in (JOB, *ELASTIC[1:])]
    for template in (*templates, TFJOB["spec"]["tfReplicaSpecs"]["Worker"]["template"]):
        (container,) = template["spec"]["containers"]
        assert {"name": RESTARTS_LEFT_VARIABLE, "value": "1"} in container["env"]


@pytest.mark.parametrize("job", [JOB, ELASTIC[1]], ids=["job", "elastic"])
def test_only_the_verdict_of_worker_0_ends_the_healthy_pods(job: dict) -> None:
    spec, pod = job["spec"], job["spec"]["template"]["spec"]
    # The API server demands this for both fields, which the schemas do not express.
    assert pod["restartPolicy"] == "Never" and spec["backoffLimitPerIndex"] > 0
    assert not {"backoffLimit", "maxFailedIndexes"} & spec.keys()
    (rule,) = (rule for rule in spec["podFailurePolicy"]["rules"] if rule["action"] == "FailJob")
    (container,) = pod["containers"]
    codes = {"containerName": container["name"], "operator": "In", "values": [JOB_FAILED_STATUS]}
    assert rule["onExitCodes"] == codes


def test_a_job_goes_on_while_pods_come_and_go(tmp_path: Path) -> None:
    if reason := machines.why_not():
        pytest.skip(reason)
    with Cluster(PODS, tmp_path) as cluster:
        told = progress.Progress(tmp_path / "progress", cluster.logs)
        containers = {index: cluster.start(index, told) for index in range(2)}
        told.wait_for_more((0, 0), (1, 0))
        assert [cluster.probe(index) for index in range(2)] == ["200"] * 2

        # A pod is evicted, and has a successor.
        os.kill(pods.first_process(containers[1]), signal.SIGTERM)
        assert containers[1].wait(GRACE_SECONDS) == 143
        assert told.goodbyes() == {"goodbye1.0": "143"}
        containers[1] = cluster.start(1, told)
        told.wait_for_more((0, 0), (1, 1))

        # Its node fails. The Deployment becomes larger.
        cluster.lose(1)
        del containers[1]
        containers[2] = cluster.start(2, told)
        told.wait_for_more((0, 0), (2, 0))

        told.stop()
        assert containers[0].wait(200) == 0, (cluster.logs / "pod0.log").read_text()

        def hashes() -> dict[str, str]:
            return progress.hashes(
                "".join((cluster.logs / f"pod{i}.log").read_text() for i in (0, 2))
            )

        # The Deployment's pod does not end, or it would be started again.
        first = pods.first_process(containers[2])
        progress.wait_until(lambda: pods.children(first) == ["sleep"], "an idle pod", cluster.logs)
        assert len(hashes()) == 2 and len(set(hashes().values())) == 1
        os.kill(first, signal.SIGTERM)
        assert containers[2].wait(GRACE_SECONDS) == 143


@pytest.mark.parametrize(
    ("code", "status"), [("exit(3)", 3), (UNTIL_SIGTERM, 143)], ids=["3", "143"]
)
def test_a_pod_of_the_deployment_ends_with_a_training_that_is_not_done(
    code: str, status: int
) -> None:
    shell = ELASTIC[2]["spec"]["template"]["spec"]["containers"][0]["command"]
    command = [*shell, sys.executable, "-uc", code]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as container:
        if container.stdout.readline():
            container.terminate()
            assert container.stdout.readline() == "goodbye\n"
        assert container.wait(GRACE_SECONDS) == status
