"""Through the proxy, a forked worker behaves like a child process of the launcher."""

import contextlib
import os
import signal
import subprocess
import sys

import pytest

from .. import durations, hosts
from .harness import environment, fork_server, forking_variables, run_job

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


@pytest.mark.parametrize("command", [["script.py"], ["-m", "script"]])
def test_importing_keras_restarts_a_program_in_a_fork(tmp_path, command):
    (tmp_path / "script.py").write_text(
        "import sys; is_forked = 'keras' in sys.modules; import keras\n"
        "print(is_forked, input(), *sys.argv[1:]); sys.exit(3)"
    )
    done = subprocess.run(
        [sys.executable, *command, "--flag"],
        cwd=tmp_path,
        env=environment() | forking_variables(),
        input="typed",
        capture_output=True,
        text=True,
        timeout=200,
    )
    assert (done.returncode, done.stdout) == (3, "True typed --flag\n"), done.stderr


def test_a_fork_runs_on_the_host_of_its_proxy(tmp_path):
    if reason := hosts.why_not():
        pytest.skip(reason)
    script, log = tmp_path / "script.py", tmp_path / "log"
    script.write_text(
        "import os\n"
        "print([os.readlink(f'/proc/self/ns/{k}') for k in ('pid', 'net', 'mnt')], flush=True)\n"
        "import keras"
    )
    with hosts.Hosts(2, apart=True) as started:
        assert started.start(0, [sys.executable, script], log, forking_variables()).wait(200) == 0
    of_proxy, of_fork = log.read_text().splitlines()
    assert of_proxy == of_fork and os.readlink("/proc/self/ns/net") not in of_fork


LEAVES_WORK = """
import atexit, os, sys, time
sys.result = open("worker-0.json", "w")
atexit.register(sys.result.write, '{"written": "at exit"}')
if os.fork() == 0:
    while time.process_time() < float(sys.argv[1]):
        pass
    os._exit(0)
os.waitid(os.P_ALL, 0, os.WEXITED | os.WNOWAIT)
"""


def test_a_quick_exit_loses_neither_output_nor_the_cpu_time_of_orphans(tmp_path):
    script = tmp_path / "script.py"
    script.write_text(LEAVES_WORK)
    assert run_job(script, tmp_path, workers=0, arguments=["0"]).common("written") == "at exit"
    before = durations.cpu_seconds(os.getpid())
    run_job(script, tmp_path, workers=0, arguments=["1"])
    assert durations.cpu_seconds(os.getpid()) - before > 0.9
