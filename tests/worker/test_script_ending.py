"""An exit handler never takes a script for successful that may have failed."""

import signal
import subprocess
import sys

import pytest

from tf_syncdist.cluster.departures import Ending
from tf_syncdist.errors import BackupError, NonFiniteGradientError, ServiceError
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.worker.fatal_errors import cause_of
from tf_syncdist.worker.script_ending import classify

START = """
import atexit, sys
from tf_syncdist.worker.script_ending import last_line
(lambda: last_line.watch())()
assert not last_line.is_reached
atexit.register(lambda: print(last_line.is_reached, last_line.fault))
"""


@pytest.mark.parametrize(
    ("command", "ending", "has_run_out", "fault"),
    [
        (["train.py"], "pass", True, pb.NO_FAULT),
        (["train.py"], "try: sys.exit(1)\nexcept SystemExit: pass", True, pb.NO_FAULT),
        (["train.py"], "try: 1 / 0\nexcept Exception: sys.exit(1)", False, pb.SCRIPT_ERROR),
        (["train.py"], "try: raise SystemExit(1)\nfinally: pass", False, pb.SCRIPT_ERROR),
        (["train.py"], "(lambda: sys.exit(0))()", False, pb.NO_FAULT),
        (["-m", "train"], "sys.exit('error')", False, pb.SCRIPT_ERROR),
        (["-c", START + "sys.exit(1)"], "", False, pb.SCRIPT_ERROR),
    ],
)
def test_only_the_last_line_counts(command, ending, has_run_out, fault, tmp_path):
    (tmp_path / "train.py").write_text(START + ending)
    options = {"capture_output": True, "text": True, "timeout": 100, "cwd": tmp_path}
    ended = subprocess.run([sys.executable, *command], check=False, **options)
    assert ended.stdout == f"{has_run_out} {fault}\n", ended.stderr


@pytest.mark.parametrize(
    ("uncaught", "in_last_fit", "has_run_out", "expected"),
    [
        (None, None, True, Ending.RETURNED),
        (None, NonFiniteGradientError, True, Ending.RETURNED),
        (OSError, None, True, Ending.RAISED),
        (None, None, False, Ending.EXITED),
        (None, ValueError, False, Ending.EXITED_AFTER_FAILED_FIT),
        (ValueError, ValueError, True, Ending.INTERRUPTED),
        (KeyboardInterrupt, None, True, Ending.INTERRUPTED),
        (None, KeyboardInterrupt, True, Ending.INTERRUPTED),
        (None, ServiceError, False, Ending.INTERRUPTED),
        (None, BackupError, True, Ending.INTERRUPTED),
    ],
)
def test_an_ending_is_classified(uncaught, in_last_fit, has_run_out, expected):
    assert classify(uncaught, in_last_fit, has_run_out) is expected


@pytest.mark.parametrize(
    ("code", "is_clean", "is_error"),
    [
        (None, True, False),
        (0, True, False),
        (2, False, True),
        ("0", False, True),
        (143, False, False),
    ],
)
def test_an_exit_counts_by_its_status(code, is_clean, is_error):
    cause = cause_of(SystemExit(code))
    assert (cause.is_clean_exit, cause.is_of_program) == (is_clean, is_error)


@pytest.mark.parametrize("code", [0, 1])
def test_an_exit_in_the_scripts_handler_of_sigterm_is_a_preemption(code):
    previous = signal.signal(signal.SIGTERM, lambda *_: sys.exit(code))
    try:
        with pytest.raises(SystemExit) as raised:
            signal.raise_signal(signal.SIGTERM)
        cause = cause_of(raised.value)
    finally:
        signal.signal(signal.SIGTERM, previous)
    assert cause.is_cut_off and not (cause.is_clean_exit or cause.is_of_program)
