"""Finds the Python numbers that the script's code may assign in a step, from its bytecode.

A number that only other code assigns is left out, because a data generator may be changing it in
another thread.
"""

import contextlib
import dis
import functools
import inspect
import operator
import types
from collections.abc import Callable, Collection, Hashable, Iterable, Iterator
from typing import Any, NamedTuple

from tf_syncdist.tf_internals.known_code import code_objects
from tf_syncdist.tf_internals.known_code.project_files import is_of_project

# The methods through which Keras enters the script's code in a step.
_ENTRY_POINTS = {"call", "compute_loss", "compute_mask", "test_step", "train_step"}


class AssignedNumber(NamedTuple):
    """A variable, attribute or item that holds an `int`, a `float` or a `bool`.

    Attributes:
        name: Its name in a message.
        key: Identifies it among all numbers.
        read: Returns its current value.
        write: Assigns a value.
    """

    name: str
    key: Hashable
    read: Callable[[], Any]
    write: Callable[[Any], None]


class _CodeNames(NamedTuple):
    """What a function mentions, and what it assigns; `keys` are constants that may index items."""

    mentioned: set[str]
    variables: set[str]
    attributes: set[str]
    keys: set[int | str]


def assigned_by(owners: Iterable[Any]) -> list[AssignedNumber]:
    """Returns the numbers that these layers and losses assign, also through helpers."""
    found: dict[Hashable, AssignedNumber] = {}
    pending = [pair for owner in owners for pair in _functions_of(owner, _ENTRY_POINTS)]
    seen = set()
    while pending:
        function, owner = pending.pop()
        if (function, id(owner)) in seen:
            continue
        seen.add((function, id(owner)))
        names, holders = _names_in(function.__code__), _holders(function, owner)
        for _, holder in holders:
            pending += _functions_of(holder, names.mentioned)
        for number in _assigned_in(function, holders):
            if type(number.read()) in (bool, int, float):
                found.setdefault(number.key, number)
    return list(found.values())


def _script_classes(owner: Any) -> list[type]:
    return [kind for kind in type(owner).__mro__ if is_of_project(kind.__module__)]


def _functions_of(owner: Any, names: Collection[str]) -> list[tuple[types.FunctionType, Any]]:
    """Returns a function, or an object's methods and setters of these names, with their `self`."""
    if type(owner) is types.MethodType:
        members, owner = [owner.__func__], owner.__self__
    else:
        members = [owner] + [
            member.fset if type(member) is property else member
            for kind in _script_classes(owner)
            for name, member in vars(kind).items()
            if name in names or name == "__call__"
        ]
    functions = (inspect.unwrap(each) for each in members if type(each) is types.FunctionType)
    return [(each, owner) for each in functions if code_objects.is_function_of_script(each)]


@functools.lru_cache(maxsize=1024)
def _names_in(code: types.CodeType) -> _CodeNames:
    names = _CodeNames(set(), set(), set(), set())
    for part in code_objects.parts_of(code):
        names.mentioned.update(part.co_names)
        for instruction in dis.get_instructions(part):
            if instruction.opname in ("STORE_GLOBAL", "STORE_DEREF"):
                names.variables.add(instruction.argval)
            elif instruction.opname == "STORE_ATTR":
                names.attributes.add(instruction.argval)
            elif instruction.opname == "STORE_SUBSCR":
                names.keys.update(key for key in part.co_consts if type(key) in (int, str))
                # Small integers are operands instead of constants.
                names.keys.update(code_objects.operands_of(part, "LOAD_SMALL_INT"))
    return names


def _named_values(function: types.FunctionType) -> dict[str, Any]:
    """Returns the global and enclosing variables that a function mentions."""
    mentioned = _names_in(function.__code__).mentioned & function.__globals__.keys()
    named = {name: function.__globals__[name] for name in mentioned}
    return named | code_objects.closure_of(function)


def _holders(function: types.FunctionType, owner: Any) -> list[tuple[str, Any]]:
    """Returns the name and value of each object that a function or method can reach directly."""
    holders = list(_named_values(function).items())
    if classes := _script_classes(owner):
        label, attributes = type(owner).__name__, getattr(owner, "__dict__", {})
        mentioned = _names_in(function.__code__).mentioned & attributes.keys()
        holders += [(label, owner), *((kind.__name__, kind) for kind in classes)]
        holders += [(f"{label}.{name}", attributes[name]) for name in sorted(mentioned)]
    return holders


def _assigned_in(
    function: types.FunctionType, holders: list[tuple[str, Any]]
) -> Iterator[AssignedNumber]:
    """Yields the places that a function may assign, whatever they hold."""
    names = _names_in(function.__code__)
    cells = dict(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
    for name in names.variables & _named_values(function).keys():
        if name in cells:
            yield _cell(name, cells[name])
        else:
            yield _item(name, function.__globals__, name)
    for name, holder in holders:
        if isinstance(holder, dict):
            keys = [key for key in names.keys if key in holder]
            yield from (_item(f"{name}[{key!r}]", holder, key) for key in keys)
        elif isinstance(holder, list):
            keys = [key for key in names.keys if type(key) is int and 0 <= key < len(holder)]
            yield from (_item(f"{name}[{key}]", holder, key) for key in keys)
        else:
            yield from (_attribute(f"{name}.{each}", holder, each) for each in names.attributes)


def _cell(name: str, cell: types.CellType) -> AssignedNumber:
    write = functools.partial(setattr, cell, "cell_contents")
    return AssignedNumber(name, id(cell), lambda: cell.cell_contents, write)


def _attribute(name: str, holder: Any, attribute: str) -> AssignedNumber:
    def read() -> Any:
        # This does not run a property, and so ignores a number that a property computes.
        value = inspect.getattr_static(holder, attribute, None)
        return getattr(holder, attribute, None) if _is_slot(holder, attribute) else value

    def write(value: Any) -> None:
        # A new attribute would hide the class's, which is the one that the step has changed.
        if _is_slot(holder, attribute) or attribute in getattr(holder, "__dict__", ()):
            setattr(holder, attribute, value)

    return AssignedNumber(name, (id(holder), attribute), read, write)


def _is_slot(holder: Any, attribute: str) -> bool:
    member = inspect.getattr_static(type(holder), attribute, None)
    return type(member) is types.MemberDescriptorType


def _item(name: str, holder: Any, key: int | str) -> AssignedNumber:
    def read() -> Any:
        with contextlib.suppress(LookupError):  # The step may have removed the item.
            return holder[key]

    write = functools.partial(operator.setitem, holder, key)
    return AssignedNumber(name, (id(holder), key), read, write)
