"""A job to which workers come and from which they go, started as a user does."""

import collections
import json
import re
import signal
import subprocess
import sys
import time
import urllib.request
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

from tf_syncdist.cluster.ports import reserve_ports

from ...multi_worker.forked import ForkedProcess
from ...multi_worker.harness import PROGRAMS, environment, fork_server

pytestmark = pytest.mark.timeout(400)

_PROGRAM = PROGRAMS / "elastic.py"
_DEADLINE_SECONDS = 150.0
TOKEN = "t" * 20

# As in the program.
EXAMPLES, BATCH_SIZE, RATE = 50, 12, 0.05
BATCHES = -(-EXAMPLES // BATCH_SIZE)


def examples() -> tuple[np.ndarray, np.ndarray]:
    x = np.random.RandomState(5).randn(EXAMPLES, 4).astype("float32")[:, 1:]
    return x.astype(float), x @ np.array([1.0, -2.0, 0.5])


def wait_for(
    log: Path, pattern: str, count: int, *processes: subprocess.Popen | ForkedProcess
) -> None:
    """Waits until so many matches of a pattern are in a log."""
    deadline = time.monotonic() + _DEADLINE_SECONDS
    while len(re.findall(pattern, log.read_text())) < count:
        is_running = all(process.poll() is None for process in processes)
        assert is_running and time.monotonic() < deadline, log.read_text()
        time.sleep(0.05)


def check_updates(lives: list[dict]) -> collections.Counter[int]:
    """Checks that each update is that of its whole batch; returns how often each was computed."""
    batches: dict[int, collections.Counter[int]] = collections.defaultdict(collections.Counter)
    for life in lives:
        for number, numbers in life["computed"]:
            batches[number].update(numbers)
    first = lives[0]
    x, y = examples()
    weights = np.zeros(3)
    # Another model is trained in the first epoch.
    for epoch in range(1, first["runs"] // BATCHES):
        seen: list[int] = []
        for number in range(epoch * BATCHES, (epoch + 1) * BATCHES):
            numbers = list(batches[number])
            error = x[numbers] @ weights - y[numbers]
            weights -= RATE * 2 * (error @ x[numbers]) / len(numbers)
            seen += numbers
        assert sorted(seen) == list(range(EXAMPLES))
    assert first["weights"] == pytest.approx(weights.tolist(), rel=1e-4, abs=1e-5)
    return collections.Counter({number: max(batch.values()) for number, batch in batches.items()})


@pytest.mark.core
def test_updates_are_the_same_whoever_comes_and_goes(tmp_path: Path) -> None:
    log = tmp_path / "log"
    script = fork_server().proxy_for(_PROGRAM)
    with log.open("w") as file:
        launcher = subprocess.Popen(
            [sys.executable, "-m", "tf_syncdist.launch", "--num_workers=1:2", *script],
            cwd=tmp_path,
            env={
                **environment(),
                "TEST_INPUT": "two steps at a time",
                "TEST_OPTIONS": json.dumps({"min_workers": 1, "pieces": 8}),
            },
            stdout=file,
            stderr=subprocess.STDOUT,
        )
    try:
        wait_for(log, r"worker 0\S* epoch \d+ is over", 1, launcher)
        launcher.send_signal(signal.SIGTTIN)
        wait_for(log, r"worker 1\S* computes", 1, launcher)
        launcher.send_signal(signal.SIGTTOU)
        wait_for(log, "worker 1 has left", 1, launcher)
        launcher.send_signal(signal.SIGTTIN)
        wait_for(log, r"worker 1\S* computes", 2, launcher)
        (tmp_path / "end").touch()
        assert launcher.wait(_DEADLINE_SECONDS) == 0, log.read_text()
    finally:
        launcher.send_signal(signal.SIGTERM)
        launcher.wait(30)
    lives = [json.loads(path.read_text()) for path in sorted(tmp_path.glob("worker-*.json"))]
    # Worker 1 has left once.
    first, left, last = lives
    assert first["weights"] == last["weights"]
    assert first["loss"] == last["loss"]
    # Each change of membership repeats at most one step. A leaving worker's pieces are recomputed.
    # A joining worker may enter only some slices of an all-reduce, whose sum is then discarded.
    repeated = {step for step, times in check_updates(lives).items() if times > 1}
    first_join = range(left["computed"][0][0] + 1)
    departure = range(left["computed"][-1][0], left["runs"] + 1)
    second_join = range(left["runs"] + 1, last["computed"][0][0] + 1)
    for steps in (first_join, departure, second_join):
        repeated.discard(min(repeated.intersection(steps), default=None))
    assert not repeated


# What is different in a newcomer, and what it is told.
REFUSED = {
    "another program": (
        {"TEST_RATE": "0.01"},
        r"ModelMismatchError: .*learning_rate is 0.05 on worker 0 and 0.01 on worker \d",
    ),
    "other data": (
        {"TEST_SHIFT": "1"},
        r"ModelMismatchError: .*the sum of some rows of y is \S+ on worker 0 and \S+ on worker \d",
    ),
    "another version": (
        {"TEST_LATER_VERSION": "1"},
        "ServiceError: .*Install the same tf_syncdist version on all machines",
    ),
    "no token": ({"TF_SYNCDIST_TOKEN": ""}, "CredentialsError: .*Set TF_SYNCDIST_TOKEN"),
}


def test_workers_join_that_no_cluster_names(tmp_path: Path) -> None:
    """One is slow, so it computes less. Who does not belong to the job is told why, in a line."""
    processes: dict[str, ForkedProcess] = {}
    with reserve_ports(2) as (service, page):
        address = f"127.0.0.1:{service}"
        cluster = {"cluster": {"worker": [address]}, "task": {"type": "worker", "index": 0}}
        options = {"min_workers": 1, "max_workers": 4, "pieces": BATCH_SIZE}
        common = {"TEST_INPUT": "arrays", "TF_SYNCDIST_TOKEN": TOKEN}

        def log(name: str) -> Path:
            return tmp_path / f"{name}.log"

        def start(name: str, **own: str) -> None:
            variables = {"TEST_OPTIONS": json.dumps(options), **common, **own}
            log(name).touch()
            processes[name] = fork_server().start([str(_PROGRAM)], variables, tmp_path, log(name))

        def refuse(name: str, expected: str, **own: str) -> None:
            start(name, TF_SYNCDIST_JOIN=address, **own)
            assert processes.pop(name).wait(_DEADLINE_SECONDS) == 1
            assert re.match(rf"(tf_syncdist\S*)?{expected}", log(name).read_text().splitlines()[-1])

        try:
            status = {"TF_SYNCDIST_STATUS_PORT": str(page)}
            # If the other one were too slow for any piece, it would be given one only now and then.
            start("first", TF_CONFIG=json.dumps(cluster), TEST_SECONDS="0.025", **status)
            start("slow", TF_SYNCDIST_JOIN=address, TEST_SECONDS="0.2", TEST_STAYS="1")
            wait_for(log("slow"), r"epoch \d+ is over", 3, *processes.values())
            wait_for_page(page, lambda job: 0 < 3 * pieces(job)[1] < pieces(job)[0])
            for name, (own, expected) in REFUSED.items():
                refuse(name, expected, **own)
            (tmp_path / "end").touch()
            # Worker 0 stays, as the other one does.
            wait_for_page(page, lambda job: "Training has finished" in str(job["verdict"]))
            refuse("late", "ServiceError: Cannot join the job at .*: it has ended")
            (tmp_path / "go").touch()
            for name, process in processes.items():
                assert process.wait(_DEADLINE_SECONDS) == 0, log(name).read_text()
        finally:
            for process in processes.values():
                process.kill()
    lives = [json.loads(path.read_text()) for path in sorted(tmp_path.glob("worker-[01].*.json"))]
    first, slow = lives
    assert first["weights"] == slow["weights"]
    check_updates(lives)


def pieces(job: dict) -> list[int]:
    """Returns how many pieces of the last batch each worker has computed."""
    return [worker["pieces"] for worker in job["workers"]]


def wait_for_page(port: int, condition: Callable[[dict], bool]) -> None:
    """Waits until the job's page shows something."""
    request = urllib.request.Request(
        f"http://127.0.0.1:{port}/status.json", headers={"Authorization": f"Bearer {TOKEN}"}
    )
    deadline = time.monotonic() + _DEADLINE_SECONDS
    while True:
        with urllib.request.urlopen(request, timeout=100) as response:
            job = json.load(response)
        if condition(job):
            return
        assert time.monotonic() < deadline, job
        time.sleep(0.02)
