"""Hosts with a real sshd each, on this machine: network namespaces with processes of their own."""

import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
import textwrap
import time
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

import tf_syncdist

from ..hosts import Hosts, why_not

ROOT = Path(tf_syncdist.__file__).parents[1]
_SECONDS = 60.0
_JOB_SECONDS = 150.0

_SERVER = """
Port 22
HostKey {directory}/host_key
AuthorizedKeysFile {directory}/user_key.pub
PasswordAuthentication no
KbdInteractiveAuthentication no
PidFile none
StrictModes no
UsePAM no
PermitRootLogin yes
Match User guest
  PubkeyAuthentication no
  PasswordAuthentication yes
"""

PASSWORD = "of the guest"
"""That of the user `guest`, who is known on these hosts only, and has no key."""

_CLIENT = """
Host *
  User custom
  IdentityFile {directory}/user_key
  IdentitiesOnly yes
  UserKnownHostsFile {directory}/known_hosts
  GlobalKnownHostsFile /dev/null
"""

# sshd wants a user and a directory of its own. Mounts are seen by this host's processes only.
_BOOT = """
set -e
mount --bind "$1/passwd" /etc/passwd
mount -t tmpfs none /run
mkdir /run/sshd
shift
# It wants to be called by its whole path.
exec "$(command -v sshd)" "$@"
"""


_PACKAGES = {
    "sshd": ("openssh-server", "libwrap0"),
    "nft": ("nftables", "libnftables1", "libnftnl11", "libmnl0", "libjansson4", "libxtables12"),
}


class NoSshError(Exception):
    """There cannot be such hosts here; the message says why."""


class SshHosts:
    """Some hosts that reach each other by ssh; removed at the end of the `with` block.

    Args:
        count: How many.
        directory: For keys, settings and logs.

    Attributes:
        hosts: The hosts, with links that can be cut.
        addresses: The IP address of each.
        client_path: A PATH whose `ssh` uses the test's configuration.
        home: The home directory of the default user, `custom`, whose shell is bash. Root's own
            startup files could take seconds.
    """

    def __init__(self, count: int, directory: Path) -> None:
        if reason := why_not():
            raise NoSshError(reason)
        if not shutil.which("ssh"):
            raise NoSshError("there is no ssh (Debian's package openssh-client)")
        self._programs = _programs(directory / "packages")
        self._directory = directory
        for name in ("host_key", "user_key"):
            key = ["ssh-keygen", "-q", "-t", "ed25519", "-N", "", "-f", str(directory / name)]
            subprocess.run(key, check=True)
        (directory / "sshd_config").write_text(_SERVER.format(directory=directory))
        self.configure("")
        user = "sshd:x:65533:65534::/run/sshd:/usr/sbin/nologin\n"
        hashed = subprocess.check_output(["openssl", "passwd", "-6", PASSWORD], text=True).strip()
        users = Path("/etc/passwd").read_text() + f"guest:{hashed}:0:0::/:/bin/sh\n"
        self.home = directory / "home"
        self.home.mkdir()
        users += f"custom:*:0:0::{self.home}:/bin/bash\n"
        (directory / "passwd").write_text(users if "\nsshd:" in users else users + user)
        # In place of ~/.ssh, which is the user's own.
        program = directory / "bin" / "ssh"
        program.parent.mkdir()
        program.write_text(
            f'#!/bin/sh\nexec {shutil.which("ssh")} -F {directory}/ssh_config "$@"\n'
        )
        program.chmod(0o755)
        self.client_path = f"{program.parent}:{os.environ['PATH']}"
        self.hosts = Hosts(count, apart=True)
        self.addresses = self.hosts.addresses
        self.trust(self.addresses)
        try:
            for host in range(count):
                settings = ["-D", "-e", "-f", str(directory / "sshd_config")]
                command = ["sh", "-c", _BOOT, "sh", str(directory), *settings]
                log = directory / f"sshd{host}.log"
                self.hosts.start(host, command, log, self._programs)
            for host in range(count):
                self._wait_for_server(directory / f"sshd{host}.log")
            self._idle_pids = [set(self.hosts.pids(host)) for host in range(count)]
        except BaseException:
            self.hosts.close()
            raise

    def __enter__(self) -> SshHosts:
        return self

    def __exit__(self, *_: object) -> None:
        self.hosts.close()

    def configure(self, text: str) -> None:
        """Puts something into ssh's configuration, in place of what was put there before."""
        own = _CLIENT.format(directory=self._directory)
        (self._directory / "ssh_config").write_text(text + own)

    def trust(self, addresses: Sequence[str]) -> None:
        """Lets ssh know the keys of these hosts, and of no others."""
        key = " ".join((self._directory / "host_key.pub").read_text().split()[:2])
        lines = [f"{address} {key}\n" for address in addresses]
        (self._directory / "known_hosts").write_text("".join(lines))

    def launch(
        self,
        directory: Path,
        *arguments: str,
        log: Path,
        host: int = 0,
        environment: Mapping[str, str] | None = None,
        prefix: Sequence[str] = (),
        python: str = sys.executable,
    ) -> subprocess.Popen[bytes]:
        """Starts the launcher on a host, in a directory; `prefix` stands before its command."""
        command = [*prefix, python, "-m", "tf_syncdist.launch", *arguments]
        own = {
            "PATH": self.client_path,
            "PYTHONPATH": str(ROOT),
            **(environment or {}),
        }
        return self.hosts.start(host, command, log, own, directory)

    @contextlib.contextmanager
    def mounted(self, host: int, source: Path, target: Path) -> Iterator[None]:
        """Lets one host see the directory `source` in place of `target`."""
        source.mkdir(exist_ok=True)
        self.run(host, "mount", "--bind", source, target)
        try:
            yield
        finally:
            self.run(host, "umount", "--lazy", target)

    def close_ports(self, host: int, ports: str, verdict: str = "drop") -> None:
        """Lets a host's firewall drop what comes to some ports, such as `!= 22`, or reject it."""
        rule = f"tcp flags & (syn | ack) == syn tcp dport {ports} {verdict}"
        self.run(
            host,
            *(
                "nft",
                "add table inet t; add chain inet t c { type filter hook input priority 0; };",
            ),
            f"add rule inet t c {rule}",
        )

    def open_ports(self, host: int) -> None:
        """Takes the firewall away."""
        self.run(host, "nft", "delete table inet t")

    def end_sessions(self, host: int) -> None:
        """Ends the processes of a host's sshd that serve somebody, and with them connections."""
        for pid in self.hosts.pids(host):
            # The first one is "sshd: PATH [listener] ...".
            with contextlib.suppress(OSError):
                words = Path(f"/proc/{pid}/cmdline").read_text()
                if words.startswith("sshd: ") and "[listener]" not in words:
                    os.kill(pid, signal.SIGKILL)

    def leftovers(self) -> list[str]:
        """Returns the command lines of the processes that tests have left, after a grace period."""
        deadline = time.monotonic() + _SECONDS / 2
        while True:
            found = []
            for host, idle in enumerate(self._idle_pids):
                for pid in set(self.hosts.pids(host)) - idle:
                    with contextlib.suppress(OSError):
                        found.append(Path(f"/proc/{pid}/cmdline").read_text())
            if not found or time.monotonic() > deadline:
                return found
            time.sleep(0.05)

    def started_pids(self, host: int) -> set[int]:
        """Returns the processes that tests have started on a host."""
        return set(self.hosts.pids(host)) - self._idle_pids[host]

    def kill_started_processes(self, host: int) -> None:
        """Kills them as a power failure would: none of them can report another one's death."""
        pids = self.started_pids(host)
        for signum in (signal.SIGSTOP, signal.SIGKILL):
            for pid in pids:
                with contextlib.suppress(ProcessLookupError):
                    os.kill(pid, signum)

    def reset(self) -> None:
        """Undoes what a test has done to links, processes and ssh's configuration."""
        for host in range(len(self.addresses)):
            self.kill_started_processes(host)
            self.hosts.heal(host)
        (self.home / ".bashrc").unlink(missing_ok=True)
        self.configure("")
        self.trust(self.addresses)

    def run(self, host: int, *command: str | Path) -> None:
        """Runs a command on a host to its end."""
        log = self._directory / "commands.log"
        status = self.hosts.start(host, list(map(str, command)), log, self._programs).wait(_SECONDS)
        assert status == 0, log.read_text()

    def _wait_for_server(self, log: Path) -> None:
        deadline = time.monotonic() + _SECONDS
        while "Server listening" not in log.read_text():
            assert time.monotonic() < deadline, log.read_text()
            time.sleep(0.01)


class SshLaunch:
    """A launcher on host 0 that runs `script` as script.py.

    Unless the first argument names the hosts, hosts 0 and 2 run one worker and host 1 runs two.
    """

    def __init__(
        self, hosts: SshHosts, directory: Path, script: str, *arguments: str, **options: Any
    ) -> None:
        path, source = directory / "script.py", textwrap.dedent(script)
        if not path.exists() or path.read_text() != source:
            path.write_text(source)
        self._log = directory.with_name(f"{directory.name}.log")
        self._log.unlink(missing_ok=True)
        self._hosts = hosts
        command = arguments or ("script.py",)
        if not command[0].startswith(("--hosts=", "--hostfile=")):
            first, second, third, _ = hosts.addresses
            command = (f"--hosts={first},{second}:2,{third}", *command)
        self.process = hosts.launch(directory, *command, log=self._log, **options)

    @property
    def text(self) -> str:
        """The launcher's output so far."""
        return self._log.read_text(errors="replace")

    def wait(self, seconds: float = _JOB_SECONDS) -> int:
        """Returns the launcher's exit status."""
        return self.process.wait(seconds)

    def interrupt(self, signum: int = signal.SIGINT) -> None:
        """Sends a signal to the launcher itself."""
        for pid in self._hosts.hosts.pids(0):
            try:
                words = Path(f"/proc/{pid}/cmdline").read_bytes().split(b"\0")
            except OSError:
                continue  # The process has exited, possibly because of this signal.
            if words[1:3] == [b"-m", b"tf_syncdist.launch"]:
                os.kill(pid, signum)

    def wait_for(self, pattern: str, count: int = 1, seconds: float = _JOB_SECONDS) -> list[str]:
        """Waits until the output has `count` matches of a pattern, and returns all matches."""
        deadline = time.monotonic() + seconds
        while True:
            has_ended = self.process.poll() is not None
            if len(found := re.findall(pattern, self.text)) >= count:
                return found
            assert time.monotonic() < deadline and not has_ended, self.text
            time.sleep(0.05)


def _programs(directory: Path) -> dict[str, str]:
    """Returns environment variables by which `sshd` and `nft` are found.

    What is missing is unpacked there: an installed sshd would serve this machine, too.
    """
    path = f"{os.environ['PATH']}:/usr/sbin"
    missing = [name for name in _PACKAGES if not shutil.which(name, path=path)]
    if not missing:
        return {"PATH": path}
    if not shutil.which("apt-get"):
        raise NoSshError(
            f"there is no {' and no '.join(missing)} (Debian's openssh-server, nftables)"
        )
    directory.mkdir()
    directory.chmod(0o777)  # For the user as which apt-get downloads.
    download = [
        "apt-get",
        "download",
        *(package for name in missing for package in _PACKAGES[name]),
    ]
    done = subprocess.run(download, cwd=directory, capture_output=True, timeout=_SECONDS)
    if done.returncode:
        said = " ".join(done.stderr.decode(errors="replace").split())
        raise NoSshError(f"{' and '.join(missing)} cannot be downloaded: {said[-200:]}")
    for package in directory.glob("*.deb"):
        subprocess.run(["dpkg", "-x", package, directory], check=True)
    libraries = {str(library.parent) for library in directory.glob("**/*.so.*")}
    return {
        "PATH": f"{directory}/usr/sbin:{path}",
        "LD_LIBRARY_PATH": os.pathsep.join(sorted(libraries)),
    }
