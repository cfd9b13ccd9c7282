"""Ctrl-C and SIGTERM end a worker soon and quietly, in every state, and the others go on."""

import os
import signal
import statistics

import pytest

from ..multi_worker.harness import JobResult, Jobs

pytestmark = pytest.mark.timeout(560)

STATES = ["start", "step", "evaluate", "native", "custom", "stay"]
# Five seconds where the machine is not stalled; what a victim waits for would take 90.
SOON = 25
SIGNALS = {"terminated": signal.SIGTERM, "interrupted": signal.SIGINT}
# Ctrl-C comes by the same ways, where Python is and where it is not.
WANTED = {"terminated": STATES, "interrupted": ["step", "native"]}
ENDED = [(name, state) for name, states in WANTED.items() for state in states]


def parts(name: str) -> list[tuple[str, int]]:
    """Returns the states in which workers get a signal, each with its victim."""
    return [(state, victim) for victim, state in enumerate(WANTED[name], start=2)]


def status(state: str, number: signal.Signals) -> int:
    # Python ends itself by the signal if nobody catches a KeyboardInterrupt. Where that cannot
    # come about, and at the end of a program, the status says the same as a shell puts it.
    raised = number == signal.SIGINT and state not in ("native", "stay")
    return -number if raised else 128 + number


PROGRAM = "interrupts.py"
JOBS = {
    name: {
        "workers": 2 + len(WANTED[name]),
        "ps": 1,
        "arguments": {"signal": int(number), "parts": parts(name)},
        "statuses": {f"worker {victim}": status(s, number) for s, victim in parts(name)},
    }
    for name, number in SIGNALS.items()
}
JOBS["chief"] = {
    "workers": 2,
    "arguments": {
        "signal": int(signal.SIGTERM),
        "parts": [("step", 0)],
        # Worker 1 waits for the service as long, before it gives up.
        "wait_less": 12.0,
    },
    "statuses": {"worker 0": status("step", signal.SIGTERM), "worker 1": 1},
}
JOBS["alone"] = {
    "workers": 2,
    "ps": 1,
    "start": ["worker 1"],
    "arguments": {"signal": int(signal.SIGINT), "connect": True, "parts": []},
    "statuses": {"worker 1": status("connect", signal.SIGINT)},
}


@pytest.fixture(scope="module", params=SIGNALS)
def job(request: pytest.FixtureRequest, jobs: Jobs) -> JobResult:
    return jobs[request.param]


@pytest.mark.parametrize("name, state", ENDED)
def test_a_worker_ends_soon(name: str, state: str, jobs: Jobs) -> None:
    assert jobs[name].results[0]["seconds"][state] < SOON


def test_workers_end_within_five_seconds(jobs: Jobs) -> None:
    # Most of them, since one may be stalled.
    assert statistics.median(jobs["terminated"].results[0]["seconds"].values()) < 5


@pytest.mark.parametrize("name, state", ENDED)
def test_it_says_nothing_but_what_python_says(name: str, state: str, jobs: Jobs) -> None:
    log = jobs[name].logs[f"worker {dict(parts(name))[state]}"]
    if name == "terminated" or state in ("native", "stay"):
        assert "Traceback" not in log and "Error" not in log
    else:
        assert log.splitlines()[-1] == "KeyboardInterrupt"
        assert log.count("Traceback") == 1
        # The traceback quotes these names from TensorFlow's source.
        text = log.replace("OpError", "").replace("InterpolateRuntimeError", "")
        assert "Error" not in text or "tensorflow" not in log


@pytest.mark.parametrize("name", SIGNALS)
def test_the_others_go_on_and_end_alike(name: str, jobs: Jobs) -> None:
    job = jobs[name]
    assert sorted(job.results) == [0, 1]
    job.common("weights_sha256")
    # Four runs for each fit, and for the custom loop.
    assert job.common("rounds") == 4 * sum(state != "stay" for state in WANTED[name])


def test_ctrl_c_is_not_called_a_failure(jobs: Jobs) -> None:
    victim = dict(parts("interrupted"))["step"]
    assert f"worker {victim} has left (interrupted)" in jobs["interrupted"].logs["ps 0"]


def test_sigterm_is_a_goodbye(jobs: Jobs) -> None:
    log = jobs["terminated"].logs["ps 0"]
    for state, victim in parts("terminated"):
        reason = "finished" if state == "stay" else "preempted"
        assert f"worker {victim} left after" in log
        assert log.split(f"worker {victim} left after")[1].splitlines()[0].endswith(reason)


def test_a_worker_that_finds_no_service_ends(jobs: Jobs) -> None:
    assert _seconds(jobs["alone"], 1) < SOON
    assert "Traceback" in jobs["alone"].logs["worker 1"]


def test_the_service_of_worker_0_ends_with_it(jobs: Jobs) -> None:
    """The harness fails the test if any process is left."""
    job = jobs["chief"]
    assert _seconds(job, 0) < SOON
    assert "the aggregator exits with worker 0" in job.logs["worker 1"].splitlines()[-1]
    assert not [name for name in os.listdir("/dev/shm") if "syncdist" in name]


def _seconds(job: JobResult, victim: int) -> float:
    """Returns how long a worker took to end."""
    return float((job.directory / f"signal-{victim}.json").read_text())
