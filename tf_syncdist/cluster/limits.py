"""Resource limits of this process: CPU cores, memory and open files."""

import contextlib
import math
import os
import resource
from collections.abc import Callable, Iterator
from pathlib import Path

# Keys of memory.stat for caches that the kernel can reclaim. In cgroup v1, they exclude child
# groups; the keys that include them start with "total_".
_RECLAIMABLE = ("inactive_file", "active_file", "slab_reclaimable")

# Cap on the open-file limit; the largest job needs far fewer files.
_ENOUGH_FILES = 2**16


def visible_cores() -> int:
    """Returns the number of CPU cores on which this process may be scheduled."""
    return os.process_cpu_count() or 1


def usable_cores(root: Path = Path("/")) -> int:
    """Returns the number of CPU cores that this process can use, respecting cgroup quotas.

    A container with a CPU limit sees all cores of the host, but is throttled above its limit.
    """
    return min([visible_cores(), *_in_groups(root, "cpu", _cores_of_group)])


def available_bytes(root: Path = Path("/")) -> int | None:
    """Returns the memory available before an out-of-memory kill, or `None` if unknown.

    The page cache counts as free, as in `MemAvailable`, because the kernel reclaims it on demand.
    """
    left = list(_in_groups(root, "memory", _bytes_left_in_group))
    # "MemAvailable: 1234 kB"
    with contextlib.suppress(OSError, ValueError, KeyError):
        left.append(_numbers(root / "proc/meminfo")["MemAvailable:"] * 1024)
    return max(0, min(left)) if left else None


def raise_limit() -> int:
    """Raises this process's soft limit on open files; returns the new limit."""
    now, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = min(most, _ENOUGH_FILES)
    if now < wanted:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, most))
            return wanted
    return now


def _in_groups(root: Path, controller: str, read: Callable[[Path], int]) -> Iterator[int]:
    """Yields `read(folder)` for the cgroups of this process and their ancestors.

    `read` must raise for a group without a limit. In cgroup v1, each controller has its own tree.
    """
    groups = {}
    with contextlib.suppress(OSError, ValueError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, names, path = line.split(":", 2)
            groups.update(dict.fromkeys(names.split(","), path))
    for mount, name in (("sys/fs/cgroup", ""), (f"sys/fs/cgroup/{controller}", controller)):
        group = Path(groups.get(name, "").strip("/"))
        # A container often has its own cgroup at the mount point instead of the listed path. From
        # another namespace, the listed path can lie outside the mount point: "/../other".
        parts = [Path()] if ".." in group.parts else [group, *group.parents]
        for part in parts:
            with contextlib.suppress(OSError, ValueError):
                yield read(root / mount / part)


def _cores_of_group(folder: Path) -> int:
    if (folder / "cpu.max").exists():
        texts = (folder / "cpu.max").read_text().split()
    else:
        texts = [(folder / f"cpu.cfs_{name}_us").read_text() for name in ("quota", "period")]
    quota, period = map(int, texts)
    if quota <= 0:
        raise ValueError("no limit")
    return math.ceil(quota / period)


def _bytes_left_in_group(folder: Path) -> int:
    is_v2 = (folder / "memory.max").exists()
    names = ("max", "current") if is_v2 else ("limit_in_bytes", "usage_in_bytes")
    limit, taken = (int((folder / f"memory.{name}").read_text()) for name in names)
    with contextlib.suppress(OSError, ValueError):
        counts = _numbers(folder / "memory.stat")
        free = sum(counts.get(f"total_{n}", counts.get(n, 0)) for n in _RECLAIMABLE)
        # The two files are not read atomically.
        taken -= min(taken, free)
    return limit - taken


def _numbers(path: Path) -> dict[str, int]:
    """Parses a file of `name number` lines, such as memory.stat, into a dictionary."""
    lines = map(str.split, path.read_text().splitlines())
    return {words[0]: int(words[1]) for words in lines if len(words) > 1}
