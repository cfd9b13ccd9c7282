"""Rejects what this operating system cannot run: on macOS several processes, on Windows all."""

import platform
import sys

from tf_syncdist.errors import UnsupportedPlatformError

_USAGE_STATUS = 2


def reject_windows() -> None:
    """Raises an `UnsupportedPlatformError` on Windows, which lacks POSIX signals and file locks."""
    if platform.system() == "Windows":
        require_linux("tf_syncdist")


def require_linux(feature: str) -> None:
    """Raises an `UnsupportedPlatformError` that names `feature`, unless this is Linux."""
    if reason := _why_unsupported(feature):
        raise UnsupportedPlatformError(reason)


def exit_unless_linux(command: str) -> None:
    """Ends a command with one line of explanation, unless this is Linux."""
    if reason := _why_unsupported(f"`tf-syncdist {command}`"):
        print(reason, file=sys.stderr)
        sys.exit(_USAGE_STATUS)


def _why_unsupported(feature: str) -> str:
    """Returns the error message for a feature that needs Linux; on Linux, an empty string."""
    system = platform.system()
    if system == "Linux":
        return ""
    if system == "Windows":
        fix = "Install WSL 2, and run Python there."
    else:
        fix = "Use a Linux host or container, or train in a single process with `python script.py`."
    name = "macOS" if system == "Darwin" else system
    return f"{feature} requires Linux, but this machine runs {name}. {fix}"
