"""What the system lets this process have: cores, memory, open files."""

import contextlib
import math
import os
import resource
from collections.abc import Callable, Iterator
from pathlib import Path

# What memory.stat calls files that are kept in memory, which the system takes back by itself. In
# version 1 of control groups, these names are those of a group without the ones below it; what
# counts for both together begins with "total_".
_RECLAIMABLE = ("inactive_file", "active_file", "slab_reclaimable")

# The largest job needs far fewer.
_ENOUGH_FILES = 2**16


def usable_cores(root: Path = Path("/")) -> int:
    """Returns for how many cores this process may take time.

    A container with a CPU limit sees all cores of the machine, and is stopped for a part of each
    tenth of a second if it uses more than its limit.
    """
    return min([len(os.sched_getaffinity(0)), *_in_groups(root, "cpu", _cores_of_group)])


def available_bytes(root: Path = Path("/")) -> int | None:
    """Returns how much memory is left before the system ends a process for it, if it tells.

    Files that the system keeps in memory because they were read count as free, as they do in what
    it says of the whole machine: it drops them when memory is asked for.
    """
    left = list(_in_groups(root, "memory", _bytes_left_in_group))
    # "MemAvailable: 1234 kB"
    with contextlib.suppress(OSError, ValueError, KeyError):
        left.append(_numbers(root / "proc/meminfo")["MemAvailable:"] * 1024)
    return max(0, min(left)) if left else None


def raise_limit() -> int:
    """Lets this process open as many files as it may; returns how many."""
    now, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    wanted = min(most, _ENOUGH_FILES)
    if now < wanted:
        with contextlib.suppress(OSError, ValueError):
            resource.setrlimit(resource.RLIMIT_NOFILE, (wanted, most))
            return wanted
    return now


def _in_groups(root: Path, controller: str, read: Callable[[Path], int]) -> Iterator[int]:
    """Yields what `read` finds in the folders of this process' control groups and those above.

    It raises an error where there is no limit. In version 1, each controller has its own folders.
    """
    groups = {}
    with contextlib.suppress(OSError, ValueError):
        for line in (root / "proc/self/cgroup").read_text().splitlines():
            _, names, path = line.split(":", 2)
            groups.update(dict.fromkeys(names.split(","), path))
    for mount, name in (("sys/fs/cgroup", ""), (f"sys/fs/cgroup/{controller}", controller)):
        group = Path(groups.get(name, "").strip("/"))
        # A container often sees its own group at the mount point, and not the one that it is told
        # of. Seen from another namespace, that may lie beside the mount point: "/../other".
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
        # The two files are not of the same moment.
        taken -= min(taken, free)
    return limit - taken


def _numbers(path: Path) -> dict[str, int]:
    """Returns the first number of each line by the word before it."""
    lines = map(str.split, path.read_text().splitlines())
    return {words[0]: int(words[1]) for words in lines if len(words) > 1}
