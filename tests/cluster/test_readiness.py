"""What is said of machines, without any."""

from pathlib import Path
from types import SimpleNamespace

import pytest

from tf_syncdist.cluster.launcher.arguments import LaunchError
from tf_syncdist.cluster.machines.hosts import Host
from tf_syncdist.cluster.machines.machine import what_follows
from tf_syncdist.cluster.machines.readiness import unreached
from tf_syncdist.cluster.machines.variables import OF_TRAINING, passed_on


@pytest.mark.parametrize(
    ("lost", "left", "words"),
    [
        ([2], [0, 1], "the others go on"),
        ([0], [1, 2], "the others go on"),
        ([1], [0], "the others go on"),
        ([0], [1], "the others wait"),
        ([1, 2], [0, 3], "the others go on"),
        ([1, 2], [0], "the others wait"),
        ([0, 1], [], "no other worker is left"),
    ],
)
def test_whether_the_others_go_on_follows_the_rules_of_majorities(
    lost: list[int], left: list[int], words: str
) -> None:
    tasks = [[SimpleNamespace(task_type="worker", index=i) for i in own] for own in (lost, left)]
    assert what_follows(*tasks).startswith(words)


def test_a_firewall_is_opened_by_its_own_program() -> None:
    callers = {"a": "10.0.0.1", "c": "10.0.0.3"}
    found = unreached(Host("me@b", 1), "ufw", callers, "port 5: no answer")
    assert found.host == "b" and found.what == "not reached by a, c (port 5: no answer)"
    allow = "sudo ufw allow from 10.0.0.1 && sudo ufw allow from 10.0.0.3"
    assert found.mend == f"ssh -t me@b '{allow}'"
    assert "10.0.0.1, 10.0.0.3" in unreached(Host("b", 1), "", callers, "").mend


def test_other_machines_get_what_concerns_training_and_what_is_named() -> None:
    usual = ["KERAS_HOME", "TF_SYNCDIST_SEED", "XLA_FLAGS", "PYTHONPATH", "OMP_NUM_THREADS"]
    secret = ["AWS_SECRET_ACCESS_KEY", "HF_TOKEN", "TF_TOKEN_app", "TF_VAR_db", "PYTHON_PASSWORD"]
    given = dict.fromkeys([*usual, *secret, "HF_HOME", "HOME", "SSH_AUTH_SOCK", "TF_CONFIG"], "x")
    assert set(passed_on(given)) == set(usual)
    named = {"HF_HOME", "HF_TOKEN", "TF_VAR_db"}
    assert set(passed_on(given, ["HF_*", "TF_VAR_db"])) == {*usual, *named}
    page = (Path(__file__).parents[2] / "docs" / "cluster.md").read_text()
    assert [pattern for pattern in OF_TRAINING if f"`{pattern}`" not in page] == []


@pytest.mark.parametrize("named", ["HF_TOKN", "WANDB_*", "HF_TOKEN=hidden"])
def test_a_variable_that_is_not_set_is_refused(named: str) -> None:
    with pytest.raises(LaunchError, match="Expected names of environment variables") as error:
        passed_on({"HF_TOKEN": "hidden"}, [named])
    assert named.partition("=")[0] in str(error.value) and "hidden" not in str(error.value)
