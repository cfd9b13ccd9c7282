"""Runs a job's storage calls again and again, with a fault in each system call in turn.

Usage: storage_faults.py MOUNT BEGINNING DIRECTORY. Prints one JSON object for each run.

Each run is a forked process that starts, saves twice and cleans up. The faults are injected below
the package, into the functions of `os` and into file objects. A kill also discards what has not
been synced, like a power failure.
"""

import contextlib
import errno
import io
import json
import os
import shutil
import signal
import stat
import sys
from pathlib import Path

import numpy as np

from tf_syncdist.checkpoints.backup_directory import BackupDirectory
from tf_syncdist.checkpoints.checkpoint import Checkpoint
from tf_syncdist.checkpoints.job_backups import JobBackups, TeamOfOne
from tf_syncdist.checkpoints.storage import fsspec_urls, local, locations
from tf_syncdist.checkpoints.storage.patience import StorageLimits
from tf_syncdist.errors import BackupError

MOUNT, BEGINNING, ROOT = sys.argv[1], sys.argv[2], Path(sys.argv[3])
FAULTS = ("transient", "transient after effect", "denied", "outage", "kill")
SYSTEM_CALLS = ("stat", "listdir", "mkdir", "open", "fsync", "replace", "remove", "rmdir")
# Appears after the start, like the files of a late mount.
FOREIGN = "backup-00000000-0000abcd.npz"
ALONE = TeamOfOne(0)


def checkpoint(epoch):
    return Checkpoint(epoch, variables=[("w", np.full(5000, epoch, "float32"))])


def use_object_store():
    """Sends all calls through fsspec to a store that keeps the part of an upload that arrived."""
    import fsspec

    class Objects(fsspec.AbstractFileSystem):
        def ls(self, path, detail):
            return os.listdir(ROOT / path)

        def size(self, path):
            return os.stat(ROOT / path).st_size

        def cat_file(self, path):
            with local.open(ROOT / path, "rb") as file:
                return file.read()

        def open(self, path, mode):
            with contextlib.suppress(FileExistsError):
                make_directory((ROOT / path).parent)
            return local.open(ROOT / path, mode)

        def rm_file(self, path):
            os.remove(ROOT / path)

    make_directory, local.open = os.mkdir, open
    fsspec.register_implementation("objects", Objects)
    locations.storage_at = lambda path: fsspec_urls.FsspecStorage(f"objects://{path.name}")


def backups_in(path, warn=lambda _: None, keep=1):
    directory = BackupDirectory(path, keep, warn, StorageLimits(pauses=(0.0, 0.0)))
    return JobBackups(directory, 0, "", warn)


class Faults:
    """Counts system calls, and lets the one with the number `target` fail."""

    def __init__(self, fault, target, log):
        self.fault, self.target, self.log = fault, target, log
        self.count = 0
        # By inode, the files that a power failure would truncate.
        self.unsynced = {}
        # The renames that it would undo.
        self.renames = []

    def call(self, name, action, partial_action=lambda: None):
        number, self.count = self.count, self.count + 1
        if self.fault is None:
            self.log("call", name)
        if number < self.target or (number > self.target and self.fault != "outage"):
            return action()
        if self.fault == "transient after effect":
            action()
        else:
            partial_action()
        if self.fault == "kill":
            self._lose_power()
            os.kill(os.getpid(), signal.SIGKILL)
        code = errno.EACCES if self.fault == "denied" else errno.EIO
        raise OSError(code, os.strerror(code))

    def _lose_power(self):
        for descriptor in self.unsynced.values():
            os.ftruncate(descriptor, os.fstat(descriptor).st_size // 2)
        for source, target in self.renames:
            os.rename(target, source)

    def install(self):
        faults = self

        class File(io.FileIO):
            def write(self, data):
                if MOUNT == "sequential" and self.tell() != os.fstat(self.fileno()).st_size:
                    raise OSError(errno.EINVAL, "a write must be at the end")
                if MOUNT != "objects":
                    faults.unsynced[os.fstat(self.fileno()).st_ino] = os.dup(self.fileno())
                write = super().write
                return faults.call(
                    "write", lambda: write(data), lambda: write(data[: len(data) // 2])
                )

            def readall(self):
                return faults.call("read", super().readall)

            def close(self):
                # NFS reports a failed write here.
                if not self.closed and self.writable():
                    try:
                        faults.call("close", lambda: None)
                    finally:
                        super().close()
                super().close()

        def open_file(path, mode, opener=None):
            file = File(path, mode, opener=opener or (lambda *args: os.open(*args, 0o600)))
            return io.BufferedReader(file) if "r" in mode else io.BufferedWriter(file)

        local.open = open_file
        for name in SYSTEM_CALLS:
            setattr(os, name, self._wrapped(name, getattr(os, name)))

    def _wrapped(self, name, function):
        def act(*args, **kwargs):
            if MOUNT == "sequential" and name == "replace":
                raise OSError(errno.ENOSYS, "no rename")
            if name == "fsync":
                return self._sync(os.fstat(*args))
            result = function(*args, **kwargs)
            if name == "replace":
                self.renames.append(args)
            return result

        return lambda *args, **kwargs: self.call(name, lambda: act(*args, **kwargs))

    def _sync(self, status):
        if not stat.S_ISDIR(status.st_mode):
            self.unsynced.pop(status.st_ino, None)
        elif MOUNT == "sequential":
            raise OSError(errno.EINVAL, "no fsync of a directory")
        else:
            self.renames.clear()


def job(path, faults, log):
    add_foreign = os.link
    faults.install()
    backups = backups_in(path, lambda text: log("warning", text))
    try:
        found = backups.start(ALONE)
    except BackupError as error:
        log("refused", str(error))
        return
    first = found.checkpoint.epoch if found else 0
    log("started", first)
    if BEGINNING == "resumed":
        add_foreign(ROOT / FOREIGN, path / FOREIGN)
    for epoch in (first + 1, first + 2):
        try:
            backups.save(checkpoint(epoch), backups.plan(ALONE))
            log("saved", epoch)
        except OSError as error:
            log("not saved", str(error))
    log("cleaning up", True)
    backups.clear()
    log("finished", True)


def run(fault, target):
    path = ROOT / "backups"
    shutil.rmtree(path, ignore_errors=True)
    if BEGINNING == "resumed":
        shutil.copytree(ROOT / "earlier", path)
    reader, writer = os.pipe()

    def log(event, value):
        os.write(writer, json.dumps([event, value]).encode() + b"\n")

    if (pid := os.fork()) == 0:
        status = 1
        try:
            job(path, Faults(fault, target, log), log)
            status = 0
        except Exception as error:
            log("crashed", repr(error))
        finally:
            os._exit(status)
    os.close(writer)
    outcome = {"fault": fault, "target": target}
    with open(reader) as events:
        for event, value in map(json.loads, events):
            outcome.setdefault(event, []).append(value)
    outcome["status"] = os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])
    outcome["has foreign"] = (path / FOREIGN).exists()
    (path / FOREIGN).unlink(missing_ok=True)
    # The storage works again, and the job is restarted.
    backups = backups_in(path)
    found = backups.start(ALONE)
    outcome["restarted"] = int(found.checkpoint.variables[0][1][-1]) if found else 0
    backups.clear()
    outcome["left"] = sorted(os.listdir(path)) if path.exists() else []
    print(json.dumps(outcome), flush=True)
    return outcome


os.fsync = lambda _: None
if MOUNT == "objects":
    use_object_store()
with open(ROOT / FOREIGN, "wb") as foreign:
    checkpoint(99).write(foreign)
earlier = backups_in(ROOT / "earlier", keep=2)
earlier.start(ALONE)
for done in (29, 30):
    earlier.save(checkpoint(done), earlier.plan(ALONE))
(ROOT / "earlier" / "backup-00000002.npz.1f.unfinished").write_bytes(b"half")

for number in range(len(run(None, sys.maxsize)["call"])):
    for kind in FAULTS:
        run(kind, number)
assert "tensorflow" not in sys.modules
