"""Reads what functions and objects refer to, without executing any of their code."""

import contextlib
import dis
import functools
import types
from collections.abc import Iterator, Mapping
from typing import Any

from tf_syncdist.tf_internals.known_code.project_files import is_of_project


def parts_of(code: types.CodeType) -> Iterator[types.CodeType]:
    """Yields a function's code, and that of the functions and comprehensions in it."""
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
