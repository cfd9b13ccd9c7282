"""The launcher with real processes: how it starts them, what it passes on, how it ends."""

import json
import os
import re
import signal
import socket
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tf_syncdist.cluster.limits import usable_cores
from tf_syncdist.cluster.ports import reserve_ports

Launch = Callable[..., Any]

pytestmark = pytest.mark.timeout(60)


def test_tf_config_and_arguments_of_each_worker(launch: Launch) -> None:
    script = """
        import json, os, sys
        print(json.dumps([os.environ["TF_CONFIG"], sys.argv[1:], os.environ["PYTHONUNBUFFERED"]]))
    """
    flags = ("--num_workers=9", "-m", "x y", "--", "")
    job = launch(script, "--num_workers", "3", "script.py", *flags)
    assert job.wait() == 0
    seen = {}
    for line in job.lines:
        label, index, text = re.fullmatch(r"(\[worker (\d)\]) (.*)", line).groups()
        config, arguments, unbuffered = json.loads(text)
        config = json.loads(config)
        assert config["task"] == {"type": "worker", "index": int(index)}
        assert list(config["cluster"]) == ["worker"]
        assert arguments == list(flags)
        assert unbuffered == "1"
        seen[label] = tuple(config["cluster"]["worker"])
    assert len(seen) == 3
    (addresses,) = set(seen.values())
    assert len(set(addresses)) == 3
    assert all(re.fullmatch(r"127\.0\.0\.1:\d+", address) for address in addresses)


@pytest.mark.skipif(not hasattr(os, "SCHED_BATCH"), reason="only Linux has it")
def test_workers_take_no_core_from_a_service_that_wakes_them(launch: Launch) -> None:
    script = """
        import os, time
        deadline = time.monotonic() + 30
        while os.sched_getscheduler(0) != os.SCHED_BATCH and time.monotonic() < deadline:
            time.sleep(0.01)
        print(os.sched_getscheduler(0) == os.SCHED_BATCH)
    """
    job = launch(script, "--num_workers=2", "script.py")
    assert job.wait() == 0
    assert sorted(job.lines) == ["[worker 0] True", "[worker 1] True"]


def test_a_module_can_be_run(launch: Launch, tmp_path: Path) -> None:
    (tmp_path / "pack").mkdir()
    (tmp_path / "pack" / "mod.py").write_text("import sys; print(__name__, sys.argv[1:])")
    job = launch("", "--num_workers=1", "-m", "pack.mod", "--num_ps=7")
    assert job.wait() == 0
    assert job.lines == ["[worker 0] __main__ ['--num_ps=7']"]


def test_lines_of_tasks_do_not_mix(launch: Launch) -> None:
    script = """
        import json, os, sys
        index = json.loads(os.environ["TF_CONFIG"])["task"]["index"]
        for line in range(300):
            stream = sys.stderr if line % 2 else sys.stdout
            for part in range(6):
                stream.write(f"{index}-{line}-{part}.")
            stream.write("\\n")
    """
    job = launch(script, "--num_workers=4", "script.py")
    assert job.wait() == 0
    for index in range(4):
        for odd in (0, 1):
            want = [
                f"[worker {index}] " + "".join(f"{index}-{line}-{part}." for part in range(6))
                for line in range(odd, 300, 2)
            ]
            assert [line for line in job.lines if line in set(want)] == want
    assert len(job.lines) == 4 * 300


def test_any_bytes_and_a_last_line_without_newline_are_passed_on(launch: Launch) -> None:
    script = r"""
        import os
        os.write(1, b"\xff\xfe\n\n" + b"x" * 300_000 + b"\nunfinished \xc3")
    """
    job = launch(script, "--num_workers=1", "script.py")
    assert job.wait() == 0
    label = b"[worker 0] "
    assert job.data.split(b"\n") == [
        label + b"\xff\xfe",
        label,
        label + b"x" * 300_000,
        label + b"unfinished \xc3",
        b"",
    ]


@pytest.mark.parametrize(
    ("end", "status", "words"),
    [
        ("sys.exit(3)", 3, "worker 1 failed with exit code 3"),
        ("os.kill(os.getpid(), 9)", 137, "worker 1 was killed by SIGKILL"),
    ],
)
def test_a_failed_task_is_reported_at_once_and_the_others_go_on(
    launch: Launch, tmp_path: Path, end: str, status: int, words: str
) -> None:
    script = f"""
        import os, pathlib, sys, time
        if '"index": 1' in os.environ["TF_CONFIG"]:
            print("last words")
            {end}
        while not pathlib.Path("end").exists():
            time.sleep(0.02)
        print("reached the end")
        sys.exit(4)
    """
    job = launch(script, "--num_workers=2", "script.py")
    job.wait_for(words)
    (tmp_path / "end").touch()
    assert job.wait() == status
    assert job.lines == [
        "[worker 1] last words",
        f"[launcher] {words}",
        "[worker 0] reached the end",
        "[launcher] worker 0 failed with exit code 4",
        f"[launcher] job failed: {words}",
    ]


def test_the_first_failure_has_the_last_word(launch: Launch) -> None:
    script = """
        import json, os, sys
        from tf_syncdist import cutoff
        from tf_syncdist.cutoff.policies.registry import serialize
        from tf_syncdist.transport.session.session import Session, SessionConfig
        config = json.loads(os.environ["TF_CONFIG"])
        if config["task"]["index"] == 0:
            try:
                import a_module_that_is_not_there
            except ImportError:
                raise ValueError("two\\nlines")
        policy = serialize(cutoff.FullSync())
        config = SessionConfig((config["cluster"]["worker"][0],), 1, 2, policy)
        try:
            Session(config._replace(connect_timeout_seconds=50.0), print)
        except ConnectionError as e:
            sys.exit(str(e))
    """
    job = launch(script, "--num_workers=2", "script.py")
    # Sooner than after the time that a worker has for its connection.
    assert job.wait() == 1
    (address,) = job.wait_for(r"\[worker 1\] Could not connect to .* aggregator at (\S+)\. Cause")
    assert 'script.py", line' in job.lines[-4] and "raise ValueError" in job.lines[-3]
    assert job.lines[-7:-4] + job.lines[-2:] == [
        f"[worker 1] Could not connect to the aggregator at {address}. Cause: worker 0 "
        "failed with exit code 1, so no aggregator is listening. Check that task's log.",
        "[launcher] worker 1 failed with exit code 1",
        "[launcher] job failed: worker 0 failed with exit code 1. Its last output:",
        "[worker 0] ValueError: two",
        "[worker 0] lines",
    ]


def test_nobody_waits_for_a_worker_that_will_never_join(launch: Launch) -> None:
    script = """
        import json, os, sys, time
        from tf_syncdist import cutoff
        from tf_syncdist.cutoff.policies.registry import serialize
        from tf_syncdist.errors import WaitTimeoutError
        from tf_syncdist.transport.session.session import Session, SessionConfig
        from tf_syncdist.transport.wire.credentials import Credentials
        config = json.loads(os.environ["TF_CONFIG"])
        index, workers = config["task"]["index"], tuple(config["cluster"]["worker"])
        if index == 1:
            while not os.path.exists("up"):
                time.sleep(0.02)
            sys.exit(3)
        policy = serialize(cutoff.FullSync())
        config = SessionConfig(tuple(config["cluster"]["ps"]), index, 2, policy)
        config = config._replace(address=workers[index], workers=workers, detection_seconds=30.0)
        config = config._replace(credentials=Credentials.from_environment())
        session = Session(config, lambda text: None)
        open("up", "w").close()
        try:
            session.wait_started()
        except WaitTimeoutError as e:
            print(e)
        session.close()
    """
    job = launch(script, "--num_workers=2", "--num_ps=1", "script.py")
    # By itself it would wait ten minutes.
    assert job.wait() == 3
    failure = "worker 1 failed with exit code 3 before it joined the job"
    assert any(
        line.startswith(f"[worker 0] The job cannot start: {failure}.") for line in job.lines
    )


def test_a_reader_that_goes_away_stops_the_job(launch: Launch) -> None:
    script = """
        import time
        while True:
            print("again")
            time.sleep(0.02)
    """
    reader, writer = os.pipe()
    with open(writer, "wb"):
        job = launch(script, "--num_workers=2", "script.py", stdout=writer)
    with open(reader, "rb") as pipe:
        assert pipe.readline().endswith(b"again\n")
    assert job.wait() == 141
    assert job.lines[-1] == "[launcher] job was stopped by SIGPIPE"


def test_any_worker_can_serve_the_page(launch: Launch) -> None:
    script = "import os; print('port', os.environ['TF_SYNCDIST_STATUS_PORT'])"
    with reserve_ports(1) as (page,):
        job = launch(script, "--num_workers=2", f"--status_port={page}", "script.py")
        assert job.wait() == 0
    link, *ports = sorted(job.lines)
    assert re.fullmatch(rf"\[launcher\] the status page is at http://127.0.0.1:{page}/\w+/", link)
    assert ports == [f"[worker 0] port {page}", f"[worker 1] port {page}"]


READ_DASHBOARD = """
    import os, pathlib, time, urllib.request
    token, link = os.environ["TF_SYNCDIST_TOKEN"], os.environ["TF_SYNCDIST_STATUS_LINK"]
    pathlib.Path("token").write_text(token)
    plain = link.rsplit("/", 2)[0] + "/"

    def status(url, **headers):
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        while True:
            try:
                return opener.open(urllib.request.Request(url, headers=headers), timeout=30).status
            except urllib.error.HTTPError as error:
                return error.code
            except OSError:
                time.sleep(0.05)

    found = [status(url) for url in (link, link + "status.json", plain, plain + "healthz")]
    print(link, *found, status(plain, Authorization=f"Bearer {token}"))
    for path in pathlib.Path("/proc").glob("[0-9]*/cmdline"):
        try:
            assert token.encode() not in path.read_bytes()
        except OSError:
            pass
"""


def test_every_job_has_a_token_that_is_never_printed(
    launch: Launch, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    own, tokens = os.urandom(8).hex(), []
    for given in ("", "", own):
        monkeypatch.setenv("TF_SYNCDIST_TOKEN", given)
        with reserve_ports(1) as (page,):
            flags = ("--num_workers=1", "--num_ps=1", f"--status_port={page}", "--grace_seconds=0")
            job = launch(READ_DASHBOARD, *flags, "script.py")
            job.wait()
        tokens.append((tmp_path / "token").read_text())
        output = "\n".join(job.lines)
        (link,) = re.findall(r"page is at (\S+)", output)
        assert f"[worker 0] {link} 200 200 401 200 200" in job.lines
        assert "Traceback" not in output and tokens[-1] not in output
    assert len(tokens[0]) == 64 and tokens[0] != tokens[1] and tokens[2] == own


def test_a_page_whose_port_is_taken_ends_the_job_before_it_begins(launch: Launch) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        job = launch("print('begun')", "--num_workers=2", f"--status_port={port}", "script.py")
        assert job.wait() == 2
    (line,) = job.lines
    assert f"status_port={port}" in line and "Choose another port" in line


def test_workers_of_an_elastic_job_come_and_go_by_signals(
    launch: Launch, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.delenv("TF_NUM_INTRAOP_THREADS", raising=False)
    script = """
        import os, time
        print("threads", os.environ.get("TF_NUM_INTRAOP_THREADS", "all"))
        while not os.path.exists("end"):
            time.sleep(0.05)
    """
    job = launch(script, "--num_workers=1:8", "script.py")
    job.wait_for(r"\[worker 0\] threads all")
    job.process.send_signal(signal.SIGTTIN)
    job.wait_for("started worker 1 on SIGTTIN; 2 of 8 workers")
    job.wait_for(rf"\[worker 1\] threads {max(1, usable_cores() // 2)}\n")
    job.process.send_signal(signal.SIGTTOU)
    job.wait_for("ending worker 1 on SIGTTOU; 1 of 8 workers")
    job.wait_for("worker 1 has ended; 1 of 8 workers")
    job.process.send_signal(signal.SIGTTOU)
    job.wait_for("no worker can be ended; 1 of 8 workers")
    (tmp_path / "end").touch()
    assert job.wait() == 0


@pytest.mark.parametrize(
    ("script", "count"), [("import os; os.makedirs('data')", 1), ("import missing_module", 0)]
)
def test_a_race_for_a_file_gets_advice(launch: Launch, script: str, count: int) -> None:
    job = launch(script, "--num_workers=3", "script.py")
    assert job.wait() == 1
    assert sum("strategy.chief_first()" in line for line in job.lines) == count
