"""docs/options.md has the matrix that the table and the code give, and the constructor's arguments.

After a change of the options, `python -m tests.strategies.test_options_page` prints the new matrix.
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

# The row and the column of each key of `test_option_advice.SETTINGS`.
_OPTIONS = {
    "auto": ('`worker_shares="auto"`', "shares"),
    "elastic": ("`elastic=True`", "elastic"),
    "cutoff": ("`cutoff=LearnedCutoff()`", "cutoff"),
    "backup_workers": ("`backup_workers=1`", "backup"),
    "partial": ("`partial=True`", "partial"),
    "whole_batches": ("`whole_batches=True`", "whole"),
    "devices": ("several GPUs per worker", "GPUs"),
    "low_rank": ('`compression="low_rank"`', "low-rank"),
    "propagation": ("`propagation=PriorityPropagation()`", "priority"),
    "synchronize_batch_norm": ("`synchronize_batch_norm=True`", "norm"),
    "nonfinite": ('`nonfinite="drop"`', "nonfinite"),
    "deterministic": ("`deterministic=True`", "deterministic"),
}
# The number of the page's note on each of the job's messages.
_NOTES = {
    "has no effect with `elastic=True`": 1,
    "no worker gets files of its own": 2,
    "checks all gradients before it sends any": 3,
    "timing decides which microbatches": 4,
}


class _Outcome(NamedTuple):
    """How much a job overlaps, and its messages about what it has requested but does not get."""

    overlap: str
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
    overlap = "none" if backward else "backward" if forward else "full"
    return _Outcome(overlap, [message for message in messages if message])


def _note(message: str) -> int:
    numbers = [number for words, number in _NOTES.items() if words in message]
    assert numbers, f"Add a note to docs/options.md and to _NOTES for: {message}"
    return numbers[0]


def _cell(first: str, second: str) -> str:
    if first == second:
        return " "
    if (outcome := _outcome(frozenset([first, second]))) is None:
        return "**no**"
    return "".join(f"({note})" for note in sorted({*map(_note, outcome.messages)})) or "yes"


def matrix() -> str:
    """Returns the table of all pairs of options, in Markdown."""
    rows = [["option", "overlap", *(column for _, column in _OPTIONS.values())]]
    rows.append(["---"] * len(rows[0]))
    for name, (title, _) in _OPTIONS.items():
        alone = _outcome(frozenset([name]))
        assert alone is not None and not alone.messages
        rows.append([title, alone.overlap, *(_cell(name, other) for other in _OPTIONS)])
    return "\n".join(f"|{'|'.join(row)}|" for row in rows)


def _section(title: str) -> str:
    return _PAGE.read_text(encoding="utf-8").split(f"\n## {title}\n")[1].split("\n## ")[0]


def test_the_page_has_the_generated_matrix_and_its_notes() -> None:
    section = _section("Which options work together")
    table = "\n".join(line for line in section.splitlines() if line.startswith("|"))
    assert table == matrix()
    notes = {*re.findall(r"^(\d)\. ", section, re.MULTILINE)}
    assert notes == {*re.findall(r"\((\d)\)", table)} == {*map(str, _NOTES.values())}


def _cell_of_table(first: str, second: str) -> str:
    """Derives a cell from the rows of the table alone."""
    pair = [validated(frozenset([name])).traits for name in (first, second)]
    rules = []
    for own, others in itertools.permutations(pair):
        # Priorities are a request for overlap.
        requested = [Ability.OVERLAP] if Trait.PRIORITIES in own else []
        rows = [TABLE.get(subject, {}) for subject in (*own, *requested)]
        rules += [row[other] for row in rows for other in others if other in row]
    if any(rule.effect in (Effect.REFUSED, Effect.REFUSED_IN_EFFECT) for rule in rules):
        return "**no**"
    notes = {_note(rule.why) for rule in rules if rule.effect is not Effect.NOT_ADVISED}
    return "".join(f"({note})" for note in sorted(notes)) or "yes"


def test_the_matrix_has_exactly_the_rules_of_the_table() -> None:
    for pair in itertools.combinations(_OPTIONS, 2):
        # These two are spellings of one option, so the table has no row for them.
        if set(pair) != {"cutoff", "backup_workers"}:
            assert _cell(*pair) == _cell_of_table(*pair), pair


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
    print(matrix())
