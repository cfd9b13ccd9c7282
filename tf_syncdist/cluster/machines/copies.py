"""Copies of a folder on other machines, to which only what differs is sent."""

import collections
import os
import stat
from collections.abc import Iterator, Sequence
from concurrent.futures import Future
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple

from tf_syncdist.cluster.launcher.arguments import LaunchError
from tf_syncdist.cluster.machines.channel import Channel

_CHUNK_BYTES = 1 << 20
_MOST_UNANSWERED = 8
# For a chunk on a link of 100 kbit/s, and for a look at a million files.
_ANSWER_SECONDS = 120.0

_LEFT_OUT = (".git", "__pycache__")


class Entry(NamedTuple):
    """A file, or a link with its target."""

    path: str
    size: int
    changed: int
    mode: int
    target: str = ""


def folder_of(script: str) -> str:
    """Returns the folder that goes with a script, by its whole path."""
    folder = os.path.dirname(os.path.abspath(script)) if script else os.getcwd()
    if folder in ("/", os.path.expanduser("~")):
        raise LaunchError(
            "Expected a script in a folder of its own, since --copy brings all of that along. "
            f"Received: one in {folder}. Move it to a new folder."
        )
    return folder


def entries(folder: str) -> Iterator[Entry]:
    """Yields what is in a folder, without Python's environments and what Git keeps."""
    for where, folders, names in os.walk(folder):
        links = [name for name in folders if os.path.islink(os.path.join(where, name))]
        folders[:] = [
            name
            for name in folders
            if name not in (*_LEFT_OUT, *links)
            and not os.path.exists(os.path.join(where, name, "pyvenv.cfg"))
        ]
        for name in (*names, *links):
            entry = entry_of(folder, os.path.relpath(os.path.join(where, name), folder))
            if entry is not None:
                yield entry


def entry_of(folder: str, path: str) -> Entry | None:
    """Returns what is at a path, if it is a file or a link."""
    whole = os.path.join(folder, path)
    try:
        found = os.lstat(whole)
        if stat.S_ISLNK(found.st_mode):
            return Entry(path, 0, 0, 0, os.readlink(whole))
    except OSError:
        return None
    mode = stat.S_IMODE(found.st_mode)
    is_file = stat.S_ISREG(found.st_mode)
    return Entry(path, found.st_size, found.st_mtime_ns, mode) if is_file else None


def send(channel: Channel, folder: str, listed: Sequence[Entry]) -> str:
    """Brings a machine's copy of a folder up to date; returns why it cannot, or nothing.

    Raises:
        LaunchError: If a file cannot be read here.
    """
    answer = channel.ask("compare", folder=folder, listed=listed).result(_ANSWER_SECONDS)
    unanswered: collections.deque[Future[dict[str, Any]]] = collections.deque()
    for entry in (listed[number] for number in answer.get("differing", ())):
        with _open(folder, entry) as file:
            data, is_first = file.read(_CHUNK_BYTES), True
            while data or is_first:
                following = file.read(_CHUNK_BYTES)
                said = {"folder": folder, "entry": entry, "is_first": is_first}
                unanswered.append(channel.ask("put", data, **said, is_last=not following))
                data, is_first = following, False
                while len(unanswered) > _MOST_UNANSWERED and "objection" not in answer:
                    answer = unanswered.popleft().result(_ANSWER_SECONDS)
        if "objection" in answer:
            break
    for call in unanswered:
        answer = answer if "objection" in answer else call.result(_ANSWER_SECONDS)
    return str(answer.get("objection", ""))


def _open(folder: str, entry: Entry) -> BinaryIO:
    try:
        return open(os.devnull if entry.target else Path(folder, entry.path), "rb")
    except OSError as error:
        raise LaunchError(
            f"Expected files that can be read, since --copy brings all of {folder} along. "
            f"Received: {entry.path} ({error.strerror}). Move it out of this folder."
        ) from None


class Receiver:
    """Writes files on a machine, each of them whole or not at all."""

    def __init__(self) -> None:
        self._part = ""

    def compare(self, folder: str, listed: Sequence[Sequence[Any]]) -> list[int]:
        """Returns which entries differ from what is there."""
        os.makedirs(folder, exist_ok=True)
        own = ((entry_of(folder, entry[0]), Entry(*entry)) for entry in listed)
        return [number for number, (there, here) in enumerate(own) if there != here]

    def put(self, folder: str, entry: Entry, data: bytes, is_first: bool, is_last: bool) -> None:
        """Takes a part of a file, and puts it in its place with the last one."""
        path = os.path.join(folder, entry.path)
        self._part = f"{path}.tf_syncdist"
        if is_first:
            os.makedirs(os.path.dirname(path), exist_ok=True)
        if entry.target:
            os.symlink(entry.target, self._part)
        else:
            with open(self._part, "wb" if is_first else "ab") as file:
                file.write(data)
            os.chmod(self._part, entry.mode)
            os.utime(self._part, ns=(entry.changed, entry.changed))
        if is_last:
            os.replace(self._part, path)
            self._part = ""

    def close(self) -> None:
        """Leaves nothing unfinished behind."""
        if self._part:
            Path(self._part).unlink(missing_ok=True)
