"""Warnings appear once on stderr by default, and users can filter them with `logging`."""

import contextlib
import io
import logging
import subprocess
import sys

import pytest

from tf_syncdist.worker.membership import say

_BARE = "5 %s late\n"
_OWN_HANDLER = "configure(tf_syncdist=dict(handlers=['b'], propagate=False))"
_LINE = "tf_syncdist: 5 %s late\n"
_SCRIPT = """
import importlib, io, logging.config
def configure(**loggers):
    handlers = dict.fromkeys("ab", dict([("class", "logging.StreamHandler")]))
    root = dict(level="INFO", handlers=["a"])
    logging.config.dictConfig(dict(version=1, handlers=handlers, root=root, loggers=loggers))
FILE = io.StringIO(
    "[loggers]\\nkeys=root\\n[handlers]\\nkeys=\\n[formatters]\\nkeys=\\n[logger_root]\\nhandlers="
)
logger = logging.getLogger("tf_syncdist")
{before}
import tf_syncdist
{after}
from tf_syncdist.worker.membership import say
logger.info("detail")
say("5 %s late")
"""


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        ("", "", _LINE),
        ("logging.basicConfig(level='INFO')", "", _LINE),
        ("", "logging.basicConfig(level='ERROR')", _LINE),
        ("", "import absl.logging; absl.logging.use_absl_handler()", _LINE),
        ("", "importlib.reload(tf_syncdist)", _LINE),
        ("logger.setLevel('ERROR')", "", ""),
        ("", "logger.setLevel('ERROR')", ""),
        ("", "logger.setLevel('INFO')", f"tf_syncdist: detail\n{_LINE}"),
        ("", "logger.addFilter(lambda record: 'late' not in record.getMessage())", ""),
        ("", "configure(); configure()", _LINE),
        ("", "logging.config.fileConfig(FILE)", _LINE),
        ("", "logger.disabled = True; configure()", ""),
        ("", "configure(tf_syncdist=dict(level='ERROR'))", ""),
        ("", "configure(tf_syncdist=dict(level='INFO'))", f"detail\n{_BARE}"),
        ("", "configure(tf_syncdist=dict(handlers=['b']))", _BARE),
        ("", "configure(tf_syncdist=dict(propagate=True))", _BARE),
        ("", f"{_OWN_HANDLER}; configure()", _BARE),
        (_OWN_HANDLER, "", _BARE),
        (
            "logging.basicConfig()",
            "logger.handlers.clear(); logger.propagate = True",
            "WARNING:tf_syncdist:5 %s late\n",
        ),
    ],
)
def test_logging_configuration_before_and_after_import(
    before: str, after: str, expected: str
) -> None:
    command = [sys.executable, "-c", _SCRIPT.format(before=before, after=after)]
    result = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True)
    assert (result.stdout, result.stderr) == ("", expected)


def test_warnings_follow_the_current_stderr(capsys: pytest.CaptureFixture[str]) -> None:
    with contextlib.redirect_stderr(io.StringIO()) as redirected:
        say("first")
    say("second")
    assert redirected.getvalue() == "tf_syncdist: first\n"
    assert capsys.readouterr() == ("", "tf_syncdist: second\n")


def test_errors_include_the_exception(capsys: pytest.CaptureFixture[str]) -> None:
    logging.getLogger("tf_syncdist").error("worker %d failed", 2, exc_info=ValueError("cause"))
    assert capsys.readouterr().err == "tf_syncdist: worker 2 failed\nValueError: cause\n"


def test_a_closed_stderr_does_not_raise() -> None:
    closed = io.StringIO()
    closed.close()
    with contextlib.redirect_stderr(closed):
        say("lost")
        logging.getLogger("tf_syncdist").error("lost")
