"""Certificates for a single job, made by the system's `openssl`.

The private key is in a temporary directory only while it is generated.
"""

import re
import shutil
import subprocess
import tempfile
from collections.abc import Iterable
from pathlib import Path

from tf_syncdist.cluster.launcher.arguments import LaunchError

_SECONDS = 30.0

# The first version with the setting `rand_serial`.
_MIN_VERSION = (1, 1, 1)

# `openssl req -x509` would make the certificate valid from now, which a slow clock would reject.
_SETTINGS = """
[ca]
default_ca = job
[job]
database = index
new_certs_dir = .
rand_serial = yes
default_md = sha256
default_startdate = 20200101000000Z
default_enddate = 20491231235959Z
policy = subject
x509_extensions = task
[subject]
commonName = supplied
[req]
distinguished_name = asked
[asked]
[task]
basicConstraints = critical,CA:TRUE
subjectAltName = {names}
"""
_COMMANDS = (
    "req -new -config settings -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes "
    "-subj /CN=tf_syncdist -keyout key -out request",
    "ca -batch -notext -config settings -selfsign -keyfile key -in request -out certificate",
)


def check_openssl() -> None:
    """Raises a `LaunchError` unless a suitable `openssl` is installed."""
    advice = "Install OpenSSL 1.1.1 or newer, for example with `sudo apt install openssl`."
    if shutil.which("openssl") is None:
        raise LaunchError(
            "A job on several hosts needs the program `openssl` for its certificates, but there "
            f"is none on PATH. {advice}"
        )
    version = _openssl("version")
    match = re.match(r"OpenSSL (\d+)\.(\d+)\.(\d+)", version)
    if match and tuple(map(int, match.groups())) < _MIN_VERSION:
        raise LaunchError(f"{version.strip()} is too old to make the job's certificates. {advice}")


def make(addresses: Iterable[str]) -> dict[str, bytes]:
    """Returns the TLS files for tasks at some IP addresses, by environment variable.

    All tasks present one self-signed certificate. No file of it stays on this host.
    """
    names = ",".join(f"IP:{address}" for address in dict.fromkeys(addresses))
    with tempfile.TemporaryDirectory(prefix="tf_syncdist") as directory:
        folder = Path(directory)
        (folder / "settings").write_text(_SETTINGS.format(names=names))
        (folder / "index").touch()
        for command in _COMMANDS:
            _openssl(command, folder)
        certificate, key = (folder / "certificate").read_bytes(), (folder / "key").read_bytes()
    return {
        "TF_SYNCDIST_TLS_CA": certificate,
        "TF_SYNCDIST_TLS_CERT": certificate,
        "TF_SYNCDIST_TLS_KEY": key,
    }


def _openssl(command: str, folder: Path | None = None) -> str:
    try:
        done = subprocess.run(
            ["openssl", *command.split()],
            cwd=folder,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=_SECONDS,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        reason = str(error)
    else:
        if done.returncode == 0:
            return done.stdout
        reason = done.stderr[-500:]
    raise LaunchError(
        f"The launcher could not make the job's certificates: `openssl {command}` failed "
        f"({reason}). Check that OpenSSL 1.1.1 or newer is installed and works."
    )
