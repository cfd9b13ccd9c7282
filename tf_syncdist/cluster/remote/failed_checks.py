"""Words each failed preflight check as a cause and a fix that deletes nothing. No I/O."""

import errno
import os
import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from tf_syncdist.cluster.agent.boot import HostFacts
from tf_syncdist.cluster.remote.host_list import HostSpec
from tf_syncdist.cluster.remote.ssh.login import MIN_PYTHON, Login, LoginStage
from tf_syncdist.cluster.remote.ssh.ssh_command import LoginOptions

_UNKNOWN_KEY = "Host key verification failed"
_CHANGED_KEY = "REMOTE HOST IDENTIFICATION HAS CHANGED"
_DENIED = "Permission denied"

_MAX_NAMES = 5

# Hosts whose versions of these differ would trace different graphs.
_MUST_MATCH = ("Python", "tensorflow", "keras")

_FIREWALL_COMMANDS = {
    "ufw": "sudo ufw allow from {}",
    "firewall-cmd": "sudo firewall-cmd --zone=trusted --add-source={}",
    "iptables": "sudo iptables -I INPUT -s {} -j ACCEPT",
}


class FailedCheck(NamedTuple):
    host: str
    problem: str
    fix: str


def format_checks(checks: Sequence[FailedCheck]) -> str:
    """Returns two lines for each check, so that a suggested command can be copied whole."""
    return "\n".join(f"{check.host}: {check.problem}\n    fix: {check.fix}" for check in checks)


def abbreviate(names: Sequence[str]) -> str:
    """Returns the first few names, and how many more there are."""
    shown = [name if name.isprintable() else repr(name) for name in names[:_MAX_NAMES]]
    hidden = len(names) - len(shown)
    return ", ".join(shown) + (f" and {hidden} more" if hidden else "")


def _ssh(host: HostSpec, *command: str) -> str:
    return shlex.join(["ssh", host.destination, shlex.join(command)])


def needs_prompt(login: Login) -> bool:
    """Returns whether a login failed only because ssh was not allowed to ask the user."""
    if login.stage is not LoginStage.NONE or _CHANGED_KEY in login.stderr:
        return False
    return _UNKNOWN_KEY in login.stderr or f"{_DENIED} (" in login.stderr


def login_failed(host: HostSpec, login: Login, options: LoginOptions) -> FailedCheck:
    """Explains a login that did not start an agent, by the last stage that it completed."""
    if login.stage is LoginStage.NONE:
        return FailedCheck(host.name, *_ssh_failure(host, login))
    output = " ".join(login.stderr.splitlines()[-3:]) or "no error message"
    outcome = f"failed ({output})"
    longer = ""
    if login.timed_out:
        outcome = f"did not finish within {options.start_timeout_seconds:g} s"
        longer = "; if it is only slow, raise --start_timeout_seconds"
    if login.stage is LoginStage.AUTHENTICATED:
        problem = f"ssh logged in, but the start of the login shell {outcome}"
        fix = (
            "check the shell's startup files, such as ~/.bashrc: in a non-interactive shell they "
            "must not read input, exit or start another shell"
        )
    elif login.stage is LoginStage.SHELL_STARTED and options.setup:
        problem = f"the --setup command {outcome}"
        fix = f"try it with {shlex.join(['ssh', host.destination, options.setup])}"
    elif login.stage < LoginStage.INTERPRETER_FOUND and not login.timed_out:
        problem = f"no Python at {options.python}"
        fix = "name the host's interpreter with --python=PATH, or install one at this path"
    elif login.stage < LoginStage.INTERPRETER_STARTED:
        problem = f"the start of {options.python} {outcome}"
        fix = (
            "load what it needs with --setup='. /etc/profile && module load ...', or choose "
            "another with --python"
        )
    elif login.python_version < MIN_PYTHON:
        problem = f"{options.python} is Python {'.'.join(map(str, login.python_version))}"
        fix = f"choose Python {'.'.join(map(str, MIN_PYTHON))} or newer with --python=PATH"
    else:
        problem = f"the inspection of the Python environment {outcome}"
        fix = f"try {_ssh(host, options.python, '-c', 'import tf_syncdist')}"
    return FailedCheck(host.name, problem, fix + longer)


def _ssh_failure(host: HostSpec, login: Login) -> tuple[str, str]:
    destination = shlex.quote(host.destination)
    if _CHANGED_KEY in login.stderr:
        entry = re.search(r"Offending .*key in (.*)", login.stderr)
        where = entry[1] if entry else "~/.ssh/known_hosts"
        return (
            f"its host key has changed: it does not match {where}",
            "ask the host's administrator whether the change is genuine, then update that entry",
        )
    if _UNKNOWN_KEY in login.stderr:
        return "ssh does not know its host key yet", f"ssh {destination}"
    if f"{_DENIED} (" in login.stderr:
        return "ssh needs a password or another key", f"ssh-copy-id {destination}"
    if "bad configuration option: remotecommand" in login.stderr.lower():
        return "the local ssh client is too old", "install OpenSSH 7.6 or newer on this host"
    if "Could not resolve hostname" in login.stderr:
        return login.last_error, "check the spelling; for a file with hosts, use --hostfile"
    cause = "no answer" if login.timed_out else login.last_error or "no error message"
    return f"no ssh connection: {cause}", f"ssh -v {destination}"


def package_differs(host: HostSpec, facts: HostFacts, local_package: str) -> FailedCheck:
    """Explains that a host lacks the launcher's version of tf_syncdist."""
    if facts["package"]:
        modules = facts["differing_modules"]
        problem = f"another version of tf_syncdist in {facts['package']} ({abbreviate(modules)})"
        source, target = local_package, facts["package"]
        names = modules if len(modules) <= _MAX_NAMES else ["--exclude=__pycache__", "."]
    else:
        problem = f"tf_syncdist is not installed for {facts['python']}"
        source, target = os.path.dirname(local_package), facts["site_packages"]
        names = ["--exclude=__pycache__", "tf_syncdist"]
    pack = shlex.join(["tar", "-C", source, "-c", *names])
    unpack = _ssh(host, "tar", "-C", target, "--backup=numbered", "-x")
    return FailedCheck(host.name, problem, f"{pack} | {unpack}  # keeps replaced files as *.~1~")


def requirements_differ(
    host: HostSpec, facts: HostFacts, expected: Mapping[str, tuple[str, str]]
) -> Iterator[FailedCheck]:
    """Yields failed checks for required packages that a host lacks or has in the wrong version.

    `expected` maps each requirement to its version and the host that has that version.
    """
    missing = [name for name in expected if name not in facts["versions"]]
    if missing:
        pinned = [
            f"{name}=={expected[name][0]}" if name in _MUST_MATCH else name for name in missing
        ]
        yield FailedCheck(
            host.name,
            f"{facts['python']} lacks {', '.join(missing)} (if it is the system's Python, choose "
            "a virtual environment with --python instead of changing it)",
            _ssh(host, facts["python"], "-m", "pip", "install", *pinned),
        )
    for name in _MUST_MATCH:
        found = facts["versions"].get(name)
        if found is not None and found != expected[name][0]:
            version, owner = expected[name]
            yield FailedCheck(
                host.name,
                f"{facts['python']} has {name} {found}, but {owner} has {version}",
                "install the same version on all hosts, or choose an environment with --python",
            )


def directory_unusable(
    host: HostSpec, directory: str, error_number: int, copy: bool
) -> FailedCheck:
    """Explains that a host cannot enter or create the working directory."""
    problem = f"cannot use the working directory {directory} ({os.strerror(error_number)})"
    if error_number == errno.ENOENT and not copy:
        fix = "add --copy to create it, or name an existing directory with --workdir=DIR"
        return FailedCheck(host.name, problem, fix)
    return FailedCheck(host.name, problem, _storage_fix(error_number))


def copy_failed(host: HostSpec, message: str, error_number: int | None) -> FailedCheck:
    return FailedCheck(host.name, f"--copy failed: {message}", _storage_fix(error_number))


def _storage_fix(error_number: int | None) -> str:
    if error_number in (errno.ENOSPC, errno.EDQUOT):
        return "choose a disk with more space with --workdir=DIR, or add large files to .gitignore"
    return "choose a directory that this user can write, with --workdir=DIR"


def firewall_fix(host: HostSpec, firewall: str, sources: Sequence[str]) -> str:
    """Returns advice on how to open a host's firewall to the addresses in `sources`."""
    if not firewall:
        return f"allow connections from {abbreviate(sources)} in the host's firewall"
    commands = " && ".join(_FIREWALL_COMMANDS[firewall].format(source) for source in sources)
    return shlex.join(["ssh", "-t", host.destination, commands])
