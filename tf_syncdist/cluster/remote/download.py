"""Fetches the files that a job's chiefs have written into a new folder on the launcher's host."""

import collections
import contextlib
import os
import tempfile
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent import futures
from pathlib import Path, PurePath

from tf_syncdist.cluster.agent import protocol
from tf_syncdist.cluster.agent.file_receiver import FileReceiver, file_info
from tf_syncdist.cluster.agent.file_sender import RESULTS_FOLDER
from tf_syncdist.cluster.agent.protocol import FileInfo
from tf_syncdist.cluster.launcher import verdict
from tf_syncdist.cluster.launcher.task import Task
from tf_syncdist.cluster.remote.failed_checks import abbreviate
from tf_syncdist.cluster.remote.files.project import Project
from tf_syncdist.cluster.remote.files.upload import MAX_CHUNKS_IN_FLIGHT
from tf_syncdist.cluster.remote.remote_host import RemoteHost
from tf_syncdist.cluster.remote.remote_process import UNRESPONSIVE
from tf_syncdist.cluster.remote.ssh.channel import AgentError

# Enough to list a project with a large dataset. A dead host ends the wait sooner.
_REPLY_SECONDS = 600.0
# A host that was lost earlier gets one short login, because the job is waiting to end.
_LOGIN_SECONDS = 5.0
_POLL_SECONDS, _PROGRESS_SECONDS = 0.1, 5.0
_LARGE_BYTES = 10_000_000


def stays_inside(file: FileInfo) -> bool:
    """Returns whether a path and its link lead only downwards, so that no chain of them leaves."""
    paths = PurePath(file.path), PurePath(file.link_target)
    return bool(paths[0].parts) and not any(p.is_absolute() or ".." in p.parts for p in paths)


class Download:
    """The results of one job. `log` prints a line of the launcher."""

    def __init__(self, project: Project, log: Callable[[str], None]) -> None:
        self._project, self._log = project, log
        self._source = project.remote_path(project.root)
        self._folder = ""
        self._fetched: set[FileInfo] = set()
        self._is_interrupted: Callable[[], bool] = lambda: False
        self._progress, self._logged_at = "", 0.0

    def run(self, workers: Sequence[Task], is_interrupted: Callable[[], bool]) -> tuple[str, bool]:
        """Returns a summary, and whether all files of the last chief have arrived."""
        self._is_interrupted = is_interrupted
        chiefs = verdict.chiefs_by_host(workers)
        hosts = {t: t.place for t in chiefs if isinstance(t.place, RemoteHost)}
        hosts = {chief: host for chief, host in hosts.items() if not host.is_local}
        for host in hosts.values():
            if host.channel.lost not in ("", UNRESPONSIVE):
                host.channel.close()
                host.connect(is_reconnect=True)
        futures.wait([host.channel.facts for host in hosts.values()], _LOGIN_SECONDS)
        sentences, is_complete = [], True
        for chief, host in hosts.items():
            is_last = chief is chiefs[0]
            if problems := self._fetch(host, "" if is_last else f"former-chief-{chief.index}"):
                where = os.path.join(self._project.remote_directory, self._source)
                sentences.append(f"could not fetch from {host.name}:{where}: {problems}")
                is_complete &= not is_last
        if self._folder:
            sentences.append(f"the results are in {self._folder}")
        return "\n".join(sentences), is_complete

    def _fetch(self, host: RemoteHost, subfolder: str) -> str:
        """Returns what has not arrived, and why."""
        if host.is_down:
            return "the chief's files (the host is unreachable)"
        pending: list[FileInfo] = []
        problems = []
        try:
            pending = self._list(host)
            for file in list(pending):
                try:
                    self._fetch_file(host, file, subfolder)
                except AgentError as error:
                    problems.append(f"{file.path} ({error})")
                pending.remove(file)
        except (AgentError, OSError) as error:
            names = abbreviate([file.path for file in pending]) or "the chief's files"
            problems.append(f"{names} ({error})")
        return abbreviate(problems)

    def _list(self, host: RemoteHost) -> list[FileInfo]:
        self._progress = f"fetching the list of results from {host.name}"
        self._logged_at = time.monotonic()
        request = protocol.ListChanges(self._source, host.prepared.time_ns)
        files = self._wait(host.channel.call(request))
        if refused := [file.path for file in files if not stays_inside(file)]:
            self._log(
                f"{host.name}: not fetching what leads out of its folder: {abbreviate(refused)}"
            )
        return [file for file in files if stays_inside(file) and not self._is_present(file)]

    def _is_present(self, file: FileInfo) -> bool:
        """Returns whether this host has the file, because it has sent it or shares the folder."""
        with contextlib.suppress(OSError):
            if file_info(str(self._project.root), file.path) == file:
                return True
        return file in self._fetched

    def _fetch_file(self, host: RemoteHost, file: FileInfo, subfolder: str) -> None:
        if not self._folder:
            (parent := Path(RESULTS_FOLDER).absolute()).mkdir(exist_ok=True)
            self._folder = tempfile.mkdtemp(prefix=time.strftime("%Y%m%d-%H%M%S-"), dir=parent)
        folder = os.path.join(self._folder, subfolder)
        if os.path.lexists(os.path.join(folder, file.path)):
            raise AgentError("another result has that path", None)
        # Without the bits that would run a program as this user.
        own = FileInfo(file.path, file.size, file.mtime_ns, file.mode & 0o777, file.link_target)
        if file.size >= _LARGE_BYTES:
            self._log(f"fetching {file.path} from {host.name}: {file.size / 1e6:.0f} MB")
        with contextlib.closing(FileReceiver()) as receiver:
            receiver.write(protocol.WriteFile(folder, own, b"", True, is_last=not file.size))
            size = 0
            for data in self._chunks(host, file):
                size += len(data)
                receiver.write(protocol.WriteFile(folder, own, data, False, size == file.size))
                megabytes = f"{size / 1e6:.0f} of {file.size / 1e6:.0f} MB"
                self._progress = f"fetching {file.path} from {host.name}: {megabytes}"
        if size != file.size:
            raise AgentError("it has changed during the transfer", None)
        self._fetched.add(file)

    def _chunks(self, host: RemoteHost, file: FileInfo) -> Iterator[bytes]:
        in_flight: collections.deque[futures.Future[bytes]] = collections.deque()
        for offset in range(0, file.size, protocol.CHUNK_BYTES):
            in_flight.append(host.channel.call(protocol.ReadFile(self._source, file.path, offset)))
            if len(in_flight) > MAX_CHUNKS_IN_FLIGHT:
                yield self._wait(in_flight.popleft())
        yield from map(self._wait, in_flight)

    def _wait[ReplyT](self, reply: futures.Future[ReplyT]) -> ReplyT:
        deadline = time.monotonic() + _REPLY_SECONDS
        while (now := time.monotonic()) < deadline:
            if self._is_interrupted():
                raise InterruptedError("interrupted by a signal")
            if now - self._logged_at > _PROGRESS_SECONDS:
                self._logged_at = now
                self._log(self._progress)
            with contextlib.suppress(TimeoutError):
                return reply.result(_POLL_SECONDS)
        raise TimeoutError("the host has not answered")
