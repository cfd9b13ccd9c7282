"""Failed tasks that are started again."""

import math
import os
import re
import signal
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from tf_syncdist.cluster.child_process import guard
from tf_syncdist.cluster.departures import Departure
from tf_syncdist.cluster.launcher import bugs
from tf_syncdist.cluster.launcher.launcher import LaunchedJob
from tf_syncdist.cluster.launcher.relay import Relay
from tf_syncdist.cluster.launcher.restart_budget import Failure, RestartBudget, RestartLimit
from tf_syncdist.cluster.launcher.task import RESTARTS_VARIABLE, Task
from tf_syncdist.cluster.launcher.tracebacks import ErrorIdentity
from tf_syncdist.cluster.ports import reserve_ports

from .waiting import wait_until

pytestmark = pytest.mark.timeout(60)

Launch = Callable[..., Any]

WHO = f"""
    import json, os, signal, socket, sys, time
    config = json.loads(os.environ["TF_CONFIG"])
    index = config["task"]["index"]
    restarts = int(os.environ["{RESTARTS_VARIABLE}"])
    print("life", restarts, config["cluster"]["worker"][index])
"""


def launcher_lines(job: Any) -> list[str]:
    return [line for line in job.lines if line.startswith("[launcher]")]


def test_failed_workers_are_started_again_with_the_same_place_and_port(launch: Launch) -> None:
    script = (
        WHO
        + """
    server = socket.socket()
    server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    server.bind(("127.0.0.1", int(config["cluster"]["worker"][index].rpartition(":")[2])))
    server.listen()
    if index == 1 and restarts < 2:
        if restarts:
            os.kill(os.getpid(), signal.SIGKILL)
        sys.exit(3)
    """
    )
    job = launch(script, "--num_workers=3", "--max_restarts=2", "script.py")
    assert job.wait() == 0
    lives = job.wait_for(r"\[worker (\d)\] life (\d) (\S+)\n", 5)
    assert sorted(life[:2] for life in lives) == [
        ("0", "0"),
        ("1", "0"),
        ("1", "1"),
        ("1", "2"),
        ("2", "0"),
    ]
    assert len({address for worker, _, address in lives if worker == "1"}) == 1
    assert launcher_lines(job) == [
        "[launcher] worker 1 failed with exit code 3; restarting it in 0.5 s (1 of 2)",
        "[launcher] worker 1 was killed by SIGKILL; restarting it in 1 s (2 of 2)",
        "[launcher] job finished. An error of the program has ended an earlier process of worker "
        "1. The restart may have skipped the failing code, so check that error in the log",
    ]


def test_a_task_that_is_out_of_restarts_is_a_failure(launch: Launch) -> None:
    script = WHO + "    if index == 1: sys.exit(5 + restarts)\n"
    job = launch(script, "--num_workers=2", "--max_restarts=1", "script.py")
    assert job.wait() == 6
    assert launcher_lines(job) == [
        "[launcher] worker 1 failed with exit code 5; restarting it in 0.5 s (1 of 1)",
        "[launcher] worker 1 failed with exit code 6",
        "[launcher] job failed: worker 1 failed with exit code 6",
    ]


def test_a_mistyped_flag_is_not_retried(launch: Launch) -> None:
    script = "import argparse; argparse.ArgumentParser().parse_args()"
    for workers, cause in ((3, "(on all workers|same message)"), (1, "same message")):
        job = launch(script, f"--num_workers={workers}", "--max_restarts=9", "script.py", "--typo")
        assert job.wait() == 2
        assert re.search(f"ending the job, because .*{cause}", job.text), job.text
        assert "(2 of 9)" not in job.text and job.lines[-1].endswith("arguments: --typo")


def test_an_exception_that_recurs_at_its_line_ends_the_job(launch: Launch) -> None:
    script = f"""{WHO}
    if index == 0:
        time.sleep(100)
    if restarts == 0:
        raise OSError("another line")
    raise (KeyError if restarts == 1 else OSError)(f"attempt {{restarts}}")
    """
    job = launch(script, "--num_workers=2", "--max_restarts=9", "script.py")
    assert job.wait() == 1
    assert job.text.count("restarting it") == 3 and "recurred at the same line" in job.text
    assert "sent SIGTERM to worker 0" in job.text and job.lines[-1].endswith("OSError: attempt 3")


def test_workers_that_fail_together_count_as_one_occurrence() -> None:
    def error(worker: int, step: int, has_joined: bool = True) -> bugs.ProgramError:
        departure = Departure(step, has_joined=has_joined)
        return bugs.ProgramError(worker, 1, ErrorIdentity(b"OSError", b"line 3"), departure, 0, 9)

    assert not bugs.evidence(error(1, 50), [error(0, 50)], num_workers=2)
    assert bugs.evidence(error(1, 70), [error(0, 50)], num_workers=2)
    assert bugs.evidence(error(1, 0, False), [error(0, 0, False)], num_workers=2)
    assert not bugs.evidence(error(1, 0, False), [error(0, 0, False)], num_workers=3)


@pytest.mark.parametrize("is_restarted_first", [False, True])
def test_a_restart_does_not_wait_for_a_worker_without_restarts(
    launch: Launch, is_restarted_first: bool
) -> None:
    script = f"""{WHO}
    from tf_syncdist.cluster import departures
    if (index, restarts) == (1, 0):
        os.kill(os.getpid(), signal.SIGKILL)
    open(f"up-{{index}}-{{restarts}}", "w").close()
    if (index, restarts) == (0, 1):
        time.sleep(100)
    while not os.path.exists("up-0-1" if index and {is_restarted_first} else "up-1-1"):
        time.sleep(0.02)
    departures.record(step=7, needs_all_workers=True)
    sys.exit(143)
    """
    job = launch(script, "--num_workers=2", "--max_restarts=1", "script.py")
    assert job.wait() == 143
    assert "worker 0, because the job cannot start again" in job.text
    assert "Run the same command again" in job.text


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_what_the_launcher_ends_is_not_started_again(
    launch: Launch, number: signal.Signals
) -> None:
    script = (
        WHO
        + """
    signal.signal(signal.SIGINT, signal.SIG_DFL)
    if index == 1:
        sys.exit(1)
    time.sleep(100)
    """
    )
    flags = ("--num_workers=2", "--max_restarts=50", "--grace_seconds=40", "script.py")
    job = launch(script, *flags)
    # Its fourth life begins after 3.5 s, and the signal comes in the pause of 4 s that follows.
    job.wait_for(r"restarting it in 4 s \(4 of 50\)")
    job.process.send_signal(number)
    assert job.wait() == 128 + number
    *_, sent, stopped = launcher_lines(job)
    # Unless this process was held up for just so long that the next life has begun.
    words = f"[launcher] sent {number.name} to worker 0"
    assert sent in (words, words + ", worker 1")
    assert stopped == f"[launcher] job was stopped by {number.name}"


def test_the_first_failure_beyond_restarts_can_stop_the_job(launch: Launch) -> None:
    script = (
        WHO
        + """
    if index == 0:
        open("up", "w").close()
        time.sleep(100)
    while not os.path.exists("up"):
        time.sleep(0.02)
    sys.exit(1)
    """
    )
    flags = ("--num_workers=2", "--max_restarts=1", "--stop_on_failure", "script.py")
    job = launch(script, *flags)
    assert job.wait() == 1
    assert "[launcher] sent SIGTERM to worker 0" in job.lines
    assert len(job.wait_for("life")) == 3


def test_a_refused_worker_is_not_restarted(launch: Launch) -> None:
    script = f"""{WHO}
    from tf_syncdist.cluster import departures
    if index == 1:
        departures.record(refusal="script.py was edited")
        sys.exit(1)
    departures.record(step=5, is_chief=True)
    """
    job = launch(script, "--num_workers=2", "--max_restarts=9", "script.py")
    # The job lacks that worker's examples.
    assert job.wait() == 1
    assert "[launcher] not restarting worker 1: script.py was edited" in job.lines
    assert "restarting it" not in job.text


@pytest.mark.parametrize(("refusal", "status"), [("script.py was edited", 1), ("", 0)])
def test_a_refusal_counts_even_if_the_others_exit_first(
    launch: Launch, refusal: str, status: int
) -> None:
    script = f"""{WHO}
    from tf_syncdist.cluster import departures
    if index == 0 and not restarts:
        os.kill(os.getpid(), signal.SIGKILL)
    if index == 0:
        departures.record(refusal={refusal!r})
        open("restarted", "w").close()
        time.sleep(50)
    while not os.path.exists("restarted"):
        time.sleep(0.02)
    departures.record(step=5, is_chief=True, absent=config["cluster"]["worker"][:1])
    """
    job = launch(script, "--num_workers=2", "--max_restarts=1", "script.py")
    assert job.wait() == status
    assert "[launcher] stopping the restarted worker 0, because training has finished" in job.lines


def test_no_restart_is_announced_after_training_has_finished(launch: Launch) -> None:
    script = f"""{WHO}
    from tf_syncdist.cluster import departures
    departures.record(step=5, is_chief=index == 0)
    print("pid", index, os.getpid(), flush=True)
    if index == 1:
        time.sleep(50)
    """
    job = launch(script, "--num_workers=2", "--max_restarts=1", "script.py")
    pids = dict(job.wait_for(r"pid (\d) (\d+)\n", 2))
    # The process disappears when the launcher has collected its status.
    wait_until(lambda: not Path("/proc", pids["0"]).exists(), 30)
    os.kill(int(pids["1"]), signal.SIGKILL)
    job.wait()
    assert "[launcher] not restarting worker 1, because training has finished" in job.lines
    assert "restarting it" not in job.text


def run(tmp_path: Path, worker: str, service: str, max_restarts: int = 1) -> int:
    """Runs a job of one worker and one service, each of them given as code."""
    with reserve_ports(2) as ports, closing(Relay(False)) as relay, guard() as watchdog:
        tasks = [
            Task(name, 0, [sys.executable, "-c", code], {**os.environ, "AT": str(tmp_path)}, port)
            for name, code, port in (("worker", worker, ports[0]), ("ps", service, ports[1]))
        ]
        options = SimpleNamespace(
            grace_seconds=30.0,
            max_restarts=max_restarts,
            restart_window_seconds=math.inf,
            stop_on_failure=False,
        )
        return LaunchedJob(tasks, relay, watchdog, options).run()


LIVES = f"""
import os, pathlib, sys, time
at, restarts = pathlib.Path(os.environ["AT"]), int(os.environ["{RESTARTS_VARIABLE}"])

def until(name):
    deadline = time.monotonic() + 40
    while not (at / name).exists():
        assert time.monotonic() < deadline, name
        time.sleep(0.02)

def tell_pid(name):
    (at / "unfinished").write_text(str(os.getpid()))
    (at / "unfinished").rename(at / name)

def until_gone(name):
    # Gone is a process of which the launcher knows that it has ended.
    until(name)
    deadline = time.monotonic() + 40
    try:
        while True:
            os.kill(int((at / name).read_text()), 0)
            assert time.monotonic() < deadline, name
            time.sleep(0.02)
    except ProcessLookupError:
        pass
"""


def test_a_service_is_started_again(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    service = LIVES + "(at / f'served-{restarts}').touch(); sys.exit(1 - restarts)"
    assert run(tmp_path, LIVES + "until('served-1')", service) == 0
    want = ["[launcher] ps 0 failed with exit code 1; restarting it in 0.5 s (1 of 1)"]
    assert capfd.readouterr().err.splitlines() == want


def test_a_service_that_ended_without_workers_serves_again_with_them(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    service = LIVES + "tell_pid(f'served-{(at / \"failed\").exists()}')"
    worker = LIVES + "until_gone('served-False'); (at / 'failed').touch(); "
    worker += "until('served-True') if restarts else sys.exit(1)"
    assert run(tmp_path, worker, service) == 0
    assert capfd.readouterr().err.splitlines() == [
        "[launcher] worker 0 failed with exit code 1; restarting it in 0.5 s (1 of 1)",
        "[launcher] restarting ps 0 for worker 0",
        "[launcher] job finished. An error of the program has ended an earlier process of worker "
        "0. The restart may have skipped the failing code, so check that error in the log",
    ]


def test_the_pause_stays_bounded_and_resets_after_a_healthy_period() -> None:
    budget, limit = RestartBudget(), RestartLimit(9999)
    pauses = [budget.spend(now, 1.0, limit) for now in range(1100)]
    assert pauses == [0.5, 1, 2, 4, 8, 16] + [30] * 1094
    assert [budget.spend(2000, uptime, limit) for uptime in (299, 300, 1)] == [30, 0.5, 1]
    assert budget.used(1e9) == 1103


def test_a_window_refills_the_budget_but_ends_a_crash_loop() -> None:
    budget, limit = RestartBudget(), RestartLimit(2, window_seconds=100)
    allowed = [now for now in (0, 10, 99, 100, 105, 110) if budget.spend(now, 1.0, limit)]
    assert allowed == [0, 10, 100, 110]


_LOGIN_SECONDS = 20.0

# Each sequence is one failure of a host. Without a `host_failed_at`, the task has exited while its
# host still worked. The first restart is due 0.5 s after the first entry, and a repeat after 3 s.
_EXIT = Failure(0, 100)
ONE_FAILURE = {
    "loss noticed in the pause": [_EXIT, Failure(100.5, 101, is_unreachable=True)],
    "loss in the pause, noticed late": [_EXIT, Failure(100.5, 152, host_failed_at=100)],
    "loss during the start": [_EXIT, Failure(100.5, 101, host_failed_at=100.6)],
    "loss after the start, noticed late": [
        _EXIT,
        Failure(100.5, 162, host_failed_at=110, launched_at=100.6),
    ],
    "loss noticed late, then a reboot": [
        _EXIT,
        Failure(100.5, 152, host_failed_at=100),
        Failure(155, 156, is_unreachable=True),
        Failure(159, 174, is_unreachable=True),
    ],
    "shutdown that waits for another task": [
        Failure(0, 100, host_failed_at=99),
        Failure(100.5, 129, host_failed_at=99),
    ],
    "shutdown that stops the restarted task": [
        _EXIT,
        Failure(100.5, 120, host_failed_at=102, launched_at=100.6),
        Failure(123, 132, host_failed_at=102),
    ],
    "new login before the shutdown ends": [
        Failure(0, 100, host_failed_at=99),
        Failure(100.5, 129, host_failed_at=99),
        Failure(132, 186, host_failed_at=134, launched_at=133),
    ],
    "loss while a new agent waits for the old one": [
        Failure(0, 100, host_failed_at=99),
        Failure(100.5, 177, host_failed_at=125),
    ],
    "loss just after a delayed launch": [
        Failure(0, 100, host_failed_at=99),
        Failure(100.5, 179, host_failed_at=127, launched_at=125),
    ],
}


@pytest.mark.parametrize("name", ONE_FAILURE)
@pytest.mark.parametrize("max_restarts", [0, 1, 5])
def test_one_host_failure_costs_one_restart(name: str, max_restarts: int) -> None:
    budget, limit = RestartBudget(), RestartLimit(max_restarts)
    for failure in ONE_FAILURE[name]:
        assert bool(budget.plan(failure, limit, _LOGIN_SECONDS)) == bool(max_restarts)
    assert budget.used(200) == min(1, max_restarts)


def test_a_host_failure_in_the_longest_pause_is_free() -> None:
    for loss in (Failure(130, 181, host_failed_at=129), Failure(130, 131, is_unreachable=True)):
        budget, limit = RestartBudget(), RestartLimit(7)
        restarts = [budget.plan(_EXIT, limit, _LOGIN_SECONDS) for _ in range(7)]
        assert restarts[-1] == (30, False)
        assert budget.plan(loss, limit, _LOGIN_SECONDS) == (3, True)


@pytest.mark.parametrize(
    "second",
    [
        Failure(100.5, 100.7, launched_at=100.6),
        Failure(100.5, 112, host_failed_at=111, launched_at=100.6),
        Failure(100.5, 121, is_unreachable=True),
    ],
    ids=["crash", "later host failure", "overdue login"],
)
def test_a_second_failure_costs_a_second_restart(second: Failure) -> None:
    budget, limit = RestartBudget(), RestartLimit(1)
    assert budget.plan(_EXIT, limit, _LOGIN_SECONDS)
    assert budget.plan(second, limit, _LOGIN_SECONDS) is None


@pytest.mark.parametrize("uptime", [0.01, 2, 60])
@pytest.mark.parametrize("detection_seconds", [0, 52])
@pytest.mark.parametrize("is_launched", [False, True])
def test_a_host_that_fails_at_every_start_uses_up_the_restarts(
    uptime: float, detection_seconds: float, is_launched: bool
) -> None:
    budget, limit = RestartBudget(), RestartLimit(2)
    started_at = 0.0
    # The first start, and two restarts with at most four repeats each.
    for _ in range(11):
        failed_at = started_at + uptime
        launched_at = started_at if is_launched else None
        failure = Failure(started_at, failed_at + detection_seconds, failed_at, False, launched_at)
        restart = budget.plan(failure, limit, _LOGIN_SECONDS)
        if restart is None:
            break
        started_at = failure.noticed_at + restart.pause_seconds
    assert restart is None and budget.used(started_at) == 2


def test_a_worker_knows_when_its_budget_has_refilled(launch: Launch) -> None:
    script = f"""{WHO}
    from tf_syncdist.cluster.departures import will_restart
    while restarts == 1 and not will_restart():
        time.sleep(0.05)
    sys.exit(restarts < 2)
    """
    flags = ("--num_workers=1", "--max_restarts=1", "--restart_window_seconds=3", "script.py")
    job = launch(script, *flags)
    assert job.wait() == 0, job.text
    assert job.text.count("(1 of 1 within 3 s)") == 2
