"""Predicts what will differ in the next start of an unchanged script, for an early warning.

A prediction can be wrong, so it never invalidates a backup or validates a completed training.
"""

import ast
import collections
import contextlib
import functools
import os
import re
import time
from collections.abc import Iterator, Mapping

from tf_syncdist.cluster.departures import process_age

_DRAW = re.compile(r"((np|numpy|tf)\.)?random\.(?!get|set|seed|stateless_)[a-z_]+")
# A whole word of at least six hexadecimal digits, among them a letter and a decimal digit.
_HEXADECIMAL_ID = r"(?<![^\W_])(?=\d*[a-f])(?=[a-f]*\d)[0-9a-f]{6,}(?![^\W_])"
_GENERATORS = {"default_rng", "RandomState", "Random"}
# Whether each of these functions of scikit-learn, pandas and Keras shuffles by default.
_SPLITTERS = {
    **dict.fromkeys(("train_test_split", "RepeatedKFold", "RepeatedStratifiedKFold"), True),
    **dict.fromkeys(("ShuffleSplit", "StratifiedShuffleSplit", "GroupShuffleSplit"), True),
    **dict.fromkeys(("KFold", "StratifiedKFold", "StratifiedGroupKFold", "split_dataset"), False),
}


def varying_text(has_short_ids: bool = False) -> re.Pattern[str]:
    """Returns a pattern for today's date, the Unix time, a UUID or the ID of the Slurm job.

    Args:
        has_short_ids: Whether to add the time of day and short hexadecimal IDs, as in the name of a
            run. In the path of an input, such an ID may be the version of the data.
    """
    patterns = [
        time.strftime("%Y[-_./]?%m[-_./]?%d"),
        rf"(?<!\d){int(time.time()) // 10**5}\d{{5}}",
        r"[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}",
    ]
    if job := os.environ.get("SLURM_JOB_ID"):
        patterns.append(rf"(?<!\d){re.escape(job)}(?!\d)")
    if has_short_ids:
        now, start = time.time(), time.time() - process_age()
        for moment in map(time.localtime, (start, start + 60, now - 60, now)):
            patterns.append(time.strftime(r"(?<!\d)%H[-_:.]?%M[-_:.]?\d\d(?!\d)", moment))
        patterns.append(_HEXADECIMAL_ID)
    return re.compile("|".join(patterns))


def unseeded_draws(sources: Mapping[str, str], is_seeded: bool) -> list[str]:
    """Describes the calls that draw random numbers without a seed.

    Args:
        sources: The text of each of the script's files, by its name.
        is_seeded: Whether the global generators are known to have a seed.
    """
    calls = _calls_in(tuple(sources.items()))
    is_seeded |= any(_sets_seed(name, call) for _, name, call in calls)
    return [
        f"`{name}` in line {call.lineno} of {file} has no seed"
        for file, name, call in calls
        if _is_unseeded(name, call, is_seeded)
    ]


def _sets_seed(name: str, call: ast.Call) -> bool:
    function = name.rpartition(".")[2]
    return bool(call.args or call.keywords) if function == "seed" else "seed" in function


def _is_unseeded(name: str, call: ast.Call, has_global_seed: bool) -> bool:
    function, keywords = name.rpartition(".")[2], {one.arg: one.value for one in call.keywords}
    if function in _GENERATORS:
        return not (call.args or keywords)
    if has_global_seed or keywords.keys() & {"seed", "random_state", None}:
        return False
    if function in _SPLITTERS:
        return bool(getattr(keywords.get("shuffle"), "value", _SPLITTERS[function]))
    return bool(_DRAW.fullmatch(name)) or (function == "sample" and "frac" in keywords)


@functools.lru_cache(maxsize=4)
def _calls_in(sources: tuple[tuple[str, str], ...]) -> list[tuple[str, str, ast.Call]]:
    """Returns the calls of the files' top levels, and of the functions that they call by name.

    The other functions, and generators, run during training, where they may augment at random.
    """
    pending: list[tuple[str, ast.AST]] = []
    for file, source in sources:
        with contextlib.suppress(SyntaxError):
            pending.append((file, ast.parse(source)))
    functions = collections.defaultdict(list)
    for file, tree in pending:
        for name, function in _functions_in(tree):
            functions[name].append((file, function))
    # absl calls `main` for the script.
    found, pending = [], pending + functions.pop("main", [])
    while pending:
        file, scope = pending.pop()
        for node in _body_of(scope):
            if isinstance(node, ast.Call):
                found.append((file, ast.unparse(node.func), node))
                pending += functions.pop(found[-1][1].rpartition(".")[2], [])
    return found


def _functions_in(tree: ast.AST) -> Iterator[tuple[str, ast.AST]]:
    """Yields the functions other than generators, each with the name by which it is called."""
    for parent in ast.walk(tree):
        for node in ast.iter_child_nodes(parent):
            if not isinstance(node, ast.FunctionDef):
                continue
            if not any(isinstance(inner, ast.Yield | ast.YieldFrom) for inner in _body_of(node)):
                yield getattr(parent, "name", "") if node.name == "__init__" else node.name, node


def _body_of(scope: ast.AST) -> Iterator[ast.AST]:
    pending = [scope]
    while pending:
        for node in ast.iter_child_nodes(pending.pop()):
            if not isinstance(node, ast.FunctionDef | ast.Lambda | ast.ClassDef):
                pending.append(node)
                yield node
