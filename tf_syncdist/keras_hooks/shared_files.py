"""Lets worker 0 alone write the files that callbacks of several workers name.

Most programs give every worker the same callbacks. A file that worker 0's callbacks write too is
left to it; a path that only this worker has is its own. The callbacks themselves are called as
ever, so what they remember and decide is the same on every worker.
"""

import contextlib
import dataclasses
import functools
import os
import platform
import re
import sys
import tempfile
from collections.abc import Callable, Iterable, Iterator
from pathlib import Path
from typing import Any, Protocol

import keras
import tensorflow as tf

from tf_syncdist.errors import (
    AggregatorUnreachableError,
    ServiceError,
    SyncDistError,
    WaitTimeoutError,
)
from tf_syncdist.hashing import stable_hash
from tf_syncdist.keras_hooks.script_checks import time_stamps
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.tf_internals import overriding, saving_adapter
from tf_syncdist.transport.collectives.description import Collective, Yields
from tf_syncdist.transport.session.session import Session
from tf_syncdist.worker.fit_lifecycle import Fit
from tf_syncdist.worker.membership import say

# File systems that several machines mount from one source. What is not known to be one of them
# counts as a machine's own, so that nothing that a program asks for is left out.
_NETWORK = set(
    "afs beegfs ceph cifs gfs2 glusterfs gpfs lustre nfs nfs4 ocfs2 orangefs panfs smb3 "
    "wekafs".split()
)
# Of those that programs provide, all but these are remote storage.
_LOCAL_FUSE = {"encfs", "fuse-overlayfs", "gocryptfs", "lxcfs", "mergerfs", "portal"}
_ESCAPED = re.compile(r"\\([0-7]{3})")


def identity(path: str, mounts: Iterable[str], machine: str) -> str:
    """Returns a name that two paths have in common if they are one place in one file system.

    The path has no symbolic links, no other machine has the name of this one, and its mounts are
    those of `/proc/self/mountinfo`.
    """
    found, longest = f"{machine}:{path}", 0
    for line in mounts:
        place, _, origin = line.partition(" - ")
        kind, source = origin.split()[:2]
        _, _, device, root, point, *_ = map(_plain, place.split())
        # Of several on one directory the last one hides the others.
        if os.path.commonpath([point, path]) == point and len(point) >= longest:
            longest = len(point)
            inside = os.path.join(root, os.path.relpath(path, point))
            of_all = f"{_plain(source)}/{inside}"
            of_machine = f"{machine}:{device}:{os.path.normpath(inside)}"
            found = os.path.normpath(of_all) if _is_network(kind) else of_machine
    return found


def _is_network(kind: str) -> bool:
    """Returns whether other machines may mount the same."""
    kind, _, program = kind.partition(".")
    return kind in _NETWORK or (kind == "fuse" and program not in _LOCAL_FUSE)


def file_identity(path: str | os.PathLike[str]) -> str:
    """Returns a name that two paths, on whatever workers, have in common if they are one file.

    A path of another scheme, such as "gs://bucket/file", is the same place everywhere.
    """
    path = os.fspath(path)
    if "://" in path and not path.startswith("file://"):
        return path.rstrip("/")
    path = os.path.realpath(path.removeprefix("file://"))
    try:
        mounts = Path("/proc/self/mountinfo").read_text("utf-8", "surrogateescape").splitlines()
        machine = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    except OSError:
        mounts, machine = [], platform.node()
    return identity(path, mounts, machine)


def _plain(escaped: str) -> str:
    return _ESCAPED.sub(lambda match: chr(int(match[1], 8)), escaped)


_PATHS = {
    keras.callbacks.ModelCheckpoint: "filepath",
    keras.callbacks.CSVLogger: "filename",
    keras.callbacks.TensorBoard: "log_dir",
    keras.callbacks.BackupAndRestore: "backup_dir",
}

# What the leader announces about each `fit`, in this order. A restarted worker finds the
# announcements of the last two calls in the job state.
_VERDICT, _FILES, _SETTINGS, _FILES_COMPLETE = range(4)
_ANNOUNCEMENT = Collective("announcement of the chief", pb.WAIT_FOR_ALL, is_ordered=True, pinned=8)
# The chief may lack the callback that writes the file.
_FILE_WRITTEN = Collective("written file", pb.WAIT_FOR_LOWEST, Yields.FIRST)


class CallbackOutput(Protocol):
    """Can write the files of a `fit` in place of a leader that is lost or late."""

    @property
    def has_missed_epochs(self) -> bool: ...

    def share(self, silenced: list, reused: list) -> None:
        """Records the callbacks whose files the leader writes, and those of earlier calls too."""

    def write_for_chief(self, chief: int) -> None: ...


class SharedFiles:
    """Finds out which files the leader of a `fit` writes, which is normally worker 0.

    Unless the job is synchronous (`waits`), a worker waits for that only in the first `fit`.
    """

    def __init__(self, session: Session, waits: bool) -> None:
        self._session, self._waits = session, waits
        self._worker = session.config.worker
        # The fingerprints of all files that a leader has announced to this worker.
        self._of_chief: set[int] = set()

    def _announces(self, fit: Fit) -> bool:
        # A worker that rejoins does not know the leader, and waits for worker 0.
        return self._worker in (0, fit.leader)

    @contextlib.contextmanager
    def fitting(
        self, fit: Fit, callbacks: Any, count_steps: Callable[[], int], output: CallbackOutput
    ) -> Iterator[None]:
        """Keeps callbacks from writing the leader's files, and waits until those are complete."""
        files, announces = _files_of(callbacks), self._announces(fit)
        reused = [callback for callback, file in files if self._waits and file in self._of_chief]
        paths = [path for _, path in _paths_of(callbacks)]
        own = [file for _, file in files] + time_stamps.fingerprints(paths)
        of_leader = self._files_of_leader(fit, own)
        if not announces and (warning := time_stamps.warning_for(paths, of_leader)):
            say(warning)
        is_writer = announces or self._session.chief == self._worker
        quiet = [callback for callback, file in files if file in of_leader and not is_writer]
        output.share(quiet, reused)
        try:
            with _left_out(quiet, callbacks), contextlib.ExitStack() as stack:
                for callback, file in files if self._waits else ():
                    if is_writer or (callback in quiet and _may_be_read(callback, callbacks)):
                        wait = functools.partial(self._await_file, (fit.number, file), count_steps)
                        stack.enter_context(_after_each_write(callback, wait))
                yield
        except Exception:
            if announces and self._waits:
                # The script may catch the exception, and the other workers wait.
                with contextlib.suppress(SyncDistError):
                    self._announce(fit, _FILES_COMPLETE)
            raise
        if not (self._waits and (announces or quiet)):
            return
        are_complete = not output.has_missed_epochs if announces else None
        # Training is complete, whatever happens to the job now.
        with contextlib.suppress(AggregatorUnreachableError, ServiceError, WaitTimeoutError):
            are_complete = self._announce(fit, _FILES_COMPLETE, are_complete)
        fit.is_staggered |= not are_complete
        if quiet and not are_complete:
            output.write_for_chief(fit.leader)

    def _files_of_leader(self, fit: Fit, own: list[int]) -> set[int]:
        """Returns the announced files; without an announcement, those of earlier calls."""
        if self._announces(fit):
            self._announce(fit, _FILES, own)
            # Worker 0 writes the same files when it restores this call.
            self._of_chief.update(own if self._worker else ())
        elif own and (self._waits or fit.number == 1 or self._is_announced(fit, _FILES)):
            if (found := self._announce(fit, _FILES)) is not None:
                self._of_chief.update(found)
                return set(found)
        return self._of_chief

    def known(self, callbacks: Any) -> list[int]:
        """Returns the fingerprints of the files that this worker or a leader writes."""
        return sorted(self._of_chief.union(file for _, file in _files_of(callbacks)))

    def share_as_in(self, known: list[int], callbacks: Any, output: CallbackOutput) -> None:
        """Like `fitting`, for a call that the job has completed; `known` is from a peer."""
        shared = [(callback, file) for callback, file in _files_of(callbacks) if file in known]
        reused = [callback for callback, file in shared if file in self._of_chief]
        output.share([callback for callback, _ in shared], reused)
        self._of_chief.update(file for _, file in shared)

    def await_restored(self, fit: Fit, count_steps: Callable[[], int]) -> None:
        """Waits until the chief has written the files of a call that all workers restore."""
        self._await_file((fit.number, 0), count_steps)

    def _await_file(self, key: tuple[int, int], count_steps: Callable[[], int]) -> None:
        """Waits until the chief has written a file after the current step. The chief reports it."""
        step = count_steps()
        self._session.collectives.barrier(_FILE_WRITTEN.at(step, *key, step))

    def testing(self, callbacks: Any) -> contextlib.AbstractContextManager[None]:
        """As `fitting`, for evaluate and predict: any worker may call them, so nobody is asked."""
        files = _files_of(callbacks) if self._of_chief else []
        return _left_out([c for c, file in files if file in self._of_chief], callbacks)

    def settings_of_leader(self, fit: Fit, own: bytes) -> bytes:
        """Returns the settings with which the leader begins a `fit`; none if they are unknown."""
        if fit.start.is_late and not self._is_announced(fit, _SETTINGS):
            return b""
        return self._announce(fit, _SETTINGS, own if self._announces(fit) else None) or b""

    def verdict_of_leader(self, fit: Fit, own: Callable[[], tuple]) -> tuple:
        """Returns how the leader divides the steps of a `fit`, or else the result of `own`."""
        if fit.start.is_late and not self._is_announced(fit, _VERDICT):
            return own()
        is_own = self._announces(fit) and not fit.start.is_late
        return self._announce(fit, _VERDICT, tuple(own()) if is_own else None) or own()

    def _announce(self, fit: Fit, topic: int, value: Any = None) -> Any:
        """Returns the leader's value, or `None` if the leader is lost or has skipped the topic."""
        collective = dataclasses.replace(_ANNOUNCEMENT, among=[fit.leader])
        return self._session.collectives.broadcast(collective.at(None, fit.number, topic), value)

    def _is_announced(self, fit: Fit, topic: int) -> bool:
        return self._session.collectives.has_result(_ANNOUNCEMENT.at(None, fit.number, topic))


def without_output(callbacks: Any) -> contextlib.AbstractContextManager[None]:
    """Keeps the callbacks of a restored `fit` from overwriting the files of the original one."""
    return _left_out([callback for callback, _ in _files_of(callbacks)], callbacks)


def each_callback(callbacks: Any) -> Iterator[keras.callbacks.Callback]:
    """Yields callbacks one by one; lists of them may stand in others."""
    for callback in tf.nest.flatten(callbacks or []):
        if isinstance(callback, keras.callbacks.CallbackList):
            yield from each_callback(callback.callbacks)
        else:
            yield callback


def _files_of(callbacks: Any) -> list[tuple[keras.callbacks.Callback, int]]:
    """Returns the callbacks that write a file, with a fingerprint of that."""
    return [(each, stable_hash([file_identity(path)])) for each, path in _paths_of(callbacks)]


def _paths_of(callbacks: Any) -> list[tuple[keras.callbacks.Callback, str]]:
    return [
        (callback, os.fspath(getattr(callback, attribute)))
        for callback in each_callback(callbacks)
        for kind, attribute in _PATHS.items()
        if isinstance(callback, kind) and getattr(callback, attribute, None)
    ]


def _may_be_read(writer: keras.callbacks.Callback, callbacks: Any) -> bool:
    """Returns whether the program's own code runs in a callback that follows `writer`."""
    ordered = list(each_callback(callbacks))
    return any(
        isinstance(callback, keras.callbacks.LambdaCallback)
        or not type(callback).__module__.startswith(("keras.", "tf_syncdist."))
        for callback in ordered[ordered.index(writer) + 1 :]
    )


def _after_each_write(
    callback: keras.callbacks.Callback, then: Callable[[], None]
) -> contextlib.AbstractContextManager:
    """Returns a context in which `then` is called after a callback has updated its file."""
    methods = (
        (keras.callbacks.ModelCheckpoint, saving_adapter.SAVE_CHECKPOINT),
        (keras.callbacks.CSVLogger, "on_epoch_end"),
    )
    name = next((name for kind, name in methods if isinstance(callback, kind)), None)
    if name is None:
        return contextlib.nullcontext()
    write = getattr(callback, name)

    def write_then(*args: Any, **kwargs: Any) -> None:
        write(*args, **kwargs)
        then()

    return overriding.changed(callback, {name: write_then})


@contextlib.contextmanager
def guarding_checkpoints(callbacks: Any, may_save: Callable[[bool], bool]) -> Iterator[None]:
    """Makes Keras' callbacks call `may_save(is_epoch_end)` before they write a checkpoint."""

    def guarded(save: Callable[..., None], is_epoch_end: bool, *args: Any, **kwargs: Any) -> None:
        if may_save(is_epoch_end):
            save(*args, **kwargs)

    savers = (keras.callbacks.ModelCheckpoint, keras.callbacks.BackupAndRestore)
    with contextlib.ExitStack() as stack:
        for callback in each_callback(callbacks):
            save = getattr(callback, saving_adapter.SAVE_CHECKPOINT, None)
            if isinstance(callback, savers) and save is not None:
                instead = functools.partial(guarded, save, callback.save_freq == "epoch")
                stack.enter_context(
                    overriding.changed(callback, {saving_adapter.SAVE_CHECKPOINT: instead})
                )
        yield


@contextlib.contextmanager
def _left_out(quiet: list[keras.callbacks.Callback], callbacks: Any) -> Iterator[None]:
    """Keeps some callbacks from writing for a while."""
    with contextlib.ExitStack() as stack:
        for callback in quiet:
            instead: dict[str, Any] = {}
            if isinstance(callback, keras.callbacks.ModelCheckpoint):
                decide = functools.partial(saving_adapter.decide_without_saving, callback)
                instead = {saving_adapter.SAVE_CHECKPOINT: decide}
            elif isinstance(callback, keras.callbacks.BackupAndRestore):
                instead = {"save_freq": sys.maxsize, "delete_checkpoint": False}
            elif isinstance(callback, keras.callbacks.CSVLogger):
                instead = _opens(callback, "on_train_begin", filename=os.devnull)
            elif isinstance(callback, keras.callbacks.TensorBoard):
                scratch = tempfile.TemporaryDirectory(
                    prefix="tf_syncdist-", ignore_cleanup_errors=True
                )
                folder = stack.enter_context(scratch)
                instead = _opens(callback, "set_model", log_dir=folder)
            stack.enter_context(overriding.changed(callback, instead))
            if isinstance(callbacks, keras.callbacks.CallbackList):
                # Keras has told it of the model already, and it has chosen its files by that.
                callback.set_model(callback.model)
        yield


def _opens(callback: keras.callbacks.Callback, method: str, **elsewhere: str) -> dict[str, Any]:
    """Returns a method that opens files elsewhere; the program sees the path as it is."""
    original = getattr(callback, method)

    def call(*args: Any, **kwargs: Any) -> None:
        with overriding.changed(callback, elsewhere):
            original(*args, **kwargs)

    return {method: call}
