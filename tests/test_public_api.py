"""What is public, and what importing it costs."""

import ast
import re
import subprocess
import sys
from pathlib import Path

import pytest

import tf_syncdist

_UNPICKLERS = ("pickle", "_pickle", "cloudpickle", "marshal", "shelve", "dill", "joblib")
_NUMPY_LOAD = ("np.load", "numpy.load")
_PROBE = """
import sys, tf_syncdist, tf_syncdist.errors, tf_syncdist.cutoff, tf_syncdist.aggregation.server
sys.exit(",".join(m for m in ("tensorflow", "keras", "ml_dtypes") if m in sys.modules) or 0)
"""


@pytest.mark.parametrize("name", tf_syncdist.__all__)
def test_a_public_name_can_be_loaded_and_says_what_it_is(name: str) -> None:
    assert getattr(tf_syncdist, name).__doc__.strip()
    assert name in dir(tf_syncdist)


def test_an_unknown_name_is_an_attribute_error() -> None:
    with pytest.raises(AttributeError, match="no attribute 'nothing'"):
        _ = tf_syncdist.nothing


def test_the_service_does_without_tensorflow() -> None:
    probe = subprocess.run([sys.executable, "-c", _PROBE], capture_output=True, timeout=60)
    assert probe.returncode == 0, probe.stderr.decode()


def test_each_public_name_has_an_entry_in_the_reference() -> None:
    page = (Path(__file__).parents[1] / "docs" / "api.md").read_text()
    entries = set(re.findall(r"^::: tf_syncdist\.(\w+)", page, re.MULTILINE))
    assert set(tf_syncdist.__all__) <= entries


def _ways_to_run_data(source: str) -> list[str]:
    """Returns the imports and calls with which a module could execute what it reads."""
    found = []
    for node in ast.walk(ast.parse(source)):
        modules = []
        if isinstance(node, ast.Import):
            modules = [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            modules = [node.module or ""]
        elif isinstance(node, ast.Call):
            function = ast.unparse(node.func).removeprefix("builtins.")
            if function.endswith(("import_module", "__import__")):
                modules = [str(a.value) for a in node.args if isinstance(a, ast.Constant)]
            may_unpickle = "allow_pickle=False" not in map(ast.unparse, node.keywords)
            if function in ("eval", "exec") or (function in _NUMPY_LOAD and may_unpickle):
                found.append(function)
        found += [module for module in modules if module.partition(".")[0] in _UNPICKLERS]
    return found


@pytest.mark.parametrize(
    ("source", "expected"),
    [
        ("import os, pickle as p", ["pickle"]),
        ("def read(): from marshal import loads", ["marshal"]),
        ("importlib.import_module('dill')", ["dill"]),
        ("eval(text)", ["eval"]),
        ("np.load(path)", ["np.load"]),
        ("np.load(path,\nallow_pickle=False)", []),
        ("'Does not pickle.'  # Nor exec(text).", []),
    ],
)
def test_unpickling_is_found_in_code_but_not_in_prose(source: str, expected: list[str]) -> None:
    assert _ways_to_run_data(source) == expected


def test_nothing_but_run_unpickles() -> None:
    """Whatever comes over the network or out of a file must not be able to run code."""
    code = Path(tf_syncdist.__file__).parent
    found = [(p.name, way) for p in code.rglob("*.py") for way in _ways_to_run_data(p.read_text())]
    # `run` exchanges functions and results with the user's own workers, through files and ssh.
    assert found == [("serialization.py", "cloudpickle")]
    users = [p for p in code.rglob("*.py") if re.search(r"import .*serialization", p.read_text())]
    assert {path.parent.name for path in users} == {"run_function"}
