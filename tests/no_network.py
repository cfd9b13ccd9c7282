"""Runs a command in a network namespace that has only loopback, so cloud clients reach nothing."""

import subprocess

import pytest

_PREFIX = ["unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "-"]


def isolated(*command):
    """Returns the command with the prefix that isolates it, or skips the test."""
    if subprocess.run(["env", *_PREFIX, "true"], capture_output=True, timeout=60).returncode:
        pytest.skip("needs iproute2, and the permission to create a network namespace")
    return [*_PREFIX, *map(str, command)]
