"""Which processes count as another job in a backup directory."""

import os
import subprocess
import sys

import pytest

from tf_syncdist.checkpoints.backup_directory import BackupDirectory
from tf_syncdist.checkpoints.directory_lock import DirectoryLock

WITH_LOADER = """
import os, sys
from tf_syncdist.checkpoints.backup_directory import BackupDirectory
from tf_syncdist.checkpoints.directory_lock import DirectoryLock
DirectoryLock(BackupDirectory(sys.argv[1], 1), 7).hold()
if not os.fork():
    print("forked", flush=True)
sys.stdin.read()
"""


@pytest.fixture
def lock_of(tmp_path, request):
    def create(job):
        lock = DirectoryLock(BackupDirectory(tmp_path, 1), job)
        request.addfinalizer(lock.release)
        return lock

    return create


@pytest.mark.parametrize("other", [6, 8, 2**63 - 1, None])
def test_only_the_workers_of_one_job_share_a_directory(tmp_path, lock_of, other):
    assert lock_of(7).acquire(0, pytest.fail) == ""
    assert os.listdir(tmp_path) == []
    assert f"process {os.getpid()}" in lock_of(other).acquire(0, print)
    assert lock_of(7).acquire(0, pytest.fail) == ""


def test_a_requeued_job_waits_for_its_predecessor(lock_of):
    previous = lock_of(7)
    previous.hold()
    assert lock_of(8).acquire(60, lambda _: previous.release()) == ""


@pytest.mark.timeout(120)
def test_the_orphan_of_a_killed_worker_holds_no_lock(tmp_path, lock_of):
    command = [sys.executable, "-c", WITH_LOADER, str(tmp_path)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as worker:
        assert worker.stdout.readline() == b"forked\n"
        assert f"process {worker.pid}" in lock_of(8).acquire(0, print)
        worker.kill()
        worker.wait()
        assert lock_of(8).acquire(0, pytest.fail) == ""
