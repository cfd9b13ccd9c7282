"""SIGTERM leaves time for a checkpoint despite chained handlers and loader processes."""

import signal

import pytest

from .test_interrupts import BEGIN, PATIENT, Ended

pytestmark = pytest.mark.timeout(60)

_DEFER = """
from tf_syncdist.cluster.deferred_termination import DeferredTermination
termination = DeferredTermination(40, print)
"""
_CHAIN = """
def clean_up(number, frame):
    print("cleaned", flush=True)
    previous[number](number, frame)
previous = {number: signal.signal(number, clean_up) for number in (2, 15)}
"""


@pytest.mark.parametrize(
    ("number", "status", "output"),
    [(signal.SIGTERM, 143, "cleaned\nsaved\n"), (signal.SIGINT, -2, "cleaned\n")],
)
def test_a_chained_handler_runs_once_and_ends_the_program(number, status, output):
    code = "ready(); until(lambda: termination.is_pending); print('saved'); termination.close()"
    ended = Ended(_CHAIN + _DEFER + code, number)
    assert (ended.status, ended.output) == (status, output)


def test_a_chained_handler_ends_a_program_that_has_left_its_job():
    ended = Ended(_CHAIN + "watcher.close(); ready(); time.sleep(50)", signal.SIGTERM)
    assert (ended.status, ended.output) == (-15, "cleaned\n")


def test_an_earlier_handler_is_detected():
    begin = "import signal; signal.signal(15, print)" + BEGIN + _DEFER
    assert Ended("ready(); print(termination.misses_sigterm)", begin=begin).output == "True\n"


def test_a_loader_outlives_a_signal_unless_its_parent_sends_it():
    code = """
        import multiprocessing, subprocess

        def load(pipe, has_handler):
            if has_handler:
                signal.signal(signal.SIGTERM, lambda *_: sys.exit(7))
            decoder = subprocess.Popen(["sleep", "30"])
            decoder.terminate()
            pipe.send(decoder.wait())
            pipe.send(pipe.recv())
            time.sleep(50)

        ready()
        for has_handler in (False, True):
            own, other = multiprocessing.Pipe()
            loader = multiprocessing.Process(target=load, args=(other, has_handler))
            loader.start()
            assert own.recv() == -15
            subprocess.run(f"kill -TERM {loader.pid}", shell=True, check=True)
            # A signal that is still pending would absorb the parent's.
            until(lambda: "ShdPnd:\\t" + "0" * 16 in open(f"/proc/{loader.pid}/status").read())
            own.send("batch")
            print(own.recv())
            loader.terminate()
            loader.join()
            print(loader.exitcode)
    """
    ended = Ended(code, begin=BEGIN + PATIENT + _DEFER)
    assert ended.output.split() == ["batch", "-15", "batch", "7"], ended.errors


def test_the_launcher_sends_sigterm_only_to_the_worker(launch):
    script = """
        import os, signal, subprocess
        loader = subprocess.Popen("cat", stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
        os.kill(os.getppid(), signal.SIGTERM)
        signal.sigtimedwait([signal.SIGTERM], 40)
        print(loader.communicate("batch")[0])
    """
    job = launch(script, "--num_workers=1", "script.py")
    assert job.wait() == 143
    assert "[worker 0] batch" in job.lines
