"""The launcher's side of `--copy`: sends the files that a host lacks or has in an older version."""

import collections
import dataclasses
import itertools
import time
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from pathlib import Path

from tf_syncdist.cluster.agent import boot, protocol
from tf_syncdist.cluster.agent.protocol import ExistingFile, FileInfo
from tf_syncdist.cluster.launcher.arguments import LaunchError
from tf_syncdist.cluster.remote.ssh.channel import Channel

_BATCH_FILES = 1000
MAX_CHUNKS_IN_FLIGHT = 8

# Enough for a chunk on a link of 100 kbit/s, or for inspecting a batch on a network file system.
_REPLY_SECONDS = 120.0
_MIN_HASH_BYTES_PER_SECOND = 5e6

# A file's age is already this much out of date when the launcher reads it.
_LATENCY_SECONDS = 2.0


@dataclasses.dataclass
class UploadPlan:
    """The files to send to a host, and the paths at which the host's version is kept."""

    to_send: list[FileInfo] = dataclasses.field(default_factory=list)
    kept: list[str] = dataclasses.field(default_factory=list)


def plan_upload(channel: Channel, root: Path, folder: str, files: Sequence[FileInfo]) -> UploadPlan:
    """Compares `files` below the local `root` with those below the host's `folder`."""
    plan = UploadPlan()
    for batch in itertools.batched(files, _BATCH_FILES, strict=False):
        request = protocol.StatFiles(folder, [file.path for file in batch])
        pairs = list(zip(batch, channel.call(request).result(_REPLY_SECONDS), strict=True))
        now = time.time()
        identical = _identical_paths(channel, root, folder, pairs)
        for file, existing in pairs:
            if file.path in identical:
                continue
            if existing is None or may_replace(file, existing, now):
                plan.to_send.append(file)
            else:
                plan.kept.append(file.path)
    return plan


def may_replace(file: FileInfo, existing: ExistingFile, now: float) -> bool:
    """Returns whether the host's file is of the same kind as `file`, and has no newer changes."""
    if existing.info is None or bool(existing.info.link_target) != bool(file.link_target):
        return False
    if existing.is_untouched_copy:
        # The user may have gone back to an older version.
        return True
    if existing.age_seconds is not None:
        # The age reveals a newer file even if the host's clock is behind.
        written_at = now - existing.age_seconds
        if written_at > file.mtime_ns / 1e9 + _LATENCY_SECONDS:
            return False
    if existing.info.mtime_ns == file.mtime_ns:
        # Only the permissions differ, unless the size does.
        return existing.info.size == file.size and not file.link_target
    return existing.info.mtime_ns < file.mtime_ns


def _identical_paths(
    channel: Channel, root: Path, folder: str, pairs: Sequence[tuple[FileInfo, ExistingFile | None]]
) -> set[str]:
    identical: set[str] = set()
    uncertain: list[FileInfo] = []
    for file, existing in pairs:
        other = existing.info if existing else None
        if other is None or (other.size, other.link_target) != (file.size, file.link_target):
            continue
        if other.mode != file.mode and other.mtime_ns <= file.mtime_ns:
            # A local `chmod` must reach the host.
            continue
        if file.link_target or other.mtime_ns == file.mtime_ns:
            identical.add(file.path)
        else:
            # Two checkouts of one commit differ only in their modification times.
            uncertain.append(file)
    reply = channel.call(protocol.HashFiles(folder, [file.path for file in uncertain]))
    local_hashes = [boot.hash_file(str(root / file.path)) for file in uncertain]
    seconds = _REPLY_SECONDS + sum(file.size for file in uncertain) / _MIN_HASH_BYTES_PER_SECOND
    for file, local, remote in zip(uncertain, local_hashes, reply.result(seconds), strict=True):
        if local and local == remote:
            identical.add(file.path)
    return identical


def send_files(channel: Channel, root: Path, folder: str, files: Sequence[FileInfo]) -> None:
    """Sends `files` from the local `root` to the host's `folder`.

    Raises:
        LaunchError: If a local file cannot be read.
        AgentError: If the host cannot write a file.
    """
    in_flight: collections.deque[Future[None]] = collections.deque()
    for file in files:
        for request in _chunks(root, folder, file):
            in_flight.append(channel.call(request))
            if len(in_flight) > MAX_CHUNKS_IN_FLIGHT:
                in_flight.popleft().result(_REPLY_SECONDS)
    for reply in in_flight:
        reply.result(_REPLY_SECONDS)


def _chunks(root: Path, folder: str, file: FileInfo) -> Iterator[protocol.WriteFile]:
    if file.link_target:
        yield protocol.WriteFile(folder, file, b"", is_first=True, is_last=True)
        return
    try:
        with open(root / file.path, "rb") as source:
            is_first, is_last = True, False
            while not is_last:
                data = source.read(protocol.CHUNK_BYTES)
                is_last = len(data) < protocol.CHUNK_BYTES
                yield protocol.WriteFile(folder, file, data, is_first, is_last)
                is_first = False
    except FileNotFoundError:
        # A running job has replaced a checkpoint, for example. The code is verified afterwards.
        return
    except OSError as error:
        raise LaunchError(
            f"--copy cannot read {root / file.path} ({error.strerror}). Add it to .gitignore, or "
            "make it readable."
        ) from None
