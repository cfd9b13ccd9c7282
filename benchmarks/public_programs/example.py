"""Executes chosen statements of a public example, with smaller constants and other data.

An example is a script that downloads data, plots it, defines a model and trains it. A recipe calls
`replace` for literals that are too large, `define` to give the script its data, and `run_to_fit`.
"""

from __future__ import annotations

import ast
import os
import pathlib
import re
import sys
import types
from typing import Any

import keras

from benchmarks.public_programs.program import Training

# The other imports of the examples only download or plot.
_LIBRARIES = {"keras", "keras_rs", "numpy", "tensorflow", *sys.stdlib_module_names}
_DISPLAYS = re.compile(r"^print\(|\bplt\.|\bplot_model\(|\.summary\(")
_FIT_CALL = re.compile(r"(\w+)\.fit\(")


class _ReachedFit(Exception):
    def __init__(self, training: Training) -> None:
        self.training = training


def _stop_at_fit(model: keras.Model, x: Any = None, y: Any = None, **arguments: Any) -> None:
    raise _ReachedFit(Training(model, {"x": x, "y": y, **arguments}))


class Example:
    """The script of an example. `example[name]` is one of its global variables."""

    def __init__(self, path: pathlib.Path) -> None:
        self._path = path
        self._text = path.read_text().replace("keras_core", "keras").replace('"/tmp/', '"./')
        self._module = sys.modules["public_example"] = types.ModuleType("public_example")
        # AutoGraph reads the source of functions from their file, so the edited text needs one.
        self._edited_path = pathlib.Path(f"example_{os.getpid()}.py").resolve()
        self._statements: list[ast.stmt] = []
        self._fixed: set[str] = set()

    def __getitem__(self, name: str) -> Any:
        return getattr(self._module, name)

    def __contains__(self, text: str) -> bool:
        return text in self._text

    def replace(self, old: str, new: str) -> None:
        """Replaces all occurrences of a text in the script. Call it before `define`."""
        if old not in self._text:
            raise self._other_revision(old)
        self._text = self._text.replace(old, new)

    def define(self, **values: Any) -> None:
        """Executes the script's imports, constants, functions and classes.

        Args:
            **values: Global variables. Top-level statements that would define them are skipped.
        """
        text = _FIT_CALL.sub(r"_stop_at_fit(\1, ", self._text)
        self._edited_path.write_text(text)
        self._statements = ast.parse(text).body
        self.fix(_stop_at_fit=_stop_at_fit, **values)
        for statement in filter(_is_definition, self._statements):
            try:
                self._execute(statement)
            except NameError, ImportError:
                # It needs the real data or an older Keras. If the model uses it, `run` fails.
                continue

    def fix(self, **values: Any) -> None:
        """Sets global variables, and keeps the script from changing them."""
        vars(self._module).update(values)
        self._fixed |= set(values)

    def run(self, first: str, last: str | None = None) -> None:
        """Executes a range of top-level statements, except those that print or plot.

        Args:
            first: The beginning of the first statement.
            last: The beginning of the last statement. By default, only the first one is executed.
        """
        start = self._find(first, 0)
        for statement in self._statements[start : self._find(last or first, start) + 1]:
            self._execute(statement)

    def run_to_fit(self, first: str) -> Training:
        """Executes the statements from `first` on, and returns their first `fit` call unmade."""
        try:
            for statement in self._statements[self._find(first, 0) :]:
                self._execute(statement)
        except _ReachedFit as reached:
            return reached.training
        raise self._other_revision(".fit(")

    def _find(self, beginning: str, start: int) -> int:
        for index in range(start, len(self._statements)):
            if ast.unparse(self._statements[index]).startswith(beginning):
                return index
        raise self._other_revision(beginning)

    def _execute(self, statement: ast.stmt) -> None:
        if _is_skipped(statement) or _defined_names(statement) & self._fixed:
            return
        tree = ast.Module([statement], type_ignores=[])
        exec(compile(tree, self._edited_path, "exec", dont_inherit=True), vars(self._module))

    def _other_revision(self, text: str) -> LookupError:
        return LookupError(
            f"{self._path} does not contain {text!r}. Check out the commit that "
            "benchmarks/public_programs/README.md names, or update the recipe."
        )


def _is_definition(statement: ast.stmt) -> bool:
    if isinstance(statement, ast.Assign):
        has_call = any(isinstance(node, ast.Call) for node in ast.walk(statement))
        return not has_call and all(isinstance(target, ast.Name) for target in statement.targets)
    return isinstance(statement, ast.Import | ast.ImportFrom | ast.FunctionDef | ast.ClassDef)


def _is_skipped(statement: ast.stmt) -> bool:
    if isinstance(statement, ast.Import):
        return statement.names[0].name.partition(".")[0] not in _LIBRARIES
    if isinstance(statement, ast.ImportFrom):
        return (statement.module or "").partition(".")[0] not in _LIBRARIES
    is_definition = isinstance(statement, ast.FunctionDef | ast.ClassDef)
    return not is_definition and bool(_DISPLAYS.search(ast.unparse(statement)))


def _defined_names(statement: ast.stmt) -> set[str]:
    if isinstance(statement, ast.FunctionDef | ast.ClassDef):
        return {statement.name}
    targets = statement.targets if isinstance(statement, ast.Assign) else []
    nodes = [node for target in targets for node in ast.walk(target)]
    return {node.id for node in nodes if isinstance(node, ast.Name)}
