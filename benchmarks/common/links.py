"""Runs `ip` and `tc` (package iproute2) for the links of `hosts.namespaces`."""

from __future__ import annotations

import contextlib
import os
import shutil
import subprocess

_COMMAND_SECONDS = 20.0
# Jumbo frames, as within a cluster: their headers take 1 % of the link, those of others 5 %.
MTU = 9000
# What may leave at once. The kernel hands over packets of up to 64 kB.
BURST_BYTES = 64 * 1024
# What waits in front of the bucket. Small, since nothing can overtake there; a socket has less on
# its way by itself as long as nobody else uses the link.
_QUEUE_BYTES = 512 * 1024


def why_not() -> str:
    """Returns why links cannot be limited here, or nothing."""
    if os.geteuid() != 0:
        return "network namespaces take root"
    for program in ("ip", "tc"):
        if shutil.which(program) is None:
            return f"there is no `{program}` (package iproute2)"
    return ""


def limit(device: str, gbps: float, namespace: str, burst_bytes: int, rtt_seconds: float) -> None:
    """Puts a token bucket in front of what leaves through a device.

    Args:
        device: Its name.
        gbps: 10^9 bits per second; 0 takes the bucket away.
        namespace: Where the device is.
        burst_bytes: Bytes that an idle link sends without delay; at least one frame.
        rtt_seconds: The round-trip time. As in a router, the queue holds at least that much data.
    """
    command = ("tc", "-n", namespace, "qdisc")
    if gbps:
        bucket = ("tbf", "rate", f"{round(gbps * 1e9)}bit", "burst", str(burst_bytes))
        queue_bytes = max(_QUEUE_BYTES, round(gbps * 1e9 / 8 * rtt_seconds))
        bucket = (*bucket, "limit", str(queue_bytes))
        run(*command, "replace", "dev", device, "root", *bucket)
    else:
        # There is none to delete where there has been no limit.
        with contextlib.suppress(RuntimeError):
            run(*command, "delete", "dev", device, "root")


def run(*command: str) -> str:
    """Returns what a command of iproute2 prints.

    Raises:
        RuntimeError: If it fails.
    """
    done = subprocess.run(command, capture_output=True, text=True, timeout=_COMMAND_SECONDS)
    if done.returncode:
        raise RuntimeError(f"{' '.join(command)}: {done.stderr.strip()}")
    return done.stdout
