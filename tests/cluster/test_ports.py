"""Reserving ports, and what the tasks are told about them."""

import json
import os
import socket
from pathlib import Path

import pytest

import tf_syncdist
from tf_syncdist.cluster import ports
from tf_syncdist.cluster.launcher import environment


def test_reserved_ports_are_distinct_and_below_those_of_outgoing_connections() -> None:
    with ports.reserve_ports(20) as some, ports.reserve_ports(20) as others:
        numbers = some + others
    assert len(set(numbers)) == 40
    assert all(20_000 <= number < 30_000 for number in numbers)


def test_a_reserved_port_can_be_bound_by_a_task_but_not_reserved_again(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    with ports.reserve_ports(1) as (port,):
        monkeypatch.setattr(ports, "_PORTS", range(port, port + 1))
        with pytest.raises(OSError, match="Received: 0 free ports"), ports.reserve_ports(1):
            pass
        with socket.create_server(("127.0.0.1", port)):
            pass


def test_a_port_on_which_someone_listens_is_not_reserved(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as server:
        port = server.getsockname()[1]
        monkeypatch.setattr(ports, "_PORTS", range(port, port + 1))
        with pytest.raises(OSError, match="Received: 0 free ports"), ports.reserve_ports(1):
            pass


def test_too_few_ports_say_so(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ports, "_PORTS", range(20_000, 20_001))
    with pytest.raises(OSError, match="Expected 2 free ports"), ports.reserve_ports(2):
        pass


def test_tf_config() -> None:
    assert json.loads(environment.tf_config("worker", 1, ["a:1", "b:2"], [])) == {
        "cluster": {"worker": ["a:1", "b:2"]},
        "task": {"type": "worker", "index": 1},
    }
    assert json.loads(environment.tf_config("ps", 0, ["a:1"], ["b:2"])) == {
        "cluster": {"worker": ["a:1"], "ps": ["b:2"]},
        "task": {"type": "ps", "index": 0},
    }


PACKAGE = Path(tf_syncdist.__file__).parent


def test_a_package_that_is_not_installed_is_added_behind_the_users_paths() -> None:
    env, warning = environment.shared_environment({"PYTHONPATH": "mine"}, found="")
    assert env["PYTHONPATH"].split(os.pathsep) == ["mine", str(PACKAGE.parent)]
    assert warning is None
    env, _ = environment.shared_environment({}, found="")
    assert env["PYTHONPATH"] == str(PACKAGE.parent)


def test_an_installed_package_leaves_the_path_alone() -> None:
    env, warning = environment.shared_environment({}, found=str(PACKAGE / "__init__.py"))
    assert "PYTHONPATH" not in env
    assert warning is None


def test_another_copy_of_the_package_is_warned_about() -> None:
    env, warning = environment.shared_environment({}, found="/elsewhere/tf_syncdist/__init__.py")
    assert "PYTHONPATH" not in env
    assert warning is not None and "/elsewhere/tf_syncdist" in warning


def test_several_workers_share_the_cores_unless_the_user_says_otherwise() -> None:
    cores = len(os.sched_getaffinity(0))
    for workers, threads in ((2, max(1, cores // 2)), (1000, 1)):
        assert environment.with_threads({}, workers) == {"TF_NUM_INTRAOP_THREADS": str(threads)}
    assert environment.with_threads({}, 1) == {}
    given = {"TF_NUM_INTRAOP_THREADS": "7"}
    assert environment.with_threads(given, 2) == given


def test_a_log_level_that_the_user_has_set_is_kept() -> None:
    assert environment.shared_environment({}, found="")[0]["TF_CPP_MIN_LOG_LEVEL"] == "2"
    env, _ = environment.shared_environment({"TF_CPP_MIN_LOG_LEVEL": "0"}, found="")
    assert env["TF_CPP_MIN_LOG_LEVEL"] == "0"
    assert env["PYTHONUNBUFFERED"] == "1"
