"""The formats of the call file and of each worker's result file."""

import enum
import json
import os
import struct
from typing import IO, NamedTuple

_RESULT_HEADER = struct.Struct("<BQ")


class CallHeader(NamedTuple):
    """The first line of the call file. The serialized function and arguments follow."""

    python_version: str

    def encode(self) -> bytes:
        return json.dumps(self).encode() + b"\n"

    @classmethod
    def read(cls, file: IO[bytes]) -> CallHeader:
        return cls(*json.loads(file.readline()))


class ResultKind(enum.IntEnum):
    """What a result file holds.

    `RETURNED` is followed by the serialized value. `RAISED` is followed by a line of JSON with
    the traceback, and by the serialized exception if it has a serialized form. `RETRIED` is
    like `RAISED`, but the worker has restarts left.
    """

    RETURNED = 1
    RAISED = 2
    RETRIED = 3


def write_result(path: str, kind: ResultKind, data: bytes) -> None:
    with open(path, "wb") as file:
        file.write(_RESULT_HEADER.pack(kind, len(data)))
        file.write(data)


def result_kind(file: IO[bytes]) -> ResultKind | None:
    """Returns what a result file holds, or `None` while it is empty or incomplete."""
    header = os.pread(file.fileno(), _RESULT_HEADER.size, 0)
    if len(header) < _RESULT_HEADER.size:
        return None
    kind, size = _RESULT_HEADER.unpack(header)
    is_complete = os.fstat(file.fileno()).st_size == _RESULT_HEADER.size + size
    return ResultKind(kind) if is_complete else None


def read_result(file: IO[bytes]) -> bytes:
    """Returns the data of a complete result file."""
    file.seek(_RESULT_HEADER.size)
    return file.read()
