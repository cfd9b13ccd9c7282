"""Sets up the job's environment on a host, reports what is installed, and starts the agent.

The launcher sends the text of this file to the host's interpreter. It must not import tf_syncdist
at the top, because the package may be missing there. After a broken connection, it attaches the new
login to the running agent instead.
"""

import hashlib
import importlib.metadata
import importlib.util
import json
import os
import shutil
import socket
import struct
import sys
import sysconfig
from typing import TypedDict

FACTS_MARKER = b"tf_syncdist facts "
"""Starts the line with the `HostFacts`, or with the answer of `attach`."""

AGENT_SIGNATURE = "exec(sys.stdin.buffer.read("
"""Part of the command line of every agent."""

_FIREWALLS = ("ufw", "firewall-cmd", "iptables")

# The distributions that provide each required module, the usual one first.
_REQUIREMENTS = {
    "tensorflow": ("tensorflow", "tensorflow-cpu", "tensorflow-aarch64", "tf-nightly"),
    "keras": ("keras", "keras-nightly"),
    "numpy": ("numpy",),
    "absl": ("absl-py",),
    "grpc": ("grpcio",),
    "google.protobuf": ("protobuf",),
}


class BootRequest(TypedDict):
    """What the launcher sends after the text of this file.

    Attributes:
        variables: Environment variables for all tasks.
        directory: The job's working directory; may start with `~`.
        creates_directory: Whether to create the directory if it is missing.
        package_hashes: The SHA-256 of each of the launcher's tf_syncdist modules.
        silence_seconds: The agent ends after this long without a message.
        grace_seconds: How long tasks may take to exit when the agent shuts down.
    """

    variables: dict[str, str]
    directory: str
    creates_directory: bool
    package_hashes: dict[str, str]
    silence_seconds: float
    grace_seconds: float


class HostFacts(TypedDict):
    """What the launcher needs for its preflight checks.

    Attributes:
        pid: Process ID of the agent.
        identity: Equal for two logins exactly if they reach the same account on the same host.
        python: Path of the interpreter.
        versions: The versions of Python and the required distributions; missing ones are absent.
        site_packages: Where the interpreter installs packages.
        package: Directory of tf_syncdist, or "".
        differing_modules: The launcher's modules that differ or are missing on the host.
        directory_errno: Why the working directory cannot be used, or 0.
        firewall: The program that configures the host's firewall, or "".
    """

    pid: int
    identity: str
    python: str
    versions: dict[str, str]
    site_packages: str
    package: str
    differing_modules: list[str]
    directory_errno: int
    firewall: str


def hash_file(path: str) -> str:
    """Returns the SHA-256 of a regular file, or "" if there is none or it cannot be read."""
    if not os.path.isfile(path):
        return ""
    try:
        with open(path, "rb") as file:
            return hashlib.file_digest(file, "sha256").hexdigest()
    except OSError:
        return ""


def installed_versions() -> dict[str, str]:
    """Returns the versions of Python and of the required distributions that can be imported."""
    versions = {"Python": f"{sys.version_info.major}.{sys.version_info.minor}"}
    for module, distributions in _REQUIREMENTS.items():
        if _directory_of(module):
            versions[distributions[0]] = _version_of(distributions)
    return versions


def _directory_of(module: str) -> str:
    try:
        spec = importlib.util.find_spec(module)
    except ImportError:
        return ""
    # An empty directory is found as a namespace package, which has no origin.
    return os.path.dirname(spec.origin) if spec and spec.origin else ""


def _version_of(distributions: tuple[str, ...]) -> str:
    for name in distributions:
        try:
            return importlib.metadata.version(name)
        except importlib.metadata.PackageNotFoundError:
            continue
    return "of unknown version"


def _identity() -> str:
    try:
        with open("/proc/sys/kernel/random/boot_id") as file:
            kernel = file.read().strip()
        # Containers share a kernel.
        namespaces = [os.readlink(f"/proc/self/ns/{kind}") for kind in ("net", "pid")]
    except OSError:
        return os.urandom(16).hex()
    return " ".join([kernel, *namespaces, socket.gethostname(), str(os.getuid())])


def _firewall() -> str:
    path = os.pathsep.join([os.environ.get("PATH", ""), "/usr/sbin", "/sbin"])
    return next((name for name in _FIREWALLS if shutil.which(name, path=path)), "")


def _enter_directory(request: BootRequest) -> int:
    directory = os.path.expanduser(request["directory"])
    try:
        if request["creates_directory"]:
            os.makedirs(directory, exist_ok=True)
        os.chdir(directory)
    except OSError as error:
        return error.errno or -1
    return 0


def _prepend(variable: str, entries: list[str]) -> None:
    existing = os.environ.get(variable, "").split(os.pathsep)
    os.environ[variable] = os.pathsep.join(dict.fromkeys(filter(None, [*entries, *existing])))


def _set_environment(variables: dict[str, str]) -> None:
    """Sets the launcher's environment variables, and activates this Python's venv or conda env."""
    variables = dict(variables)
    python_path = variables.pop("PYTHONPATH", "").split(os.pathsep)
    python_path = [os.path.abspath(entry) for entry in python_path if entry]
    os.environ.update(variables)
    if python_path:
        _prepend("PYTHONPATH", python_path)
        sys.path[:0] = python_path
    interpreter_directory = os.path.dirname(sys.executable)
    if interpreter_directory not in os.environ.get("PATH", "").split(os.pathsep):
        _prepend("PATH", [interpreter_directory])
    if os.path.isdir(os.path.join(sys.prefix, "conda-meta")):
        os.environ["CONDA_PREFIX"] = sys.prefix
    elif sys.prefix != sys.base_prefix:
        os.environ["VIRTUAL_ENV"] = sys.prefix


def _answer(value: object) -> None:
    sys.stdout.buffer.write(b"\n" + FACTS_MARKER + json.dumps(value).encode() + b"\n")
    sys.stdout.buffer.flush()


def attach(socket_name: str) -> None:
    """Answers whether the agent still runs, and if so passes stdin and stdout to it.

    It imports nothing from the package, which may have been upgraded since the job began.
    """
    with socket.socket(socket.AF_UNIX) as agent:
        is_running = agent.connect_ex("\0" + socket_name) == 0
        if is_running:
            peer = agent.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, struct.calcsize("iII"))
            is_running = struct.unpack("iII", peer)[1] == os.geteuid()
        _answer(is_running)
        if is_running:
            socket.send_fds(agent, [b"+"], [sys.stdin.fileno(), sys.stdout.fileno()])
            # sshd ends the session when this process exits.
            agent.recv(1)


def main() -> None:
    """Answers the `BootRequest`, then runs the agent if the host has the launcher's code."""
    request: BootRequest | str = json.loads(sys.stdin.buffer.readline())
    if isinstance(request, str):
        attach(socket_name=request)
        return
    directory_errno = _enter_directory(request)
    _set_environment(request["variables"])
    package = _directory_of("tf_syncdist")
    facts = HostFacts(
        pid=os.getpid(),
        identity=_identity(),
        python=sys.executable,
        versions=installed_versions(),
        site_packages=sysconfig.get_path("purelib"),
        package=package,
        differing_modules=[
            path
            for path, expected in request["package_hashes"].items()
            if not package or hash_file(os.path.join(package, path)) != expected
        ],
        directory_errno=directory_errno,
        firewall=_firewall(),
    )
    _answer(facts)
    if not facts["differing_modules"] and not directory_errno:
        from tf_syncdist.cluster.agent import agent

        bootstrap = agent.Bootstrap(AGENT_SIGNATURE, hash_file)
        agent.serve(request["silence_seconds"], request["grace_seconds"], bootstrap)


if __name__ == "__main__":
    main()
