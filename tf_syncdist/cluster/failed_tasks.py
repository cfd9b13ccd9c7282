"""How tasks of a launcher learn that another one has failed for good, and wait for it no longer."""

import contextlib
import os
from collections.abc import Iterable, Iterator, Mapping

from tf_syncdist.cluster import unnamed_files

_VARIABLE = "TF_SYNCDIST_FAILED_TASKS"

_JOINED = "joined"
HOST_DOWN, HOST_UP = "host down", "host up"
"""Entries that say whether the launcher can reach a task's host. Neither is a failure."""


@contextlib.contextmanager
def shared_list() -> Iterator[dict[str, str]]:
    """Yields the environment variable by which tasks find the launcher's list.

    The launcher adds tasks that have failed and are not started again, and tasks add when they have
    joined their job. The list is a file without a name, so nothing is left behind however the
    launcher ends. Tasks open it through /proc.
    """
    with unnamed_files.create() as file:
        yield {_VARIABLE: unnamed_files.path_of(file)}


def note(environment: Mapping[str, str], address: str, what: str = _JOINED) -> None:
    """Adds that a task has joined, or how it ended, as in `worker 1 failed with exit code 3`."""
    # The launcher may have gone, or there is none.
    with (
        contextlib.suppress(OSError),
        open(environment.get(_VARIABLE, ""), "a", encoding="utf-8") as file,
    ):
        file.write(f"{address} {what}\n")


def how_it_failed(address: str) -> str:
    """Returns how the task at an address has ended for good, if it has."""
    return causes().get(address, "")


def causes() -> dict[str, str]:
    """Maps the address of each permanently failed task to a description of its failure."""
    events = (_JOINED, HOST_DOWN, HOST_UP)
    return {address: text for address, text in _entries() if text not in events}


def is_host_down(address: str) -> bool:
    """Returns whether the launcher currently has no contact with the host of a task."""
    states = {who: text for who, text in _entries() if text in (HOST_DOWN, HOST_UP)}
    return states.get(address) == HOST_DOWN


def failed_workers(addresses: Iterable[str]) -> set[int]:
    """Returns the indices of the permanently failed workers, given the addresses of all workers."""
    failed = causes()
    return {worker for worker, address in enumerate(addresses) if address in failed}


def who_will_never_join(addresses: Iterable[str]) -> str:
    """Returns how one of these tasks has ended for good without ever joining, if one has."""
    joined = {who for who, text in _entries() if text == _JOINED}
    return next(filter(None, (how_it_failed(a) for a in addresses if a not in joined)), "")


def has_joined(environment: Mapping[str, str], address: str) -> bool:
    """Returns whether a task has joined its job, as far as this machine's list knows."""
    return (address, _JOINED) in _entries(environment)


def _entries(environment: Mapping[str, str] = os.environ) -> list[tuple[str, str]]:
    try:
        with open(environment[_VARIABLE], encoding="utf-8") as file:
            pairs = [line.partition(" ") for line in file.read().splitlines()]
    except KeyError, OSError:
        return []
    return [(who, text) for who, _, text in pairs]
