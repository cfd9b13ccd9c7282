"""An exit handler can tell whether the script has run its last line."""

import subprocess
import sys

import pytest

START = """
import atexit, sys
from tf_syncdist.training.runtime.script_frame import ScriptFrame
frame = (lambda: ScriptFrame())()
assert not frame.has_returned
atexit.register(lambda: print(frame.has_returned))
"""


@pytest.mark.parametrize(
    ("ending", "has_returned"),
    [
        ("pass", True),
        ("try: 1 / 0\nexcept Exception: pass", True),
        ("try: 1 / 0\nexcept Exception: sys.exit(1)", False),
        ("try: raise SystemExit(1)\nfinally: pass", False),
        ("1 / 0", False),
    ],
)
def test_only_the_last_line_counts(ending, has_returned):
    command = [sys.executable, "-c", START + ending]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert ended.stdout == f"{has_returned}\n", ended.stderr
