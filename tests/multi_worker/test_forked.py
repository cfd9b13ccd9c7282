"""Through the proxy, a forked worker behaves like a child process of the launcher."""

import contextlib
import signal
import subprocess
import sys

import pytest

from .harness import environment, fork_server

SCRIPT = """
import os, signal, sys, time
signal.signal(signal.SIGTERM, lambda *_: sys.exit(3))
signal.signal(signal.SIGINT, lambda *_: os.kill(os.getpid(), signal.SIGKILL))
print(os.environ["GREETING"], *sys.argv[1:], os.getcwd(), "tensorflow" in sys.modules)
for _ in range(2000):
    time.sleep(0.1)
"""


@pytest.mark.parametrize(
    ("number", "status"),
    [(signal.SIGTERM, 3), (signal.SIGINT, -signal.SIGKILL), (signal.SIGKILL, -signal.SIGKILL)],
)
def test_the_proxy_passes_on_arguments_signals_and_the_exit_status(tmp_path, number, status):
    script = tmp_path / "script.py"
    script.write_text(SCRIPT)
    proxy = subprocess.Popen(
        [sys.executable, *fork_server().proxy_for(script), "--flag"],
        cwd=tmp_path,
        env=environment() | {"GREETING": "hello"},
        stdout=subprocess.PIPE,
        text=True,
    )
    with proxy, contextlib.ExitStack() as cleanup:
        cleanup.callback(proxy.kill)
        assert proxy.stdout.readline() == f"hello --flag {tmp_path} True\n"
        proxy.send_signal(number)
        # The pipe closes only when the worker has exited too.
        proxy.communicate(timeout=100)
    assert proxy.returncode == status
