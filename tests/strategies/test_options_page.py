"""docs/options.md has the table of options that the code gives, and the constructor's arguments.

After a change of the options, `python -m tests.strategies.test_options_page` prints the new table.
"""

import functools
import inspect
import itertools
import re
from pathlib import Path
from typing import NamedTuple
from unittest import mock

from tf_syncdist.option_table import TABLE, Ability, Effect, Trait
from tf_syncdist.step.deferred_update_graph import DeferredUpdate
from tf_syncdist.strategies import sync_replicas
from tf_syncdist.strategies.switched_off import Optimization
from tf_syncdist.strategies.sync_replicas import SyncReplicasStrategy

from .test_option_advice import validated

_PAGE = Path(__file__).parents[2] / "docs" / "options.md"

# The title of the row for each key of `test_option_advice.SETTINGS`, and its name in other rows.
_OPTIONS = {
    "auto": ('`worker_shares="auto"`', "`worker_shares`"),
    "elastic": ("`elastic=True`", "`elastic`"),
    "cutoff": ("`cutoff=LearnedCutoff()`", "`cutoff`"),
    "backup_workers": ("`backup_workers=1`", "`backup_workers`"),
    "partial": ("`partial=True`", "`partial`"),
    "whole_batches": ("`whole_batches=True`", "`whole_batches`"),
    "devices": ("several GPUs per worker", "several GPUs"),
    "low_rank": ('`compression="low_rank"`', "`low_rank`"),
    "propagation": ("`PriorityPropagation()`", "`PriorityPropagation`"),
    "synchronize_batch_norm": ("`synchronize_batch_norm`", "`synchronize_batch_norm`"),
    "nonfinite": ('`nonfinite="drop"`', "`nonfinite`"),
    "deterministic": ("`deterministic=True`", "`deterministic`"),
}
_NOTHING_OVERLAPS = "nothing overlaps"
# How the page words each of the job's messages about a pair of options.
_LIMITS = {
    "has no effect with `elastic=True`": "the source is not divided",
    "no worker gets files of its own": "every worker reads all record files",
    "checks all gradients before it sends any": _NOTHING_OVERLAPS,
    "timing decides which microbatches": "runs still differ",
}
_NO_OVERLAP, _NO_FORWARD_OVERLAP = "No overlap.", "No overlap with the forward pass."
# No rule refuses to defer this option's update, but a step applies the whole deferred update before
# its first all-reduce, which is in the forward pass.
_WAITS_FOR_UPDATE = {"synchronize_batch_norm"}


class _Outcome(NamedTuple):
    """The overlap that a job lacks, and its messages about requests that it cannot meet."""

    lost_overlap: str
    messages: list[str]


@functools.cache
def _outcome(settings: frozenset[str]) -> _Outcome | None:
    """Asks the code about a job on four hosts; returns `None` if the constructor refuses it."""
    if (job := validated(settings)) is None:
        return None
    strategy = mock.Mock()
    strategy.extended.worker_devices = ["GPU:0", "GPU:1"][: 1 + ("devices" in settings)]
    strategy._worker.traits = job.traits
    with mock.patch.multiple(sync_replicas, InputDivision=mock.Mock(), StragglerAdvice=mock.Mock()):
        SyncReplicasStrategy._start_balancing(strategy, job.chosen)
    with mock.patch("tf_syncdist.step.deferred_update_graph.operation_threads", lambda: 2):
        why_not_deferred = DeferredUpdate(strategy, strategy._controller, mock.Mock(), True).why_not
    reasons = strategy._switched_off._reasons(why_not_deferred)
    backward, forward = reasons[Optimization.OVERLAP], reasons[Optimization.DEFERRAL]

    messages = [call.args[0] for call in strategy._worker.say_once.call_args_list]
    if "propagation" in settings:
        messages += [backward, forward]
    if "whole_batches" in settings:
        messages.append(reasons.get(Optimization.DIVIDED_INPUT, ""))
        with mock.patch("tf_syncdist.strategies.switched_off.describe_repeated", " ".join):
            about_files = strategy._switched_off._why_undivided(["record files"])
        messages.append(about_files.removeprefix("record files"))
    waits = forward or settings & _WAITS_FOR_UPDATE
    lost_overlap = _NO_OVERLAP if backward else _NO_FORWARD_OVERLAP if waits else ""
    return _Outcome(lost_overlap, [message for message in messages if message])


def _limit(message: str) -> str:
    limits = [limit for words, limit in _LIMITS.items() if words in message]
    assert limits, f"Add an entry to _LIMITS for: {message}"
    return limits[0]


def _limits_of_pair(first: str, second: str) -> set[str] | None:
    """Returns `None` if the constructor refuses the pair."""
    outcome = _outcome(frozenset([first, second]))
    return None if outcome is None else {*map(_limit, outcome.messages)}


def _row(option: str) -> str:
    alone = _outcome(frozenset([option]))
    assert alone is not None and not alone.messages
    excluded: list[str] = []
    names_by_limit: dict[str, list[str]] = {}
    for other, (_, name) in _OPTIONS.items():
        if (limits := _limits_of_pair(option, other)) is None:
            excluded.append(name)
        for limit in sorted(limits or ()):
            names_by_limit.setdefault(limit, []).append(name)
    if alone.lost_overlap == _NO_OVERLAP:
        names_by_limit.pop(_NOTHING_OVERLAPS, None)
    of_pairs = [f"With {' or '.join(names)}, {limit}." for limit, names in names_by_limit.items()]
    sentences = " ".join([alone.lost_overlap, *of_pairs]).strip()
    return f"| {_OPTIONS[option][0]} | {', '.join(excluded)} | {sentences} |"


def table() -> str:
    """Returns one row per option, with what it excludes and what it limits, in Markdown."""
    header = ["| option | cannot be combined with | limits |", "|---|---|---|"]
    return "\n".join([*header, *map(_row, _OPTIONS)])


def _section(title: str) -> str:
    return _PAGE.read_text(encoding="utf-8").split(f"\n## {title}\n")[1].split("\n## ")[0]


def test_the_page_has_the_generated_table() -> None:
    lines = _section("Which options work together").splitlines()
    assert "\n".join(line for line in lines if line.startswith("|")) == table()
    assert all(limit in table() for limit in _LIMITS.values())


def _limits_by_rules(first: str, second: str) -> set[str] | None:
    """Like `_limits_of_pair`, but reads only the rules of the package's table."""
    pair = [validated(frozenset([name])).traits for name in (first, second)]
    rules = []
    for own, others in itertools.permutations(pair):
        # Priorities are a request for overlap.
        requested = [Ability.OVERLAP] if Trait.PRIORITIES in own else []
        rows = [TABLE.get(subject, {}) for subject in (*own, *requested)]
        rules += [row[other] for row in rows for other in others if other in row]
    if any(rule.effect in (Effect.REFUSED, Effect.REFUSED_IN_EFFECT) for rule in rules):
        return None
    return {_limit(rule.why) for rule in rules if rule.effect is not Effect.NOT_ADVISED}


def test_the_job_follows_exactly_the_rules_of_the_table() -> None:
    for pair in itertools.combinations(_OPTIONS, 2):
        # These two are spellings of one option, so the table has no row for them.
        if set(pair) != {"cutoff", "backup_workers"}:
            assert _limits_of_pair(*pair) == _limits_by_rules(*pair), pair


def test_the_page_has_every_argument_with_its_default() -> None:
    rows = re.findall(r"^\| (`.*?) \| `(.*?)` \| \S", _section("Arguments"), re.MULTILINE)
    listed = [
        (name, repr(eval(default)))
        for names, default in rows
        for name in re.findall(r"`(\w+)`", names)
    ]
    parameters = inspect.signature(SyncReplicasStrategy).parameters.values()
    assert sorted(listed) == sorted((each.name, repr(each.default)) for each in parameters)


if __name__ == "__main__":
    print(table())
