"""Reads what functions and objects refer to, without executing any of their code."""

import contextlib
import dis
import functools
import itertools
import types
from collections.abc import Iterator, Mapping
from typing import Any

from tf_syncdist.tf_internals.known_code.project_files import is_of_project

_ITEM_STORES = ("STORE_SUBSCR", "STORE_SLICE")
_MUTATORS = {"add", "append", "discard", "extend", "fill", "insert", "pop", "remove", "update"}


def parts_of(code: types.CodeType) -> Iterator[types.CodeType]:
    """Yields a function's code, and that of the functions and comprehensions in it."""
    if code.co_name == "__annotate__":
        # Python compiles annotations into such a function, which names every annotated field.
        return
    yield code
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            yield from parts_of(constant)


def names_in(code: types.CodeType) -> set[str]:
    """Returns the global variables, attributes and string keys that a function mentions."""
    found: set[str] = set()
    for part in parts_of(code):
        found.update(part.co_names, (c for c in part.co_consts if isinstance(c, str)))
    return found


@functools.lru_cache(maxsize=1024)
def operands_of(code: types.CodeType, *operations: str) -> frozenset[str]:
    """Unlike `co_names`, it can tell `self.model` from a global variable `model`."""
    instructions = (each for part in parts_of(code) for each in dis.get_instructions(part))
    return frozenset(each.argval for each in instructions if each.opname in operations)


@functools.lru_cache(maxsize=1024)
def attributes_changed_in_place(code: types.CodeType) -> frozenset[str]:
    """Returns the attributes on the lines that assign an item or call a method like `append`."""
    found: set[str] = set()
    for part in parts_of(code):
        instructions = list(dis.get_instructions(part))
        for start, end in _ranges_of_lines(part):
            line = [each for each in instructions if start <= each.offset < end]
            names = {each.argval for each in line if each.opname == "LOAD_ATTR"}
            if names & _MUTATORS or any(each.opname in _ITEM_STORES for each in line):
                found |= names
    return frozenset(found)


def _ranges_of_lines(code: types.CodeType) -> Iterator[tuple[int, int]]:
    for _, entries in itertools.groupby(code.co_lines(), key=lambda entry: entry[2]):
        offsets = [offset for start, end, _ in entries for offset in (start, end)]
        yield offsets[0], offsets[-1]


def is_function_of_script(value: Any) -> bool:
    # Unlike `isinstance`, this does not ask a proxy for its `__class__`.
    return type(value) is types.FunctionType and is_of_project(value.__module__)


def closure_of(function: types.FunctionType) -> dict[str, Any]:
    """Returns the variables of enclosing functions that a function uses, by name."""
    found = {}
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        with contextlib.suppress(ValueError):  # The variable has not been assigned yet.
            found[name] = cell.cell_contents
    return found


def attributes_of(value: Any) -> Mapping[str, Any]:
    """Returns an object's own attributes, including the slots of the project's classes."""
    try:
        found = dict(object.__getattribute__(value, "__dict__"))
    except AttributeError:
        found = {}
    for name, member in vars(type(value)).items():
        if isinstance(member, types.MemberDescriptorType) and is_of_project(type(value).__module__):
            with contextlib.suppress(AttributeError):
                found[name] = member.__get__(value)
    return found


def function_in(member: Any) -> Any:
    """Returns the function of a property, a static method or a class method; else `member`."""
    if isinstance(member, property):
        return member.fget
    return member.__func__ if isinstance(member, staticmethod | classmethod) else member
