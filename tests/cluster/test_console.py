"""What a person sees on a terminal."""

import os
import pty
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

pytestmark = pytest.mark.timeout(60)

Launch = Callable[..., Any]

# Erases the line, and lets the terminal cut the next one at its edge.
LIVE = "\r\x1b[K\x1b[?7l"


class Terminal:
    """A terminal that a launcher writes to."""

    def __init__(self) -> None:
        self.master, self.slave = pty.openpty()
        self.data = b""
        self._changed = threading.Condition()
        self._thread = threading.Thread(target=self._read, daemon=True)
        self._thread.start()

    def wait_for(self, text: str) -> None:
        """Waits until something has been written."""
        with self._changed:
            assert self._changed.wait_for(lambda: text.encode() in self.data, 45), self.data

    def finish(self) -> str:
        """Returns all that was written, once nobody holds the terminal open."""
        os.close(self.slave)
        self._thread.join(45)
        assert not self._thread.is_alive()
        os.close(self.master)
        return self.data.decode()

    def _read(self) -> None:
        try:
            while data := os.read(self.master, 65536):
                with self._changed:
                    self.data += data
                    self._changed.notify_all()
        except OSError:
            pass  # How Linux says that the other end is closed.


@pytest.fixture
def terminal() -> Iterator[Terminal]:
    yield Terminal()


def shown_in_the_end(written: str) -> list[str]:
    """What a terminal shows, given that lines are erased as a whole or not at all."""
    return [line.rpartition("\r\x1b[K")[2] for line in written.replace("\r\n", "\n").split("\n")]


def test_a_progress_bar_is_shown_live(launch: Launch, terminal: Terminal, tmp_path: Path) -> None:
    script = """
        import pathlib, time
        for percent in (0, 50, 100):
            print(f"\\r{percent}%", end="")
            while not pathlib.Path(f"seen {percent}").exists():
                time.sleep(0.02)
        print()
    """
    job = launch(script, "--num_workers=1", "script.py", stdout=terminal.slave)
    for percent in (0, 50, 100):
        terminal.wait_for(f"{LIVE}[worker 0] {percent}%")
        (tmp_path / f"seen {percent}").touch()
    assert job.wait() == 0
    assert shown_in_the_end(terminal.finish()) == ["[worker 0] 100%", ""]


def test_bars_and_lines_of_several_tasks_do_not_mix(launch: Launch, terminal: Terminal) -> None:
    script = """
        import json, os, time
        index = json.loads(os.environ["TF_CONFIG"])["task"]["index"]
        for epoch in range(3):
            for percent in range(0, 101, 10):
                print(f"\\repoch {epoch}: {percent}%", end="")
                time.sleep(0.01)
            print(f"\\nworker {index} ends epoch {epoch}")
    """
    job = launch(script, "--num_workers=3", "script.py", stdout=terminal.slave)
    assert job.wait() == 0
    want = [
        f"[worker {index}] {text}"
        for index in range(3)
        for epoch in range(3)
        for text in (f"epoch {epoch}: 100%", f"worker {index} ends epoch {epoch}")
    ]
    assert sorted(shown_in_the_end(terminal.finish())) == sorted([*want, ""])


def test_only_a_live_line_is_cut_by_the_terminal(
    launch: Launch, terminal: Terminal, tmp_path: Path
) -> None:
    script = """
        import pathlib, time
        print("x" * 100, end="")
        while not pathlib.Path("seen").exists():
            time.sleep(0.02)
        print()
    """
    job = launch(script, "--num_workers=1", "script.py", stdout=terminal.slave)
    terminal.wait_for("[worker 0] xxxxxxxx")
    (tmp_path / "seen").touch()
    assert job.wait() == 0
    written = terminal.finish()
    line = "[worker 0] " + "x" * 100
    assert written.startswith(f"{LIVE}{line}\x1b[0m\x1b[?7h\r\x1b[K{line}")
    assert shown_in_the_end(written) == [line, ""]


# A shell that starts the launcher in the background, on a terminal that stops those who write.
IN_BACKGROUND = """
import os, pty, subprocess, sys, termios
pid, master = pty.fork()
if not pid:
    settings = termios.tcgetattr(0)
    settings[3] |= termios.TOSTOP
    termios.tcsetattr(0, termios.TCSANOW, settings)
    launcher = subprocess.Popen([sys.executable, *sys.argv[1:]], preexec_fn=os.setpgrp)
    try:
        os._exit(launcher.wait(40))
    finally:
        launcher.kill()
try:
    while data := os.read(master, 1024):
        os.write(1, data)
except OSError:
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
"""


def test_a_terminal_that_stops_who_writes_ends_no_worker(tmp_path: Path) -> None:
    (tmp_path / "script.py").write_text("print('done')")
    launcher = ["-m", "tf_syncdist.launch", "--num_workers=2:3", str(tmp_path / "script.py")]
    command = [sys.executable, "-c", IN_BACKGROUND, *launcher]
    job = subprocess.run(command, capture_output=True, text=True, timeout=50)
    assert job.returncode == 0, job.stdout
    assert all(f"[worker {index}] done" in job.stdout for index in range(2)), job.stdout
    assert "ending worker" not in job.stdout
