"""Following any advice leads to options that are accepted and help, and never runs in a circle.

The tests read each message as a user would, for every set of options that the strategy accepts.
"""

import functools
import graphlib
import itertools
import json
import re
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import numpy as np
import pytest

from tf_syncdist.aggregation.data_checks import skewed_parts
from tf_syncdist.cluster.roles import ClusterRole, resolve
from tf_syncdist.cutoff import LearnedCutoff
from tf_syncdist.cutoff.policies.registry import waits_for_all
from tf_syncdist.observability import examples
from tf_syncdist.observability.diagnosis import MeasuredUpdates
from tf_syncdist.observability.option_advice import Problem, advise
from tf_syncdist.option_table import Trait, Traits, traits_named
from tf_syncdist.propagation import PriorityPropagation
from tf_syncdist.simulation import speed_verdict
from tf_syncdist.strategies import switched_off
from tf_syncdist.strategies.replica_input import input_advice
from tf_syncdist.strategies.replica_input.share_option import ShareOption
from tf_syncdist.strategies.replica_options import ReplicaOptions
from tf_syncdist.worker import options

WORKERS = 4
TASK = {"type": "worker", "index": 1}
DEFAULTS: dict[str, Any] = {
    **dict.fromkeys(["partial", "elastic", "whole_batches", "deterministic"], False),
    **dict.fromkeys(["pieces", "bucket_bytes", "given_propagation", "compression", "timeline"]),
    "synchronize_batch_norm": None,
    "exact": True,
    "nonfinite": "pass",
    "history_rounds": 4,
    "history_bytes": 0,
    "min_workers": 1,
    "skip_lost_examples": False,
    "connection": options.ConnectionOptions.checked(
        {
            "insecure": True,
            "detection_seconds": 3.0,
            "connect_timeout_seconds": 30.0,
            "timeout_seconds": 600.0,
            "print_report": False,
            "status_port": 0,
            **dict.fromkeys(("tls_cert", "tls_key", "tls_ca", "token")),
        }
    ),
}
# What a user can write, and the arguments for which that stands.
SETTINGS: dict[str, dict[str, Any]] = {
    "backup_workers": {"backup_workers": 1},
    "cutoff": {"cutoff": LearnedCutoff()},
    "partial": {"partial": True},
    "elastic": {"elastic": True},
    "auto": {"worker_shares": "auto"},
    "list": {"worker_shares": [3, 3, 1, 3]},
    "pieces": {"pieces": 8},
    "whole_batches": {"whole_batches": True},
    "propagation": {"given_propagation": PriorityPropagation()},
    "low_rank": {"compression": "low_rank"},
    "deterministic": {"deterministic": True},
    "nonfinite": {"nonfinite": "drop"},
    "synchronize_batch_norm": {"synchronize_batch_norm": True},
    "devices": {},
    "ps": {},
    "max_workers": {},
}
EXCLUSIVE, INDEPENDENT = list(SETTINGS)[:6], list(SETTINGS)[6:]
# How the messages name the settings, without backticks.
WORDS = {
    "backup_workers": r"backup_workers",
    "cutoff": r"cutoff",
    "partial": r"partial",
    "elastic": r"elastic",
    "auto": r'"auto"',
    "list": r'a list of worker_shares|worker_shares=\[[\d, ]*\](?! or "auto")',
    "pieces": r"pieces",
    "whole_batches": r"whole_batches",
    "low_rank": r"low_rank",
    "synchronize_batch_norm": r"synchronize_batch_norm",
    "devices": r"several devices",
}
SCRIPTS = [
    frozenset(traits)
    for traits in (
        (),
        [Trait.OWN_LOOP],
        [Trait.OWN_LOOP, Trait.OWN_DATA],
        [Trait.OWN_LOOP, Trait.FLOAT8],
        [Trait.SINGLE_BATCHES],
        [Trait.STATEFUL],
        [Trait.NEEDS_ALL_WORKERS],
    )
]

Settings = frozenset[str]


@functools.cache
def role_of(has_ps: bool, may_grow: bool) -> ClusterRole:
    cluster = {"worker": [f"192.0.2.{n + 1}:5000" for n in range(WORKERS)]}
    cluster |= {"ps": ["192.0.2.8:5000", "192.0.2.9:5000"]} if has_ps else {}
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TF_CONFIG", json.dumps({"cluster": cluster, "task": TASK}))
        return resolve()._replace(most_workers=WORKERS * may_grow)


class Job(NamedTuple):
    chosen: ReplicaOptions
    traits: Traits
    # What the aggregator knows.
    of_handshake: Traits


@functools.cache
def validated(settings: Settings) -> Job | None:
    """Validates settings as the strategy's constructor does; returns `None` if it refuses them."""
    given = {name: value for each in settings for name, value in SETTINGS[each].items()}
    role = role_of("ps" in settings, "max_workers" in settings)
    num_devices = 1 + ("devices" in settings)
    if "max_workers" in settings and "elastic" not in settings:
        return None
    try:
        given["cutoff"] = options.policy(given.pop("backup_workers", None), given.get("cutoff"))
        given["worker_shares"] = ShareOption.checked(given.get("worker_shares"))
        requested = ReplicaOptions(**DEFAULTS | given)
        chosen = requested.in_cluster(role)
        chosen.check_devices(WORKERS, num_devices)
    except ValueError:
        return None
    hello = chosen.session_config(role, "SyncReplicasStrategy").hello(0, 1)
    return Job(chosen, requested.traits(role, num_devices), traits_named(hello.traits))


@functools.cache
def trains(settings: Settings, script: Traits) -> bool:
    """Returns whether the strategy accepts the settings, and the steps of the script with them."""
    if (job := validated(settings)) is None:
        return False
    step = job.chosen.capabilities(WORKERS)
    needs = {
        Trait.OWN_LOOP: step.has_equal_parts,
        Trait.STATEFUL: step.keeps_rows,
        Trait.NEEDS_ALL_WORKERS: step.all_reduces_in_loss,
        Trait.FLOAT8: step.reduces_gradients_early and not job.chosen.elastic,
    }
    return all(needs.get(trait, True) for trait in script)


@functools.cache
def all_settings() -> list[Settings]:
    subsets = itertools.product(*([(), (name,)] for name in INDEPENDENT))
    others = [frozenset(itertools.chain(*subset)) for subset in subsets]
    candidates = (
        other | {*first} for first in ([], *([name] for name in EXCLUSIVE)) for other in others
    )
    both = (other | {"auto", "cutoff"} for other in others)
    return [settings for settings in itertools.chain(candidates, both) if validated(settings)]


def measured(pauses: bool) -> MeasuredUpdates:
    compute = np.ones((12, WORKERS))
    if pauses:
        compute[[1, 4, 7, 10], [0, 2, 1, 3]] = 8
    else:
        compute[:, 2] = 3
    return MeasuredUpdates(compute, 0 * compute, 0.0)


def report(pauses: bool) -> Callable[[Traits], str]:
    """The dashboard prints the same lines."""
    return lambda job: "".join(speed_verdict.judge(measured(pauses), job).lines[-1:])


def waits(job: ReplicaOptions) -> bool:
    return waits_for_all(job.cutoff)


def is_balanced(job: ReplicaOptions) -> bool:
    return bool(job.worker_shares or job.elastic)


def divides_source(job: ReplicaOptions) -> bool:
    return job.divides_source


class Message(NamedTuple):
    """A message, the pattern of its recommendation, who prints it, and what would help."""

    text: Callable[[Traits], str]
    pattern: str
    is_printed: Callable[[ReplicaOptions], object]
    helps: Callable[[ReplicaOptions], object]
    is_of_aggregator: bool = False


MESSAGES = {
    "report of a slow host": Message(report(False), r"(.*) would", bool, is_balanced),
    "report of random delays": Message(
        report(True), r"(.*) would", bool, lambda job: not waits(job)
    ),
    # It also says that removing the cutoff keeps all examples, which trades speed for data.
    "late examples": Message(
        examples.remedy, r"slow, use (.*?)\. To", lambda job: job.drops_gradients, is_balanced
    ),
    "long examples": Message(
        examples.remedy_for_bias,
        r"use (.*?)(, with|; see)",
        lambda job: job.drops_gradients,
        lambda job: not job.drops_gradients,
    ),
    "repeated input work": Message(
        functools.partial(input_advice.advice_text, ["`map(f)`"], ["`map(f)`"]),
        r"data\. (?!No option)(.*) divides",
        lambda job: not divides_source(job),
        divides_source,
    ),
    "ignored whole_batches": Message(
        switched_off.about_ignored_whole_batches,
        r"\(use (.*)\)",
        lambda job: job.whole_batches and job.elastic,
        divides_source,
    ),
    "skewed statistics": Message(
        functools.partial(skewed_parts.warning, "norm"),
        r"pass (.*) to the strategy",
        bool,
        lambda job: job.synchronize_batch_norm,
        True,
    ),
    # The final report words these two itself, if the table has a change.
    "slow network": Message(
        lambda job: str(advise(Problem.SLOW_NETWORK, job) or ""),
        r"(.+)",
        bool,
        lambda job: job.low_rank(),
    ),
    "several workers on a host": Message(
        lambda job: str(advise(Problem.COPIED_GRADIENTS, job) or ""), r"(.+)", bool, bool
    ),
}
CACHED = {name: functools.cache(message.text) for name, message in MESSAGES.items()}


def named(text: str) -> set[str]:
    return {name for name, words in WORDS.items() if re.search(words, text)}


def followed(name: str, settings: Settings, script: Traits) -> Settings | None:
    """Returns the settings after following a message; `None` if it recommends nothing."""
    message, job = MESSAGES[name], validated(settings)
    assert job is not None
    if not message.is_printed(job.chosen):
        return None
    if message.is_of_aggregator and script:
        return None  # It cannot know the script. The dashboard says that it means `fit`.
    text = CACHED[name](job.of_handshake if message.is_of_aggregator else job.traits | script)
    if not (found := re.search(message.pattern, text.replace("`", ""))):
        return None
    add, _, remove = found[1].partition(" instead of ")
    # An argument has only one value.
    overwritten = {"auto", "list"} if named(add) & {"auto", "list"} else set()
    return settings - named(remove) - overwritten | named(add)


def changes(name: str, script: Traits) -> Iterator[tuple[Settings, Settings]]:
    for before in all_settings():
        if trains(before, script) and (after := followed(name, before, script)) is not None:
            yield before, after


@pytest.fixture(scope="module", autouse=True)
def _simulate_once() -> Iterator[None]:
    """The delays are the same for all options, so the real simulation has to run only once."""
    gain = speed_verdict.learned_cutoff_gain(measured(pauses=True))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(speed_verdict, "learned_cutoff_gain", lambda updates: gain)
        yield


@pytest.mark.parametrize("name", MESSAGES)
def test_following_a_message_gives_options_that_are_accepted_and_help(name):
    found = [(script, *change) for script in SCRIPTS for change in changes(name, script)]
    assert found
    for script, before, after in found:
        assert trains(after, script), (before, after, script)
        assert MESSAGES[name].helps(validated(after).chosen), (before, after, script)
        # Only a list of shares may be replaced by itself, with other numbers.
        assert after != before or "list" in after and "slow host" in name, (before, script)


@pytest.mark.parametrize("script", SCRIPTS)
def test_advice_never_runs_in_a_circle(script):
    graph: graphlib.TopologicalSorter = graphlib.TopologicalSorter()
    for name in MESSAGES:
        for before, after in changes(name, script):
            graph.add(after, *{before} - {after})
    graph.prepare()  # It raises a `CycleError` that names the circle.


def test_slow_hosts_and_heavy_input_lead_to_one_setting():
    names = ["report of a slow host", "repeated input work", "ignored whole_batches"]
    for settings in all_settings():
        if not settings & {"deterministic", "max_workers"}:
            for name in names * 2:
                settings = followed(name, settings, frozenset()) or settings
            assert "whole_batches" in settings and settings & {"auto", "list"}


def test_a_slow_host_never_leads_to_backup_workers():
    for settings, script in itertools.product(all_settings(), SCRIPTS):
        text = CACHED["report of a slow host"](validated(settings).traits | script)
        assert not re.search("backup|cutoff=", text.partition("instead of")[0])


def test_another_strategy_gets_no_advice():
    job = frozenset({Trait.OTHER_STRATEGY})
    assert not any(advise(problem, job) for problem in Problem)


def test_the_reasons_in_the_first_line_agree_with_what_the_steps_do():
    for settings in all_settings():
        chosen = validated(settings).chosen
        step = chosen.capabilities(WORKERS)
        assert bool(chosen.why_no_overlap) != step.overlaps, settings
        assert bool(chosen.why_not_deferred) == bool(step.updates_at_once), settings
