"""`--copy`: what it selects, what it keeps, and what it says."""

import contextlib
import os
import re
import shutil
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from tf_syncdist.cluster.agent.file_receiver import FileReceiver, existing_file
from tf_syncdist.cluster.agent.protocol import ExistingFile, FileInfo, WriteFile
from tf_syncdist.cluster.launcher.arguments import LaunchError
from tf_syncdist.cluster.remote.download import stays_inside
from tf_syncdist.cluster.remote.files.file_selection import select_files
from tf_syncdist.cluster.remote.files.project import Project
from tf_syncdist.cluster.remote.files.upload import may_replace

from .ssh_hosts import SshHosts, SshLaunch
from .waiting import wait_until

pytestmark = pytest.mark.timeout(200)
needs_git = pytest.mark.skipif(shutil.which("git") is None, reason="git is not installed")


def write(root: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)
    return root


@needs_git
@pytest.mark.parametrize("repository", [None, "project", ".", "ignoring"])
def test_ignored_files_environments_and_secrets_are_left_out(
    repository: str | None, tmp_path: Path
) -> None:
    sent = [".gitignore", "train.py", "keep.log", "sub/.gitignore", "sub/a.txt", "generated.py"]
    left_out = {
        "ignored by Git": ["a.log", "runs", "sub/b.tmp"],
        "environments": ["conda", "venv"],
        "possible secrets": [".env", "sub/id_rsa"],
    }
    others = ["a.log", "runs/1/x", "sub/b.tmp", "conda/conda-meta/x", "venv/pyvenv.cfg", ".env"]
    root = write(tmp_path / "project", dict.fromkeys([*sent, *others, "sub/id_rsa"], ""))
    write(root, {".gitignore": "*.log\n!keep.log\n/runs/\ngenerated.py", "sub/.gitignore": "*.tmp"})
    if repository == "ignoring":
        write(tmp_path, {".gitignore": "*"})
    if repository:
        folder = root if repository == "project" else tmp_path
        subprocess.run(["git", "init", "--quiet", folder], check=True, timeout=60)
    selection = select_files(root, required=["train.py", "generated.py"])
    assert sorted(file.path for file in selection.files) == sorted(sent)
    assert {reason: sorted(paths) for reason, paths in selection.left_out.items()} == left_out


def test_nothing_is_sent_through_a_linked_folder(tmp_path: Path) -> None:
    write(tmp_path, {"shared/model.py": "", "project/train.py": ""})
    (tmp_path / "project" / "library").symlink_to("../shared")
    selection = select_files(tmp_path / "project", required=["train.py", "library/model.py"])
    assert sorted(file.path for file in selection.files) == ["library", "train.py"]


def test_a_gitignore_without_git_is_an_error(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(LaunchError, match="needs the program `git`"):
        select_files(write(tmp_path, {".gitignore": "x"}))


def test_a_newer_file_is_kept_even_if_the_hosts_clock_is_behind() -> None:
    local = FileInfo("model.keras", 1, 1000 * 10**9, 0o644)
    remote = FileInfo("model.keras", 2, 500 * 10**9, 0o644)
    assert not may_replace(local, ExistingFile(remote, age_seconds=10), now=1100)
    assert may_replace(local, ExistingFile(remote, age_seconds=600), now=1100)
    assert may_replace(local, ExistingFile(remote), now=1100)
    assert not may_replace(local, ExistingFile(None), now=1100)


@pytest.mark.parametrize("on_host", ["nothing", "edit", "move"])
def test_an_older_file_replaces_only_an_untouched_copy(on_host: str, tmp_path: Path) -> None:
    try:
        os.setxattr(tmp_path, "user.test", b"")
    except OSError:
        pytest.skip("The file system has no extended attributes.")
    for name in ("config.json", "other.json"):
        file = FileInfo(name, 3, 2000 * 10**9, 0o644)
        FileReceiver().write(WriteFile(str(tmp_path), file, b"new", is_first=True, is_last=True))
    if on_host == "edit":
        (tmp_path / "config.json").write_text("own")
    elif on_host == "move":
        (tmp_path / "other.json").replace(tmp_path / "config.json")
    older = FileInfo("config.json", 3, 1000 * 10**9, 0o644)
    existing = existing_file(str(tmp_path), "config.json")
    assert may_replace(older, existing, time.time()) == (on_host == "nothing")


def test_the_project_is_the_current_directory_unless_that_is_the_home(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    sources = {
        "pkg/__init__.py": "",
        "pkg/sub/train.py": "import json, top\nfrom .. import model",
        "pkg/model.py": "from pkg.layers import Dense",
        "pkg/layers.py": "def broken(:",
        "top.py": "",
    }
    monkeypatch.chdir(write(tmp_path, {**sources, "unused.py": ""}))
    project = Project.of(["-m", "pkg.sub.train"], "")
    assert project.root == tmp_path and project.imported_files() == sorted(sources)
    moved = Project.of([str(tmp_path / "pkg/model.py"), "--flag"], "~/job")
    assert moved.remote_command == ["./pkg/model.py", "--flag"]
    monkeypatch.setenv("HOME", str(tmp_path))
    assert Project.of(["pkg/model.py"], "").root == tmp_path / "pkg"
    with pytest.raises(LaunchError, match="needs a folder of its own"):
        Project.of(["top.py"], "").check_copyable()


SCRIPT = """
import hashlib, subprocess
import helper
data = hashlib.sha256(open("link/numbers", "rb").read()).hexdigest()
print("found", helper.VALUE, data, subprocess.check_output("./tool").decode().strip())
"""


def test_copy_sends_the_project_and_keeps_newer_files(hosts: SshHosts, tmp_path: Path) -> None:
    files = {
        "scripts/train.py": SCRIPT,
        "scripts/helper.py": "VALUE = 7",
        "data/numbers": "0123456789" * 250_000,
        "tool": "#!/bin/sh\necho works",
        "model.keras": "old",
        "config.yaml": "first",
        "blocked/file": "",
        ".env": "TOKEN=1",
    }
    local = write(tmp_path / "local", files)
    (local / "link").symlink_to("data")
    (local / "tool").chmod(0o755)
    remote = write(tmp_path / "remote", {"blocked": "a file", "uncommitted.py": "mine"})
    listed = f"--hosts={hosts.addresses[0]},{hosts.addresses[1]}"

    def launch() -> SshLaunch:
        return SshLaunch(
            hosts, local, "", listed, "--copy", f"--workdir={remote}", "scripts/train.py"
        )

    job = launch()
    assert job.wait() == 0, job.text
    results = [line.partition("] ")[2] for line in job.text.splitlines() if "found 7" in line]
    assert len(results) == 2 and results[0] == results[1] and results[0].endswith("works")
    assert f"--copy sends 8 files (2.5 MB) from {local}: data/numbers, " in job.text
    assert "(possible secrets): .env" in job.text and not (remote / ".env").exists()

    write(remote, {"model.keras": "trained", "tool": files["tool"]})
    write(local, {"config.yaml": "second"})
    job = launch()
    assert job.wait() == 0, job.text
    assert "keeps the host's newer model.keras, blocked/file\n" in job.text
    assert f"sends 1 file (0.0 MB) from {local}: config.yaml\n" in job.text

    write(remote, {"scripts/helper.py": "VALUE = 8"})
    os.utime(remote / "scripts/helper.py", (time.time() + 1,) * 2)
    job = launch()
    assert job.wait() == 2
    assert "different code: another version of scripts/helper.py" in job.text
    expected = {
        "model.keras": "trained",
        "config.yaml": "second",
        "scripts/helper.py": "VALUE = 8",
        "blocked": "a file",
        "uncommitted.py": "mine",
    }
    assert {name: (remote / name).read_text() for name in expected} == expected


@pytest.mark.parametrize(
    ("path", "target", "is_safe"),
    [
        ("runs/model.keras", "", True),
        ("latest", "runs/1", True),
        ("../model.keras", "", False),
        ("/model.keras", "", False),
        ("", "", False),
        ("latest", "runs/../..", False),
        ("latest", "/runs", False),
    ],
)
def test_no_result_leaves_its_folder(path: str, target: str, is_safe: bool) -> None:
    assert stays_inside(FileInfo(path, 0, 0, 0o644, target)) == is_safe


# Worker 0 is the chief until it is lost, then worker 1.
WRITES_RESULTS = """
    import json, os, signal, sys, time
    from pathlib import Path
    from tf_syncdist.cluster import departures
    index = json.loads(os.environ["TF_CONFIG"])["task"]["index"]
    Path("log.csv").write_text(f"worker {index}")
    if index == 0:
        # The agent, so that the launcher has to log in again.
        os.kill(os.getppid(), signal.SIGKILL)
        time.sleep(100)
    if index == 1:
        Path("out").mkdir()
        Path("out/model.keras").write_bytes(bytes(range(256)) * 50_000)
        Path("out/empty").touch()
        Path("out/backup-00000001-e314f3d2.npz").touch()
        Path("latest").symlink_to("out")
        Path("outside").symlink_to("..")
    if index == 2 and sys.argv[1:]:
        open(sys.argv[1])
    departures.record(step=5, is_chief=index == 1, chiefs=[1], missed_workers=[])
"""


@contextlib.contextmanager
def own_disks(hosts: SshHosts, project: Path) -> Iterator[str]:
    """Gives hosts 1 to 3 an empty project folder each, and yields the flag that lists them."""
    with contextlib.ExitStack() as mounts:
        for host in (1, 2, 3):
            disk = Path(tempfile.mkdtemp(dir=project.parent))
            mounts.enter_context(hosts.mounted(host, disk, project))
        yield f"--hosts={','.join(hosts.addresses[1:])}"


def test_the_files_of_all_chiefs_come_back(hosts: SshHosts, tmp_path: Path) -> None:
    project = write(tmp_path / "project", {"log.csv": "mine", "data": "unchanged"})
    with own_disks(hosts, project) as listed:
        job = SshLaunch(hosts, project, WRITES_RESULTS, listed, "--copy", "--detach", "script.py")
        assert job.wait() == 0, job.text
        log = project / "tf_syncdist_logs" / "tf_syncdist.log"
        wait_until(lambda: "exiting with status" in log.read_text(), 100)
    (results,) = (project / "tf_syncdist_results").iterdir()
    *_, last, end = log.read_text().splitlines()
    assert end.endswith("status 0") and last.endswith(f"the results are in {results}")
    assert f"fetching out/model.keras from {hosts.addresses[2]}: 13 MB" in log.read_text()
    assert "leads out of its folder: outside" in log.read_text()
    files = {str(p.relative_to(results)): p.read_bytes() for p in results.rglob("*") if p.is_file()}
    assert files == {
        "log.csv": b"worker 1",
        "out/model.keras": bytes(range(256)) * 50_000,
        "out/empty": b"",
        "former-chief-0/log.csv": b"worker 0",
    }
    assert os.readlink(results / "latest") == "out" and not (results / "outside").is_symlink()
    assert (project / "log.csv").read_text() == "mine"
    assert not any("results" in file.path for file in select_files(project).files)


def test_results_that_do_not_arrive_fail_the_job_unless_it_has_nofetch(
    hosts: SshHosts, tmp_path: Path
) -> None:
    project = write(tmp_path / "project", {"tf_syncdist_results": "not a folder"})
    with own_disks(hosts, project) as listed:
        job = SshLaunch(hosts, project, WRITES_RESULTS, listed, "--copy", "script.py")
        assert job.wait() == os.EX_IOERR, job.text
    assert re.search(f"could not fetch from {hosts.addresses[2]}:{project}: .*log.csv", job.text)
    with own_disks(hosts, project) as listed:
        flags = (listed, "--copy", "--nofetch", "script.py", "config.yaml")
        job = SshLaunch(hosts, project, WRITES_RESULTS, *flags)
        job.wait()
    assert "could not fetch" not in job.text and "chief_first" not in job.text
    assert f"a file is missing on {hosts.addresses[3]}. --copy sends" in job.text


def test_a_full_disk_is_named_and_leaves_no_partial_file(hosts: SshHosts, tmp_path: Path) -> None:
    local = write(tmp_path / "local", {"data": "x" * 3_000_000})
    (small := tmp_path / "small").mkdir()
    hosts.run(1, "mount", "-t", "tmpfs", "-o", "size=1500k", "none", small)
    try:
        flags = (f"--hosts={hosts.addresses[1]}", "--copy", f"--workdir={small}", "script.py")
        job = SshLaunch(hosts, local, "", *flags)
        assert job.wait() == 2
        assert "No space left on device: 'data'\n    fix: choose a disk with more" in job.text
        hosts.run(1, "sh", "-c", 'test -z "$(ls -A "$1" | grep -v script.py)"', "sh", small)
    finally:
        hosts.run(1, "umount", "--lazy", small)
