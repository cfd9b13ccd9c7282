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
MAIN = "from absl import app\ndef main(argv=()):\n    frame.find_main()\n    "


@pytest.mark.parametrize(
    ("ending", "has_returned"),
    [
        ("pass", True),
        ("try: 1 / 0\nexcept Exception: pass", True),
        ("try: 1 / 0\nexcept Exception: sys.exit(1)", False),
        ("try: raise SystemExit(1)\nfinally: pass", False),
        ("1 / 0", False),
        (MAIN + "pass\napp.run(main)", True),
        (MAIN + "for _ in argv: pass\napp.run(main)", True),
        (MAIN + "return 0\nsys.exit(main())", True),
        (MAIN + "return 1 if argv else 0\napp.run(main)", False),
        (MAIN + "return False\nsys.exit(not main())", False),
        (MAIN + "sys.exit(1)\napp.run(main)", False),
        (MAIN + "pass\nif not main():\n    sys.exit(1)", False),
    ],
)
def test_only_the_last_line_counts(ending, has_returned):
    command = [sys.executable, "-c", START + ending]
    ended = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert ended.stdout == f"{has_returned}\n", ended.stderr
