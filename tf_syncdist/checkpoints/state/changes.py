"""Describes what has changed in an object since training began, and repeats that in another one.

Only changed fields are stored, so a setting that the user edits between two runs keeps its new
value. A *change* is a pair of an action and its argument:

    EDIT   ({key: change}, [removed key])   the object is the same, and some fields have changed
    FILL   an encoded value                 the object is the same, and its content has changed
    SET    an encoded value                 another object has replaced it
    ADD    an encoded value                 the field is new
"""

import collections
import contextlib
import dataclasses
import io
import itertools
from collections.abc import Callable, Hashable, Iterator
from typing import Any

import numpy as np

from tf_syncdist.checkpoints.state import fields
from tf_syncdist.checkpoints.state.encoding import PLAIN, Encoder, UnsupportedValueError, decode
from tf_syncdist.checkpoints.state.fields import Fields
from tf_syncdist.tf_internals.known_code import code_objects

EDIT, FILL, SET, ADD = "edit", "fill", "set", "add"
Change = tuple[str, Any]

# Deeper objects are only compared by identity.
_MAX_DEPTH = 16
_MAX_OUTLINED = 2000
UNDOABLE_BYTES = 2**16
_CONTAINERS = (collections.deque, dict, list, set, tuple)
# The attributes of these libraries' objects change for reasons of their own.
_UNWATCHED = {"keras", "logging", "tensorflow", "tf_syncdist", "threading", "tqdm"}


@dataclasses.dataclass
class _Original:
    """A value at the start of training.

    Attributes:
        identity: Its `id`.
        summary: Shows whether its content has changed; `None` if it is described by `parts`.
        parts: The originals of its fields.
        is_encoded: Whether `summary` is the result of an `Encoder`.
        is_state: Whether it must be stored even if it is unchanged.
        held: Keeps the `identity` of an object from being reused.
    """

    identity: int
    summary: Any = None
    parts: dict[Hashable, _Original] | None = None
    is_encoded: bool = False
    is_state: bool = False
    held: Any = None


class Baseline:
    """An object and its content at the start of training.

    Args:
        root: The object.
        name: What messages call it.
        reader: Divides values into their fields.
        max_bytes: Of a larger value, only a checksum is kept, so `reset_to` cannot undo it.
        is_state: Returns whether an array would be different in another start of the script.
    """

    def __init__(
        self,
        root: Any,
        name: str,
        reader: Fields,
        max_bytes: float = UNDOABLE_BYTES,
        is_state: Callable[[np.ndarray], bool] = lambda array: False,
    ) -> None:
        self._root, self._name, self._reader = root, name, reader
        self._summarizer, self._is_state = Encoder(max_bytes), is_state
        self._original = self._record(root, set(), 0)

    def _record(self, value: Any, seen: set[int], depth: int) -> _Original:
        is_foreign = depth > 0 and self._reader.is_restored_elsewhere(value)
        parts = None if is_foreign else self._reader.of(value)
        if is_foreign or (parts is not None and (id(value) in seen or depth == _MAX_DEPTH)):
            return _Original(id(value), held=value)
        if parts is not None:
            seen.add(id(value))
            originals = {key: self._record(part, seen, depth + 1) for key, part in parts.items()}
            return _Original(id(value), parts=originals, held=value)
        verdicts: list[bool] = []
        encoder = self._summarizer._replace(on_array=lambda a: verdicts.append(self._is_state(a)))
        try:
            summary = encoder.encode(value)
        except UnsupportedValueError:
            return _Original(id(value), _outline(value), held=value)
        return _Original(id(value), summary, is_encoded=True, is_state=any(verdicts))

    # Reading.

    def read(self) -> tuple[Change | None, list[str]]:
        """Returns the change of the object, and the names of changed values that it lacks."""
        lost: list[str] = []
        return self._compare(self._original, self._root, self._name, lost), lost

    def _compare(self, before: _Original, value: Any, path: str, lost: list[str]) -> Change | None:
        is_same = id(value) == before.identity
        if is_same and before.parts is not None:
            parts = self._reader.of(value)
            # A sequence that has grown is stored as a whole.
            if parts is not None and (isinstance(value, dict) or not _is_resized(value, before)):
                return self._compare_parts(before.parts, value, parts, path, lost)
        elif is_same and not before.is_encoded:
            if before.summary is not None and _may_have_changed(value, before.summary):
                lost.append(path)
            return None
        elif before.is_encoded and not before.is_state:
            with contextlib.suppress(UnsupportedValueError):
                if _is_equal(self._summarizer.encode(value), before.summary):
                    return None
        return self._encode(FILL if is_same else SET, value, path, lost)

    def _compare_parts(
        self,
        originals: dict[Hashable, _Original],
        owner: Any,
        parts: dict[Hashable, Any],
        path: str,
        lost: list[str],
    ) -> Change | None:
        changes = {}
        for key, part in parts.items():
            name = fields.name_of(owner, path, key)
            if key in originals:
                change = self._compare(originals[key], part, name, lost)
            else:
                change = self._encode(ADD, part, name, lost)
            if change is not None and change[0] in (SET, ADD) and not fields.accepts_values(owner):
                lost.append(name)
            elif change is not None:
                changes[key] = change
        removed = [key for key in originals if key not in parts]
        return (EDIT, (changes, removed)) if changes or removed else None

    def _encode(self, action: str, value: Any, path: str, lost: list[str]) -> Change | None:
        if self._reader.is_restored_elsewhere(value) or _is_of_process(value):
            return None
        try:
            return action, Encoder().encode(value)
        except UnsupportedValueError:
            lost.append(path)
            return None

    # Restoring.

    def apply(self, change: Change) -> list[str]:
        """Repeats a change; returns the names of the values that do not fit this object."""
        misfits: list[str] = []
        self._apply(self._original, self._root, change, self._name, misfits)
        return misfits

    def _apply(
        self, before: _Original | None, own: Any, change: Change, path: str, misfits: list[str]
    ) -> Any:
        """Returns the value that replaces `own`, which may be the same object."""
        action, argument = change
        if action != EDIT:
            if before is not None:
                # A retry in this process may have started with the value that is restored.
                before.is_state = True
            try:
                value = decode(argument, own)
            except UnsupportedValueError:
                misfits.append(path)
                return own
            return _filled(own, value) if action == FILL else value
        parts, (changes, removed) = self._reader.of(own), argument
        if parts is None:
            misfits.append(path)
            return own
        originals = {} if before is None else before.parts or {}
        for key, inner in changes.items():
            name, part = fields.name_of(own, path, key), parts.get(key)
            if key not in parts and inner[0] != ADD and isinstance(own, dict | list):
                # The keys differ between processes, as those from `id` do.
                misfits.append(path)
                continue
            known = len(misfits)
            value = self._apply(originals.get(key), part, inner, name, misfits)
            if (key in parts and value is part) or (key not in parts and len(misfits) > known):
                continue
            if fields.accepts_values(own):
                fields.write(own, key, value)
            else:
                misfits.append(name)
        for key in removed:
            fields.remove(own, key)
        return own

    def reset_to(self, change: Change | None) -> list[str]:
        """Like `apply`, but first returns the object to its original content."""
        self._undo(self._original, self._root)
        return [] if change is None else self.apply(change)

    def _undo(self, before: _Original, own: Any) -> Any:
        if before.is_encoded:
            with contextlib.suppress(UnsupportedValueError):
                if not _is_equal(self._summarizer.encode(own), before.summary):
                    value = decode(before.summary, own)
                    return _filled(own, value) if id(own) == before.identity else value
            return own
        if before.parts is None:
            return own
        owner = before.held
        parts = self._reader.of(owner) or {}
        for key, original in before.parts.items():
            value = self._undo(original, parts.get(key))
            if key in parts and value is not parts[key] and fields.accepts_values(owner):
                fields.write(owner, key, value)
        # The value that a new attribute hides, if any, is that of the class.
        for key in parts.keys() - before.parts.keys():
            is_container = isinstance(owner, dict | fields.Selection)
            if is_container or type(getattr(type(owner), str(key), owner)) in PLAIN:
                fields.remove(owner, key)
        return owner


def _is_resized(value: Any, before: _Original) -> bool:
    return isinstance(value, list | tuple) and len(value) != len(before.parts or ())


def _is_equal(first: Any, second: Any) -> bool:
    # NaN is not equal to itself.
    is_equal = first == second or (first != first and second != second)
    return type(first) is type(second) and bool(is_equal)


def _filled(own: Any, value: Any) -> Any:
    """Copies `value` into `own` if possible, because the script may refer to that object."""
    if own is value or not isinstance(own, type(value)):
        return value
    if isinstance(own, np.ndarray):
        if (own.shape, own.dtype) != (value.shape, value.dtype) or not own.flags.writeable:
            return value
        own[...] = value
    elif isinstance(own, list | collections.deque):
        own.clear()
        own.extend(value)
    elif isinstance(own, dict | set):
        own.clear()
        own.update(value)
    else:
        return value
    return own


def _is_of_process(value: Any) -> bool:
    """Returns whether a value is no training state: a file, a progress bar or one of our hooks."""
    module = getattr(value, "__module__", "") if callable(value) else type(value).__module__
    return isinstance(value, io.IOBase) or str(module).startswith(("tf_syncdist.", "tqdm"))


def _outline(value: Any) -> tuple:
    """Returns what can be seen of the first parts of a value that cannot be encoded."""
    found: list[Any] = []
    pending = collections.deque([value])
    while pending and len(found) < _MAX_OUTLINED:
        part, room = pending.popleft(), max(_MAX_OUTLINED - len(found) - len(pending), 0)
        if isinstance(part, _CONTAINERS):
            found.append(len(part))
            pending += itertools.islice(fields.values_in(part), room)
        else:
            found.append(_outline_of_item(part))
    return tuple(found)


def _outline_of_item(item: Any) -> Any:
    with contextlib.suppress(UnsupportedValueError):
        return repr(item) if type(item) is float else Encoder(max_bytes=0).encode(item)
    if type(item).__module__.partition(".")[0] in _UNWATCHED:
        return None
    attributes = code_objects.attributes_of(item).items()
    return {name: repr(value) for name, value in attributes if isinstance(value, int | float)}


def _may_have_changed(value: Any, outline: tuple) -> bool:
    if _is_of_process(value):
        return False
    # The position of an iterator cannot be read.
    return isinstance(value, Iterator) or _outline(value) != outline
