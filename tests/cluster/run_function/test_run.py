"""`tf_syncdist.run` with real workers that do not import TensorFlow."""

import json
import os
import signal
import subprocess
import sys
import threading
import time
from pathlib import Path

import cloudpickle
import pytest

import tf_syncdist
from tf_syncdist.errors import JobFailedError, RemoteError

pytestmark = pytest.mark.timeout(120)

# Workers cannot import this module, just as they cannot import a notebook.
cloudpickle.register_pickle_by_value(sys.modules[__name__])


def worker_index() -> int:
    return json.loads(os.environ["TF_CONFIG"])["task"]["index"]


def test_results_come_in_the_order_of_the_workers(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    (tmp_path / "callers_module.py").write_text("FACTOR = 10")
    monkeypatch.syspath_prepend(tmp_path)

    def fn(first: int, *, second: int) -> tuple[int, float]:
        import random

        import callers_module

        print("é", worker_index())
        return callers_module.FACTOR * worker_index() + first + second, random.random()

    results = []
    # Signal handlers can only be installed on the main thread, so `run` must need none.
    thread = threading.Thread(
        target=lambda: results.extend(tf_syncdist.run(fn, (1,), {"second": 2}, num_workers=3))
    )
    thread.start()
    thread.join(100)
    numbers, draws = zip(*results, strict=True)
    assert numbers == (3, 13, 23)
    assert len(set(draws)) == 1, "workers must share a seed, as under the launcher"
    assert "[worker 2] é 2\n" in capsys.readouterr().out


class TwoArgumentError(Exception):
    """Cannot be unpickled, because `args` does not match the constructor."""

    def __init__(self, first: str, second: str) -> None:
        super().__init__(first + second)


@pytest.mark.parametrize("is_picklable", [True, False])
def test_an_exception_stops_the_job_and_reaches_the_caller(is_picklable: bool) -> None:
    def fail_on_worker_1() -> None:
        if worker_index() == 1:
            raise KeyError("bad input") if is_picklable else TwoArgumentError("bad ", "input")
        time.sleep(200)

    with pytest.raises(KeyError if is_picklable else RemoteError, match="bad input") as raised:
        tf_syncdist.run(fail_on_worker_1, num_workers=2)
    traceback = str(raised.value.__cause__ or raised.value)
    assert traceback.startswith("worker 1 raised") and "in fail_on_worker_1" in traceback


def test_a_restart_hides_an_exception() -> None:
    def fn() -> float:
        return 1 / int(os.environ["TF_SYNCDIST_RESTARTS"])

    assert tf_syncdist.run(fn, num_workers=1, max_restarts=1) == [1.0]


def test_an_exception_that_recurs_is_raised_although_restarts_are_left() -> None:
    with pytest.raises(ZeroDivisionError):
        tf_syncdist.run(lambda: 1 / 0, num_workers=1, max_restarts=9)


def test_failures_without_an_exception_name_their_cause() -> None:
    with pytest.raises(JobFailedError, match="worker 0 was killed by SIGKILL"):
        tf_syncdist.run(lambda: os.kill(os.getpid(), signal.SIGKILL), num_workers=1)
    with pytest.raises(JobFailedError, match="Did you mean: max_restarts"):
        tf_syncdist.run(print, num_workers=1, max_restart=1)
    with pytest.raises(TypeError, match="return value cannot be sent"):
        tf_syncdist.run(lambda: threading.Lock(), num_workers=1)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"fn": None}, "Received: fn=None"),
        ({"args": "abc"}, r"write `args=\(value,\)`"),
        ({"args": (threading.Lock(),)}, "must be serializable"),
        *[({"num_workers": n}, "Received: num_workers=") for n in (None, 0, 1001, 1.0, True, "2")],
        ({"num_workers": None, "hosts": ["a;b"]}, "must be an ssh destination"),
    ],
)
def test_invalid_arguments(arguments: dict[str, object], message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        tf_syncdist.run(**{"fn": print, "num_workers": 1, **arguments})


def test_a_missing_cloudpickle_is_named(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "cloudpickle", None)
    with pytest.raises(ImportError, match="pip install cloudpickle"):
        tf_syncdist.run(print, num_workers=1)


PREEMPTED = """
import os, pathlib, signal, sys, time, tf_syncdist

def train(caller, numbers):
    def save(*_):
        print("saving", flush=True)
        pathlib.Path("saved").touch()
        os._exit(143)

    signal.signal(signal.SIGTERM, save)
    for number in numbers:
        os.kill(caller, number)
    time.sleep(200)

tf_syncdist.run(train, (os.getpid(), list(map(int, sys.argv[1:]))), num_workers=1)
"""


@pytest.mark.parametrize("numbers", [[signal.SIGTERM], [signal.SIGTERM, signal.SIGHUP]])
def test_workers_can_save_when_the_caller_is_preempted(numbers: list[int], tmp_path: Path) -> None:
    command = [sys.executable, "-c", PREEMPTED, *(str(int(number)) for number in numbers)]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE) as caller:
        # A shutdown also ends the reader of the output.
        caller.stdout.close()
    assert -caller.returncode in numbers
    assert (tmp_path / "saved").exists()
