"""What a process is, and where the others are."""

import json
import subprocess
import sys

import pytest

from tf_syncdist.cluster.roles import (
    SINGLE_WORKER,
    ClusterRole,
    resolve,
    resolver_of,
    role_in,
)
from tf_syncdist.errors import ClusterConfigError

A, B, C, P, Q = (f"10.0.0.{i}:5000" for i in range(5))
WORKERS = {"worker": [A, B]}
W1_OF_3 = ClusterRole("worker", 1, (C, A, B), ())


@pytest.mark.parametrize(
    "cluster, task, role",
    [
        (WORKERS, ("worker", 1), ClusterRole("worker", 1, (A, B), ())),
        ({**WORKERS, "ps": [P, Q]}, ("worker", 0), ClusterRole("worker", 0, (A, B), (P, Q))),
        ({**WORKERS, "ps": [P, Q]}, ("ps", 1), ClusterRole("ps", 1, (A, B), (P, Q))),
        ({"chief": [C], **WORKERS}, ("chief", 0), ClusterRole("worker", 0, (C, A, B), ())),
        ({"chief": [C], **WORKERS}, ("worker", 1), ClusterRole("worker", 2, (C, A, B), ())),
        ({"chief": [C], "master": [A], "worker": [B]}, ("master", 0), W1_OF_3),
        ({"chief": [C], "ps": [P]}, ("chief", 0), ClusterRole("worker", 0, (C,), (P,))),
        ({"worker": [A]}, ("worker", None), ClusterRole("worker", 0, (A,), ())),
        ({**WORKERS, "evaluator": [C]}, ("worker", 0), ClusterRole("worker", 0, (A, B), ())),
        ({}, (None, None), SINGLE_WORKER),
        ({"worker": []}, ("worker", 0), SINGLE_WORKER),
    ],
)
def test_roles(cluster: dict, task: tuple, role: ClusterRole) -> None:
    assert role_in(cluster, *task) == role


def test_a_resolver_keeps_what_the_environment_said(monkeypatch: pytest.MonkeyPatch) -> None:
    cluster = {"chief": [C], **WORKERS}
    text = json.dumps({"cluster": cluster, "task": {"type": "worker", "index": "1"}})
    monkeypatch.setenv("TF_CONFIG", text)
    resolver = resolver_of(resolve())
    monkeypatch.delenv("TF_CONFIG")
    assert (resolver.task_type, resolver.task_id) == ("worker", 1)
    assert resolver.cluster_spec().as_dict() == cluster


def test_what_follows_from_a_role() -> None:
    ps = role_in({"chief": [C], **WORKERS, "ps": [P, Q]}, "ps", 1)
    assert (ps.is_aggregator, ps.num_workers, ps.address) == (True, 3, Q)
    assert ps.service_addresses == (P, Q)
    second = role_in({"chief": [C], **WORKERS}, "worker", 0)
    assert (second.is_aggregator, second.num_workers, second.address) == (False, 3, A)
    # Without a `ps` task the service is with worker 0.
    assert second.service_addresses == (C,)
    assert SINGLE_WORKER.num_workers == 1 and SINGLE_WORKER.service_addresses == ()


def tf_config(cluster: object, task: object) -> str:
    """Returns the text of a TF_CONFIG."""
    return json.dumps({"cluster": cluster, "task": task})


@pytest.mark.parametrize(
    "text, role",
    [
        (None, SINGLE_WORKER),
        ("", SINGLE_WORKER),
        ("{}", SINGLE_WORKER),
        (json.dumps({"task": {"type": "worker", "index": 0}}), SINGLE_WORKER),
        (tf_config({}, {}), SINGLE_WORKER),
        (
            tf_config(WORKERS, {"type": "worker", "index": "1"}),
            ClusterRole("worker", 1, (A, B), ()),
        ),
        (
            tf_config(
                {"worker": ["[::1]:5000", "host-a.example:5"]}, {"type": "worker", "index": 0}
            ),
            ClusterRole("worker", 0, ("[::1]:5000", "host-a.example:5"), ()),
        ),
    ],
)
def test_the_role_comes_from_tf_config(
    monkeypatch: pytest.MonkeyPatch, text: str | None, role: ClusterRole
) -> None:
    monkeypatch.delenv("TF_CONFIG", raising=False)
    if text is not None:
        monkeypatch.setenv("TF_CONFIG", text)
    assert resolve() == role


TASK = {"type": "worker", "index": 0}


@pytest.mark.parametrize(
    "text, named",
    [
        ("{", "to be JSON, an object"),
        ("worker 0", "to be JSON, an object"),
        ("[]", "to be JSON, an object"),
        ("null", "to be JSON, an object"),
        ("3", "to be JSON, an object"),
        (tf_config(None, TASK), "to be JSON, an object"),
        (tf_config([A, B], TASK), "to be JSON, an object"),
        (tf_config({"worker": A}, TASK), "'worker'"),
        (tf_config({"worker": 2}, TASK), "'worker'"),
        (tf_config({"worker": ["10.0.0.1"]}, TASK), "10.0.0.1"),
        (tf_config({"worker": [":5000"]}, TASK), ":5000"),
        (tf_config({"worker": ["host:"]}, TASK), "host:"),
        (tf_config({"worker": ["host:http"]}, TASK), "host:http"),
        (tf_config({"worker": [5000]}, TASK), "5000"),
        (tf_config({"worker": [None]}, TASK), "None"),
        (tf_config({"worker": {"first": A}}, TASK), "first"),
        (tf_config({**WORKERS, "ps": "x"}, TASK), "'ps'"),
        (json.dumps({"cluster": WORKERS}), '"task"'),
        (tf_config(WORKERS, None), '"task"'),
        (tf_config(WORKERS, "worker"), '"task"'),
        (tf_config(WORKERS, {"type": "worker"}), '"task"'),
        (tf_config(WORKERS, {"index": 0}), '"task"'),
        (tf_config(WORKERS, {"type": "worker", "index": -1}), "-1"),
        (tf_config(WORKERS, {"type": "worker", "index": 1.5}), "1.5"),
        (tf_config(WORKERS, {"type": "worker", "index": None}), "None"),
        (tf_config(WORKERS, {"type": "worker", "index": "first"}), "first"),
        (tf_config(WORKERS, {"type": "worker", "index": 2}), "index 2"),
        (tf_config(WORKERS, {"type": "ps", "index": 0}), "'ps'"),
        (tf_config(WORKERS, {"type": None, "index": 0}), "None"),
        (tf_config(WORKERS, {"type": 7, "index": 0}), "7"),
        (tf_config(WORKERS, {"type": ["worker"], "index": 0}), "worker"),
        (tf_config({"ps": [P]}, {"type": "ps", "index": 0}), "only `ps`"),
    ],
)
def test_every_other_tf_config_is_a_config_error_that_says_what_to_change(
    monkeypatch: pytest.MonkeyPatch, text: str, named: str
) -> None:
    monkeypatch.setenv("TF_CONFIG", text)
    with pytest.raises(ClusterConfigError) as error:
        resolve()
    assert named in str(error.value)
    assert "Expected" in str(error.value) and "Received: " in str(error.value)


def test_tasks_may_be_numbered_in_tf_config(monkeypatch: pytest.MonkeyPatch) -> None:
    """TensorFlow's ClusterSpec knows sparse jobs; as JSON their numbers are strings."""
    cluster = {"worker": {"0": A, "1": B}}
    monkeypatch.setenv("TF_CONFIG", tf_config(cluster, {"type": "worker", "index": 1}))
    assert resolve() == ClusterRole("worker", 1, (A, B), ())


def test_any_resolver_of_tensorflow_will_do(monkeypatch: pytest.MonkeyPatch) -> None:
    import tensorflow as tf

    monkeypatch.setenv("TF_CONFIG", "not even JSON")
    resolver = tf.distribute.cluster_resolver.SimpleClusterResolver(
        tf.train.ClusterSpec({"chief": [C], **WORKERS}), task_type="worker", task_id=1
    )
    assert resolve(resolver) == ClusterRole("worker", 2, (C, A, B), ())
    empty = tf.distribute.cluster_resolver.SimpleClusterResolver(tf.train.ClusterSpec({}))
    assert resolve(empty) == SINGLE_WORKER


def job_host(task: str) -> str:
    """Returns the address that Kubeflow gives a task."""
    return f"job-{task}.ns.svc:2222"


KUBEFLOW = {"worker": [job_host("worker-0"), job_host("worker-1")]}
SAGEMAKER = {
    "master": ["algo-1:2222"],
    "ps": ["algo-1:2223", "algo-2:2223"],
    "worker": ["algo-2:2222"],
}
VERTEX = {
    "chief": ["cmle-training-chief-1-0:2222"],
    "worker": ["cmle-training-worker-1-0:2222"],
}


@pytest.mark.parametrize(
    "cluster, task, expected",
    [
        pytest.param(
            {"sparseCluster": {"worker": {"1": job_host("worker-1")}, "ps": [job_host("ps-0")]}},
            ("worker", 1),
            "`sparseCluster`.*enableDynamicWorker",
            id="Kubeflow, dynamic worker",
        ),
        pytest.param(
            {"sparseCluster": {"worker": {}, "ps": [job_host("ps-0")]}},
            ("ps", 0),
            "`sparseCluster`.*enableDynamicWorker",
            id="Kubeflow, ps of dynamic workers",
        ),
        pytest.param(
            {"sparseCluster": {"worker": {}, "ps": []}},
            ("evaluator", 0),
            "evaluator.*needs no strategy",
            id="Kubeflow, evaluator of dynamic workers",
        ),
        pytest.param(
            {"cluster": KUBEFLOW, "environment": "cloud"},
            ("evaluator", 0),
            "evaluator.*needs no strategy",
            id="Kubeflow and Vertex, evaluator",
        ),
        pytest.param(
            {"cluster": {"evaluator": ["e:1"]}},
            ("evaluator", 0),
            "evaluator.*needs no strategy",
            id="evaluator in a cluster of its own",
        ),
        pytest.param(
            {"cluster": SAGEMAKER, "environment": "cloud"},
            ("master", 0),
            ClusterRole("worker", 0, ("algo-1:2222", "algo-2:2222"), tuple(SAGEMAKER["ps"])),
            id="SageMaker, master",
        ),
        pytest.param(
            {"cluster": SAGEMAKER, "environment": "cloud"},
            ("worker", 0),
            ClusterRole("worker", 1, ("algo-1:2222", "algo-2:2222"), tuple(SAGEMAKER["ps"])),
            id="SageMaker, worker",
        ),
        pytest.param(
            {"cluster": VERTEX, "environment": "cloud", "job": {}},
            ("chief", 0),
            ClusterRole("worker", 0, (*VERTEX["chief"], *VERTEX["worker"]), ()),
            id="Vertex AI",
        ),
    ],
)
def test_what_platforms_write(
    monkeypatch: pytest.MonkeyPatch, cluster: dict, task: tuple, expected: ClusterRole | str
) -> None:
    import tensorflow as tf

    config = {**cluster, "task": {"type": task[0], "index": task[1]}}
    monkeypatch.setenv("TF_CONFIG", json.dumps(config))
    # Programs that were written for another strategy name the resolver.
    for resolver in (None, tf.distribute.cluster_resolver.TFConfigClusterResolver()):
        if isinstance(expected, str):
            with pytest.raises(ClusterConfigError, match=expected):
                resolve(resolver)
        else:
            role = resolve(resolver)
            assert role == expected
            assert role.address in str(cluster)


@pytest.mark.parametrize(
    ("workers", "ps", "expected"),
    [
        (("localhost:1", "127.0.0.1:2", "[::1]:3"), (), ()),
        (("localhost:1", "127.0.0.1:2"), ("[::1]:3",), ()),
        (("n1:1", "n1:2"), (), ()),
        (
            ("n1:1", "N2:1", "n1:2", "n2:2"),
            (),
            (("n1:1", (0, 2), False), ("N2:1", (1, 3), False)),
        ),
        (
            ("n1:1", "n2:1"),
            ("n3:2",),
            (("n3:2", (), True), ("n1:1", (0,), False), ("n2:1", (1,), False)),
        ),
        (
            ("n1:1", "n2:1", "n1:2"),
            ("n2:2", "n2:3"),
            (("n2:2", (1,), True), ("n2:3", (1,), True), ("n1:1", (0, 2), False)),
        ),
    ],
)
def test_where_the_service_can_be(workers: tuple, ps: tuple, expected: tuple) -> None:
    assert ClusterRole("worker", 0, workers, ps).standbys == expected


@pytest.mark.parametrize(
    "workers, found",
    [
        ((A, B), (0,)),
        ((A, "10.0.0.0:5001", B), (0, 1)),
        ((B, A, "10.0.0.0:5001"), (0,)),
        (("localhost:1", "127.0.0.1:2"), (0, 1)),
    ],
)
def test_neighbours(workers: tuple[str, ...], found: tuple[int, ...]) -> None:
    assert ClusterRole("worker", 0, workers, ()).neighbours == found


def test_a_slurm_resolver_yields_its_own_task(monkeypatch):
    import tensorflow as tf

    monkeypatch.setenv("SLURM_PROCID", "1")
    resolver = tf.distribute.cluster_resolver.SlurmClusterResolver(
        {"worker": 2}, gpus_per_node=2, tasks_per_node={"localhost": 2}, auto_set_gpu=False
    )
    role = resolve(resolver)
    assert (role.task_index, role.num_workers) == (1, 2)


CHILDREN = """
import multiprocessing, os, sys
from tf_syncdist.cluster import roles

if __name__ == "__main__":
    roles.mark_as_worker(True)
    child = multiprocessing.get_context(sys.argv[1]).Process(target=os.getpid)
    child.start()
    child.join(60)
else:
    print(roles.is_child_of_worker(), flush=True)
"""


@pytest.mark.parametrize("method", ["spawn", "forkserver"])
def test_a_process_that_imports_the_script_again_is_not_the_worker(method, tmp_path):
    (tmp_path / "train.py").write_text(CHILDREN)
    command = [sys.executable, str(tmp_path / "train.py"), method]
    assert set(subprocess.check_output(command, text=True, timeout=100).split()) == {"True"}
