"""Locates a `fit` call in its script, in terms that are the same in the next run.

A resumed script may skip calls, so a call is located by the text of the statements on the stack,
and by the variables of the loops around them. That only tells the calls of a script apart; whether
a result is still valid follows from its `RunFingerprint`. Checkpoints hold these hashes, so the
formulas must not change.
"""

import ast
import functools
import linecache
import numbers
import os
import sys
import sysconfig
import types
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.checkpoints.backup_matching import CallIdentity
from tf_syncdist.hashing import stable_hash
from tf_syncdist.tf_internals.datasets import nodes

_LAUNCHERS = ("IPython", "absl", "ipykernel", "ray", "tornado")
_LIBRARIES = {"keras", "tensorflow", "tf_syncdist", *_LAUNCHERS, *sys.stdlib_module_names}
# These limit the time for describing large values.
_MAX_ITEMS, _MAX_ROWS, _MAX_DEPTH = 32, 64, 3


class _Statement(NamedTuple):
    """A statement's text, how often that occurs earlier in its file, and its loops' variables."""

    text: str
    repetition: int
    loop_variables: list[str]
    in_conditions: list[str]
    is_in_loop: bool = False


def identify(model: object, data: Any, epochs: object, progress: object) -> CallIdentity:
    """Returns the identity of the call on this thread's stack; see `CallIdentity`.

    `data` is a nest of inputs and settings. The other arguments are hashed by their text.
    """
    statements, loops = [], []
    for frame in _frames_of_script():
        found = _statement_of(frame)
        statements.append((found.text, found.repetition))
        names = [*found.loop_variables, *found.in_conditions]
        own = dict(frame.f_locals) if names else {}
        if frame.f_code.co_name == "<module>":
            # In a comprehension, Python shows only the variables of that comprehension.
            own = {name: frame.f_globals.get(name) for name in names} | own
        loops += [_plain(own.get(name)) for name in found.loop_variables]
        # The condition of a `while` loop may also name a deadline or a loss.
        counters = (own.get(name) for name in found.in_conditions)
        loops += [value for value in counters if isinstance(value, int)]
    inputs = [describe_input(leaf) for leaf in keras.tree.flatten(data)]
    parts = (statements, loops, model, inputs, epochs, progress)
    return CallIdentity(*(stable_hash([part]) for part in parts))


def label_of(model: object) -> int:
    """Returns the part of the identity that is normally the same on all workers of a job."""
    identity = identify(model, None, None, None)
    return stable_hash([identity.loops, identity.model])


def callers() -> list[tuple[str, str]]:
    """Returns the module and the file of each frame of the script on this thread's stack."""
    return [(str(f.f_globals.get("__name__")), f.f_code.co_filename) for f in _frames_of_script()]


def is_in_loop(is_installed: Callable[[str], bool]) -> bool:
    """Returns whether the script, or a library that it has called, is executing a loop."""
    frames = list(_frames_of_script())
    paths, commands = [f.f_code.co_filename for f in frames], sysconfig.get_path("scripts")
    own = [
        index
        for index, path in enumerate(paths)
        if not (is_installed(path) or os.path.dirname(path) == commands or path == "<string>")
    ]
    # The outer frames of a program that runs the script, such as pytest, do not count.
    return any(_statement_of(frame).is_in_loop for frame in frames[: own[-1] + 1 if own else None])


def named_values() -> list[Any]:
    """Returns the variables that the innermost frame of the script mentions."""
    for frame in _frames_of_script():
        known, code = frame.f_globals | dict(frame.f_locals), frame.f_code
        names = {*code.co_names, *code.co_varnames, *code.co_cellvars, *code.co_freevars}
        return [*map(known.get, sorted(names))]
    return []


def _statement_of(frame: types.FrameType) -> _Statement:
    return _statement_at("".join(linecache.getlines(frame.f_code.co_filename)), frame.f_lineno)


def _frames_of_script() -> Iterator[types.FrameType]:
    frame: types.FrameType | None = sys._getframe()
    while frame is not None:
        if str(frame.f_globals.get("__name__")).partition(".")[0] not in _LIBRARIES:
            yield frame
        frame = frame.f_back


@functools.lru_cache(maxsize=256)
def _statement_at(source: str, line: int) -> _Statement:
    try:
        tree = ast.parse(source)
        statements = [node for node in ast.walk(tree) if isinstance(node, ast.stmt)]
    except SyntaxError:
        statements = []
    enclosing = [node for node in statements if node.lineno <= line <= (node.end_lineno or 0)]
    if not enclosing:
        return _Statement("", line, [], [])
    innermost = enclosing[-1]
    text = ast.unparse(_head(innermost))
    earlier = (n for n in statements if type(n) is type(innermost) and n.lineno < innermost.lineno)
    repetition = sum(ast.unparse(_head(node)) == text for node in earlier)
    targets: list[ast.AST] = [n.target for n in enclosing[:-1] if isinstance(n, ast.For)]
    conditions = [n.test for n in enclosing[:-1] if isinstance(n, ast.While)]
    targets += [n.target for n in ast.walk(_head(innermost)) if isinstance(n, ast.comprehension)]
    is_in_loop = bool(targets or conditions)
    return _Statement(text, repetition, _names_in(targets), _names_in(conditions), is_in_loop)


def _names_in(expressions: Sequence[ast.AST]) -> list[str]:
    return [n.id for each in expressions for n in ast.walk(each) if isinstance(n, ast.Name)]


def _head(statement: ast.stmt) -> ast.AST:
    """Returns a statement without the body of a loop or a condition."""
    return getattr(statement, "iter", None) or getattr(statement, "test", None) or statement


def _plain(value: Any, depth: int = 0) -> object:
    """Returns the numbers and strings in a loop variable. Arrays count through the input."""
    if isinstance(value, numbers.Number | str):
        return str(value)
    if isinstance(value, Mapping):
        value = list(value.items())
    if isinstance(value, list | tuple) and len(value) <= _MAX_ITEMS and depth < _MAX_DEPTH:
        return [_plain(item, depth + 1) for item in value]
    return None


def describe_input(data: Any) -> object:
    """Returns a sample of an input that is the same in another folder and on another machine."""
    if isinstance(data, tf.data.Dataset):
        return [
            (nodes.kind(node), [*map(_describe_array, nodes.source_tensors(node))])
            for node in nodes.walk(data)
        ]
    if isinstance(data, keras.utils.PyDataset):
        return type(data).__name__, data.num_batches
    if isinstance(data, np.ndarray | tf.Tensor):
        return _describe_array(data)
    if hasattr(data, "iloc"):
        return _describe_array(data.iloc[:: len(data) // _MAX_ROWS + 1].to_numpy())
    return _plain(data)


def _describe_array(array: np.ndarray | tf.Tensor) -> object:
    shape = tuple(array.shape)
    if not shape or (isinstance(array, tf.Tensor) and not array.dtype.is_numpy_compatible):
        return shape
    # On a GPU, the slice would copy the whole tensor there.
    with tf.device("/CPU:0"):
        sample = np.ravel(array[:: shape[0] // _MAX_ROWS + 1])
    if sample.dtype.kind not in "biuf":
        # Only the base name of a file counts, because its directory may be a temporary one.
        texts = (item for item in sample[:_MAX_ROWS] if isinstance(item, str | bytes))
        return shape, [str(text).rpartition("/")[2] for text in texts]
    weighted = np.abs(sample, dtype=np.float64) * np.linspace(1, 2, sample.size)
    # Preprocessing may differ in the last digits between machines.
    return shape, f"{weighted.sum(where=np.isfinite(weighted)):.5g}"
