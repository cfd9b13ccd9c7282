"""The pairs of options that are refused in one process and in a cluster, and the messages."""

import itertools
import re
from typing import Any

import pytest

from tf_syncdist import option_table
from tf_syncdist.cluster.roles import SINGLE_WORKER, ClusterRole
from tf_syncdist.control.admission import option_mismatch
from tf_syncdist.cutoff import BackupWorkers, Deadline, FullSync, LearnedCutoff
from tf_syncdist.option_table import Trait
from tf_syncdist.propagation import PriorityPropagation
from tf_syncdist.strategies.replica_input.share_option import ShareOption
from tf_syncdist.strategies.replica_options import ReplicaOptions

from .test_option_advice import DEFAULTS, role_of

# Each setting, and how an error quotes it.
SETTINGS: dict[str, tuple[dict[str, Any], str]] = {
    "auto": ({"worker_shares": ShareOption.checked("auto")}, 'worker_shares="auto"'),
    "list": ({"worker_shares": ShareOption.checked([2, 1, 1, 1])}, "worker_shares=[2, 1, 1, 1]"),
    "backup": ({"cutoff": BackupWorkers(1)}, "cutoff=BackupWorkers(b=1"),
    "deadline": ({"cutoff": Deadline(1.0)}, "cutoff=Deadline("),
    "partial": ({"partial": True}, "partial=True"),
    "elastic": ({"elastic": True}, "elastic=True"),
    "whole": ({"whole_batches": True}, "whole_batches=True"),
    "norm": ({"synchronize_batch_norm": True}, "synchronize_batch_norm=True"),
    "low_rank": ({"compression": "low_rank"}, "compression='low_rank'"),
    "priority": ({"given_propagation": PriorityPropagation()}, "propagation=PriorityPropagation("),
    "deterministic": ({"deterministic": True}, "deterministic=True"),
    "nonfinite": ({"nonfinite": "drop"}, "nonfinite='drop'"),
    "devices": ({}, "2 devices"),
    "ps": ({}, "2 `ps` tasks"),
}
REFUSED_EVERYWHERE = {
    "auto": "backup deadline partial elastic deterministic",
    "list": "backup deadline partial elastic",
    "backup": "partial elastic",
    "deadline": "partial elastic norm deterministic",
    "partial": "elastic norm low_rank priority devices",
    "elastic": "low_rank priority deterministic nonfinite ps",
    "low_rank": "priority",
}
REFUSED_IN_A_CLUSTER = {"backup": "norm deterministic", "elastic": "devices"}


def pairs(partners: dict[str, str]) -> set[tuple[str, str]]:
    return {(first, second) for first, text in partners.items() for second in text.split()}


def chosen(role: ClusterRole, *names: str) -> ReplicaOptions:
    given = DEFAULTS | {"cutoff": FullSync(), "worker_shares": ShareOption()}
    for name in names:
        given |= SETTINGS[name][0]
    if "ps" in names:
        role = role._replace(aggregators=("192.0.2.8:5000", "192.0.2.9:5000"))
    found = ReplicaOptions(**given).in_cluster(role)
    found.check_devices(role.num_workers, 1 + ("devices" in names))
    return found


@pytest.mark.parametrize("is_cluster", [False, True])
def test_exactly_these_pairs_are_refused_with_a_rule_both_values_and_a_fix(is_cluster):
    role = role_of(False, False) if is_cluster else SINGLE_WORKER
    refused = set()
    for pair in itertools.combinations(SETTINGS, 2):
        try:
            chosen(role, *pair)
        except ValueError as error:
            refused.add(pair)
            form = r".+ cannot be combined with .+, because .+\. Received: (.+)\. [A-Z].+\."
            match = re.fullmatch(form, str(error))
            assert match and all(SETTINGS[name][1] in match[1] for name in pair), error
    assert refused == pairs(REFUSED_EVERYWHERE) | pairs(REFUSED_IN_A_CLUSTER if is_cluster else {})


def test_automatic_shares_accept_only_a_learned_time_limit_without_a_divided_source():
    given = DEFAULTS | SETTINGS["auto"][0] | {"cutoff": LearnedCutoff()}
    ReplicaOptions(**given).in_cluster(role_of(False, False))
    with pytest.raises(ValueError, match="Received: cutoff=.*Remove `whole_batches`"):
        ReplicaOptions(**given | {"whole_batches": True})
    with pytest.raises(ValueError, match="default `min_gain`"):
        ReplicaOptions(**given | {"cutoff": LearnedCutoff(min_gain=None)})


@pytest.mark.parametrize("min_workers", [None, 2])
def test_only_its_own_argument_lets_a_job_skip_lost_examples(min_workers):
    role, given = role_of(False, False), DEFAULTS | SETTINGS["list"][0] | {"cutoff": FullSync()}
    waiting, skipping = (
        ReplicaOptions(**given | {"min_workers": min_workers, "skip_lost_examples": skips})
        .session_config(role, "S")
        .hello(0, 1)
        for skips in (False, True)
    )
    assert waiting.waits_for_absent and not skipping.waits_for_absent
    assert "skip_lost_examples=True" in option_mismatch(skipping, waiting)
    with pytest.raises(ValueError, match="Received: skip_lost_examples='no'. Pass"):
        ReplicaOptions(**given | {"skip_lost_examples": "no"})


def test_the_aggregator_gets_the_options_whatever_the_strategy_is_called():
    role = role_of(False, False)
    hello = chosen(role, "auto", "low_rank").session_config(role, "Subclass").hello(0, 1)
    assert option_table.traits_named([*hello.traits, "?"]) == {Trait.AUTO_SHARES, Trait.LOW_RANK}


def test_workers_may_differ_in_their_traits():
    role = role_of(False, False)._replace(workers=("127.0.0.1:1", "127.0.0.1:2"))
    first, second = (
        chosen(role, *names).session_config(role, "S").hello(0, 1) for names in ([], ["nonfinite"])
    )
    assert first.traits != second.traits and not option_mismatch(second, first)
