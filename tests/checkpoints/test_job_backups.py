"""Workers with separate or shared directories, on threads and without TensorFlow."""

import errno
import os
import shutil
import threading
from concurrent import futures

import numpy as np
import pytest

from tf_syncdist.checkpoints import backup_names
from tf_syncdist.checkpoints.backup_directory import BackupDirectory
from tf_syncdist.checkpoints.backup_matching import BackupOwner, CallIdentity
from tf_syncdist.checkpoints.checkpoint import Checkpoint
from tf_syncdist.checkpoints.directory_history import DirectoryHistory
from tf_syncdist.checkpoints.job_backups import JobBackups, TeamOfOne
from tf_syncdist.checkpoints.storage.fsspec_urls import FsspecStorage
from tf_syncdist.checkpoints.storage.patience import Patience, StorageLimits, is_transient
from tf_syncdist.checkpoints.storage.redaction import with_password_from
from tf_syncdist.errors import BackupError


class Member:
    """A worker's view of a team of threads."""

    def __init__(self, worker, barrier, board):
        self._worker, self._barrier, self._board = worker, barrier, board
        self.size = barrier.parties

    def _exchange(self, value):
        self._board[self._worker] = value
        self._barrier.wait(60)
        values = dict(sorted(self._board.items()))
        self._barrier.wait(60)
        return values

    def all_gather(self, value):
        return self._exchange(value)

    def broadcast(self, data):
        return next((own for own in self._exchange(data).values() if own is not None), None)


class Job:
    """One worker for each of `paths`, each on a host of its own."""

    def __init__(self, *paths, keep=1):
        self.warnings, self.workers, self._keep = [], {}, keep
        for worker, path in enumerate(paths):
            self.add(worker, path)

    def add(self, worker, path):
        directory = BackupDirectory(path, self._keep, self.warnings.append, worker=worker)
        self.workers[worker] = JobBackups(directory, worker, f"host{worker}", self.warnings.append)

    def _together(self, method):
        barrier, board = threading.Barrier(len(self.workers)), {}
        with futures.ThreadPoolExecutor(len(self.workers)) as pool:
            return {
                worker: pool.submit(method, backups, Member(worker, barrier, board))
                for worker, backups in self.workers.items()
            }

    def start(self):
        """Returns the epoch at which all workers resume."""
        found = [future.result() for future in self._together(JobBackups.start).values()]
        (epoch,) = {own.checkpoint.epoch if own else None for own in found}
        return epoch

    def errors_at_start(self):
        errors = [future.exception() for future in self._together(JobBackups.start).values()]
        assert all(isinstance(error, BackupError) for error in errors), errors
        return [str(error) for error in errors]

    def save(self, epoch):
        """Returns the workers that have written the checkpoint."""
        checkpoint = Checkpoint(epoch, variables=[("w", np.full(3, epoch))])
        plans = {w: future.result() for w, future in self._together(JobBackups.plan).items()}
        return [w for w, p in plans.items() if p.is_writer and self.workers[w].save(checkpoint, p)]

    def clear(self):
        for backups in self.workers.values():
            backups.clear()


def trained(*paths, epochs, keep=1):
    job = Job(*paths, keep=keep)
    for epoch in range((job.start() or 0) + 1, epochs + 1):
        job.save(epoch)
    return job


def checkpoints(path):
    return sorted(path.glob("*.npz"))


def truncate(file):
    file.write_bytes(file.read_bytes()[:-30])


def make_read_only(disk, monkeypatch):
    makedirs = os.makedirs

    def refuse(path, **options):
        if path == str(disk):
            raise OSError(errno.EROFS, os.strerror(errno.EROFS))
        makedirs(path, **options)

    monkeypatch.setattr(os, "makedirs", refuse)


@pytest.fixture
def disks(tmp_path):
    return [tmp_path / name for name in "abc"]


@pytest.mark.parametrize("lost", range(3))
def test_progress_survives_the_loss_of_any_disk(disks, lost):
    assert trained(*disks, epochs=2).save(3) == [0, 1, 2]
    shutil.rmtree(disks[lost])
    job = Job(*disks)
    assert job.start() == 3
    job.clear()
    assert not any(disk.exists() for disk in disks) and not job.warnings


def test_the_newest_checkpoint_of_any_host_wins(disks):
    job = trained(*disks, epochs=2)
    del job.workers[0], job.workers[1]
    job.save(3)
    job = Job(*disks)
    assert job.start() == 3
    job.save(4)
    assert len({file.name for disk in disks for file in checkpoints(disk)}) == 1


def test_hosts_that_share_a_directory_write_once(disks):
    shared, own, _ = disks
    job = trained(shared, own, shared, shared, epochs=0)
    assert job.save(1) == job.save(2) == [0, 1]
    del job.workers[0]
    assert job.save(3) == job.save(4) == [1, 2]
    job.clear()
    assert not shared.exists() and not own.exists() and not job.warnings


def test_a_worker_that_stood_in_for_a_straggler_cleans_up_after_its_late_write(tmp_path):
    job = trained(tmp_path / "a", tmp_path / "a", epochs=1)
    first, second = job.workers.values()
    late = second.plan(TeamOfOne(1))
    job.save(3)
    first.clear()
    second.save(Checkpoint(2), late)
    second.clear()
    assert not (tmp_path / "a").exists() and not job.warnings


def test_a_worker_that_joins_later_continues_the_training(disks):
    job = trained(*disks[:2], epochs=2)
    job.add(0, disks[2])
    job.add(2, disks[1])
    assert job.save(3) == [0, 1]
    assert Job(disks[2], disks[0]).start() == 3
    job.clear()
    assert not checkpoints(disks[1]) and not checkpoints(disks[2])


def test_the_search_does_not_depend_on_a_worker_that_is_catching_up(tmp_path):
    class WithoutWaiting(Member):
        def all_gather(self, value):
            values = super().all_gather(value)
            # Worker 0 is in time only for the first collective, which gathers the roster.
            self.calls = getattr(self, "calls", 0) + 1
            return values if self.calls == 1 else {1: values[1]}

    trained(tmp_path, epochs=2)
    barrier, board = threading.Barrier(2), {}

    def start(worker):
        backups = JobBackups(BackupDirectory(tmp_path, 1), worker, "host", pytest.fail)
        return backups.start(WithoutWaiting(worker, barrier, board), is_catching_up=worker == 0)

    with futures.ThreadPoolExecutor(2) as pool:
        assert [found.checkpoint.epoch for found in pool.map(start, range(2))] == [2, 2]


def test_a_full_disk_costs_only_backups_that_are_set_aside(tmp_path, monkeypatch):
    trained(tmp_path, epochs=1)
    (old,) = checkpoints(tmp_path)
    old.with_name(f"{old.name}.aside").touch()
    job, replace = Job(tmp_path), os.replace

    def replace_if_there_is_room(source, target):
        if old.exists():
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        replace(source, target)

    assert job.start() is None and old.exists()
    monkeypatch.setattr(os, "replace", replace_if_there_is_room)
    job.save(7)
    assert f"deleting {old}" in job.warnings[-1] and len(os.listdir(tmp_path)) == 1
    assert Job(tmp_path).start() == 7


def test_a_restarted_chief_does_not_report_the_jobs_own_checkpoints(tmp_path):
    job = trained(tmp_path, tmp_path, epochs=2)
    job.add(0, tmp_path)
    chief = job.workers[0]
    chief.join_late()
    plan = job._together(JobBackups.plan)[0].result()
    # The job passes that checkpoint while the chief is catching up.
    del job.workers[0]
    for epoch in (4, 5):
        job.save(epoch)
    assert chief.save(Checkpoint(3, variables=[("w", np.full(3, 3))]), plan)
    assert not job.warnings


def test_a_newer_checkpoint_on_a_host_that_joins_late_is_reported_and_kept(disks):
    job = trained(*disks[:2], epochs=2)
    del job.workers[0]
    for epoch in range(3, 7):
        job.save(epoch)
    (newer,) = checkpoints(disks[1])
    # An elastic job starts without waiting for all hosts.
    job = Job(disks[0])
    assert job.start() == 2
    job.add(1, disks[1])
    job.workers[1].join_late()
    for epoch in range(3, 9):
        job.save(epoch)
    (warning,) = job.warnings
    assert f"{newer} is newer than" in warning
    job.clear()
    assert checkpoints(disks[1]) == [newer] and f"{newer} is kept" in job.warnings[-1]


def test_a_damaged_copy_is_replaced_by_that_of_another_host(disks):
    trained(*disks, epochs=2)
    truncate(checkpoints(disks[0])[0])
    job = Job(*disks)
    assert job.start() == 2
    assert "cannot be read" in job.warnings[0]


def test_a_damaged_checkpoint_is_skipped_and_kept_by_all_later_runs(tmp_path):
    trained(tmp_path, epochs=3, keep=2)
    damaged = checkpoints(tmp_path)[-1]
    truncate(damaged)
    job = Job(tmp_path, keep=2)
    assert job.start() == 2
    assert f"{damaged} cannot be read" in job.warnings[0]
    job.save(3)
    job = trained(tmp_path, epochs=6, keep=2)
    assert len(checkpoints(tmp_path)) == 3
    job.clear()
    assert checkpoints(tmp_path) == [damaged]
    assert f"{damaged} is kept" in job.warnings[-1]
    assert "no valid older one" in Job(tmp_path).errors_at_start()[0]


def test_a_damaged_checkpoint_that_the_user_has_replaced_is_an_ordinary_one(tmp_path):
    trained(tmp_path, epochs=3, keep=2)
    newest = checkpoints(tmp_path)[-1]
    intact = newest.read_bytes()
    truncate(newest)
    assert Job(tmp_path).start() == 2
    newest.write_bytes(intact)
    job = Job(tmp_path)
    assert job.start() == 3
    job.clear()
    assert not tmp_path.exists() and not job.warnings


def test_a_backup_of_keras_own_callback_is_reported_and_kept(tmp_path):
    (tmp_path / "latest.weights.h5").touch()
    job = trained(tmp_path, epochs=1)
    job.clear()
    (warning,) = job.warnings
    assert "Keras' own callback" in warning and os.listdir(tmp_path) == ["latest.weights.h5"]


def test_checkpoints_that_a_read_only_host_keeps_are_reported_at_the_end(disks, monkeypatch):
    trained(*disks, epochs=1)
    make_read_only(disks[1], monkeypatch)
    job = trained(*disks, epochs=2)
    job.clear()
    assert f"{disks[1]} could not be deleted" in job.warnings[-1]


def test_an_inaccessible_checkpoint_is_not_taken_for_a_damaged_one(tmp_path):
    trained(tmp_path, epochs=3, keep=2)
    newest = checkpoints(tmp_path)[-1]
    newest.unlink()
    newest.symlink_to(tmp_path / "unmounted")
    assert "when the file is accessible" in Job(tmp_path).errors_at_start()[0]


def test_one_host_that_cannot_list_stops_all_workers(disks):
    disks[1].touch()
    job = Job(disks[0], disks[1] / "backups")
    first, second = job.errors_at_start()
    assert not job.warnings
    assert first == f"On worker 1: {second}" and second.startswith("Cannot list")


def test_only_the_first_host_must_be_able_to_write(disks, monkeypatch):
    make_read_only(disks[1], monkeypatch)
    job = trained(*disks, epochs=0)
    assert job.save(1) == [0, 2]
    (warning,) = job.warnings
    assert "worker 1 cannot write backups" in warning
    assert all("Read-only" in error for error in Job(*disks[1:]).errors_at_start())


def test_a_mount_that_appears_late_keeps_its_checkpoint(disks):
    mount, hidden, _ = disks
    trained(hidden, epochs=30)
    job = trained(mount, epochs=1)
    shutil.rmtree(mount)
    hidden.rename(mount)
    job.save(2)
    job.save(3)
    (warning,) = job.warnings
    assert "a backup of another training" in warning
    assert trained(mount, epochs=0).workers[0].saved == str(checkpoints(mount)[-1])
    assert Job(mount).start() == 30


def test_a_directory_of_an_earlier_release_resumes_and_is_cleaned_up(tmp_path):
    for number in (7, 8, 9):
        with open(tmp_path / f"backup-{number:08d}.npz", "wb") as file:
            Checkpoint(number + 1).write(file)
    job = Job(tmp_path, keep=3)
    assert job.start() == 10
    job.save(11)
    assert sorted(os.listdir(tmp_path)) == [f"backup-{n:08d}.npz" for n in (8, 9, 10)]
    job = trained(tmp_path, epochs=12, keep=3)
    job.clear()
    assert not tmp_path.exists() and not job.warnings


def test_names_that_only_resemble_a_checkpoint_are_ignored():
    files = ["backup-00000001-00000000.npz", "backup-1.npz", "backup-00000001.npz.bak"]
    assert backup_names.checkpoints_in(files) == []


@pytest.mark.parametrize(("status", "is_retried"), [(403, False), (404, False), (503, True)])
def test_an_http_error_of_a_client_library_is_retried_only_if_it_may_pass(
    status, is_retried, monkeypatch
):
    def fail(url, **options):
        cause = Exception()
        cause.status_code = status
        raise RuntimeError("Failed to upload block") from cause

    monkeypatch.setattr(pytest.importorskip("fsspec").core, "url_to_fs", fail)
    # Even a 404 must not look like an empty directory.
    with pytest.raises(OSError) as error:
        FsspecStorage("memory://backups").names()
    assert is_transient(error.value) == is_retried


def test_a_call_that_hangs_fails_at_its_deadline_and_threads_do_not_pile_up():
    released, calls = threading.Event(), []
    patience = Patience(StorageLimits(seconds=0.01), on_retry=pytest.fail)
    try:
        for _ in range(5):
            with pytest.raises(TimeoutError):
                patience.call(lambda: (calls.append(1), released.wait(60)))
    finally:
        released.set()
    assert len(calls) <= 3


def test_a_retry_raises_if_the_first_attempt_has_completed_its_backup(tmp_path):
    def call(statements, history):
        directory = BackupDirectory(tmp_path, 1, print)
        return JobBackups(
            directory, 0, "host", print, BackupOwner(CallIdentity(statements)), history
        )

    team, retry = TeamOfOne(0), call(2, DirectoryHistory())
    retry.start(team)
    retry.save(Checkpoint(7, owner=retry.owner), retry.plan(team))
    history = DirectoryHistory()
    found = call(1, history).start(team)
    # While the first attempt has not completed, the retry resumes it.
    assert call(2, history).start(team).checkpoint.epoch == 7
    history.closed.add(found.name.training)
    with pytest.raises(BackupError, match="would repeat the training"):
        call(2, history).start(team)


def test_a_stored_url_regains_only_the_password_of_its_own_host():
    known = "ftp://me:secret@host/a"
    assert with_password_from(known, "ftp://me:***@host/b") == "ftp://me:secret@host/b"
    for other in ("ftp://me:***@host2/b", "ftp://you:***@host/b", "local/b"):
        assert with_password_from(known, other) == other


def test_a_dropped_connection_is_replaced_and_its_password_is_not_shown():
    fsspec = pytest.importorskip("fsspec")
    url, connections, messages = "dropping://me:se@cret@host/backups", [], []

    class Dropping(fsspec.AbstractFileSystem):
        def ls(self, path, detail):
            connections.append(self)
            if self is connections[0]:
                raise ConnectionError(f"{url} is closed")
            return ["file"]

    fsspec.register_implementation("dropping", Dropping, clobber=True)
    directory = BackupDirectory(url, 1, messages.append, StorageLimits(pauses=(0.0,)))
    assert directory.files() == directory.files() == ["file"]
    assert connections[1] is connections[2]
    (message,) = messages
    assert message.count("//me:***@host") == 2 and "cret" not in message
    with pytest.raises(OSError) as unsupported:
        FsspecStorage(url).delete("file")
    assert not is_transient(unsupported.value)


@pytest.mark.parametrize("saves_of_first", [1, 3])
def test_a_second_job_on_other_hosts_is_noticed(tmp_path, saves_of_first):
    first, second = trained(tmp_path, epochs=2), Job(tmp_path)
    second.start()
    for epoch in range(3, 7):
        for _ in range(saves_of_first):
            first.save(epoch)
        second.save(epoch)
    (warning,) = second.warnings
    assert "another job is using" in warning


def test_the_claim_of_a_killed_worker_is_deleted_beside_kept_checkpoints(disks):
    job = trained(*disks, epochs=1)
    job.add(1, disks[1])
    job.save(2)
    assert len(list(disks[1].glob("*.claim"))) == 2
    job.workers[1].delete_lost_claims()
    job.workers[1].close()
    assert [file.suffix for file in disks[1].iterdir()] == [".npz"]


def partial_file(path, name, worker):
    (file := path / f"{name}.{worker}-1f.unfinished").write_bytes(b"half")
    return file


def test_a_partial_file_goes_before_the_next_write_or_when_its_writer_restarts(tmp_path):
    job = trained(tmp_path, tmp_path, epochs=1)
    name = job.workers[0].newest_name
    older, own, of_peer = (
        partial_file(tmp_path, *each)
        for each in ((name, 1), (name.successor, 0), (name.successor, 1))
    )
    job.add(0, tmp_path)
    job.workers[0].join_late()
    assert older.exists() and of_peer.exists() and not own.exists()
    job.save(2)
    assert of_peer.exists() and not older.exists()


def test_a_training_outlives_the_workers_that_began_it(tmp_path):
    job = trained(tmp_path, tmp_path, epochs=2)
    for worker in range(2):
        job.add(worker, tmp_path)
        job.workers[worker].join_late()
        job.workers[worker].inherit(*job.workers[1 - worker].newest_name)
    job.save(3)
    assert len(checkpoints(tmp_path)) == 1 and not job.warnings
    assert Job(tmp_path).start() == 3


def save_alone(backups, epoch, is_named=False):
    plan = backups.plan_alone(is_named, has_earlier=True)
    return plan is not None and bool(backups.save(Checkpoint(epoch), plan))


def test_workers_that_give_up_write_once_and_spare_a_checkpoint_of_the_same_step(tmp_path):
    job = trained(tmp_path, tmp_path, tmp_path, epochs=1)
    assert not save_alone(job.workers[1], 1, is_named=True)
    assert [save_alone(job.workers[worker], 2) for worker in (1, 2)] == [True, False]
    assert len(checkpoints(tmp_path)) == 1 and Job(tmp_path).start() == 2


@pytest.mark.parametrize("when", ["before a save", "after a save", "after the end"])
def test_a_worker_that_is_cut_off_does_not_displace_the_progress_of_the_job(when, tmp_path):
    job = trained(tmp_path, tmp_path, epochs=1)
    cut_off = job.workers.pop(1)
    if when == "before a save":
        assert save_alone(cut_off, 2)
    job.save(5)
    if when == "after the end":
        job.clear()
    if when != "before a save":
        assert not save_alone(cut_off, 2)
    assert Job(tmp_path).start() == (None if when == "after the end" else 5)


@pytest.mark.parametrize("copy", ["equal", "shared", "different", "damaged", "missing"])
def test_a_checkpoint_is_sent_only_if_a_host_lacks_an_equal_copy(tmp_path, monkeypatch, copy):
    paths = [tmp_path / "a", tmp_path / ("a" if copy == "shared" else "b")]
    trained(*paths, epochs=1)
    (file,) = checkpoints(paths[1])
    if copy == "different":
        trained(tmp_path / "other", epochs=2)
        file.write_bytes(checkpoints(tmp_path / "other")[0].read_bytes())
    elif copy == "damaged":
        truncate(file)
    elif copy == "missing":
        file.unlink()
    sent, broadcast = [], Member.broadcast
    monkeypatch.setattr(Member, "broadcast", lambda m, v: sent.append(v) or broadcast(m, v))
    assert Job(*paths).start() == 1
    assert any(isinstance(value, bytes) for value in sent) == (copy not in ("equal", "shared"))
