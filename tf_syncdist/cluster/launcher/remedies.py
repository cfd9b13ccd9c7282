"""Advice for errors of a script that occur only because it runs in a job. No I/O."""

import re
from collections.abc import Sequence

_MISSING_FILE = r"\b(File)?NotFoundError|No such file|File not found|file does not exist"
# How Python and common libraries report a file that another process is creating or deleting.
_FILE_ERROR = re.compile(
    r"FileExistsError|AlreadyExistsError|already exists|Directory not empty"
    rf"|{_MISSING_FILE}"
    r"|Unable to (synchronously )?(open|create|lock) file|database is locked"
    r"|BadZipFile|BadGzipFile|ReadError|EOFError|UnpicklingError|DataLossError|EmptyDataError"
    r"|JSONDecodeError|UnidentifiedImageError|(file|data) (is|was) truncated|corrupted file"
    r"|Failed to read all data",
    re.IGNORECASE,
)
_INPUT_ERROR = re.compile(r"EOF when reading a line")
_CLUSTER_ERROR = re.compile(r"KeyError: '(chief|master|SLURM_\w+)'|Not running inside a SLURM step")


def is_missing_file(error: str) -> bool:
    return bool(re.search(_MISSING_FILE, error, re.IGNORECASE))


def missing_file_advice(hosts: Sequence[str]) -> str:
    return (
        f"a file is missing on {', '.join(hosts)}. --copy sends the project folder, except for the "
        "files that it lists as left out; put other files on every host yourself. A file that a "
        "worker writes exists only on its host, unless the hosts share that folder"
    )


def file_race_advice(error: str) -> str:
    """Returns advice if a worker's error may come from another worker's access to a file."""
    if input_advice(error) or not _FILE_ERROR.search(error):
        return ""
    return (
        "every worker runs the whole script, so another one may have been creating or deleting "
        "this file. If so, prepare files inside `with strategy.chief_first():` and skip those that "
        "exist (`exist_ok=True`), or write them only `if strategy.is_chief` and call "
        "`strategy.barrier()` before reading them"
    )


def input_advice(error: str) -> str:
    """Returns advice if a worker's error comes from `breakpoint()` or `input()`."""
    if not _INPUT_ERROR.search(error):
        return ""
    return (
        "only worker 0 of a local job that runs in a terminal has standard input. Call "
        "`breakpoint()` or `input()` there, under `if strategy.is_chief:`, or run the script with "
        '`python` alone. See "Debugging" in docs/troubleshooting.md'
    )


def cluster_advice(error: str) -> str:
    """Returns advice if a script has failed because it expects another kind of cluster."""
    if not _CLUSTER_ERROR.search(error):
        return ""
    return (
        "the launcher starts `worker` tasks, without a `chief` task or Slurm's variables. Create "
        "the strategy without a cluster resolver, and use `strategy.is_chief`, "
        "`strategy.worker_index` and `strategy.num_workers`, which work in every cluster"
    )
