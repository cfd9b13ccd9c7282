"""Frames: how messages travel, the same bytes on a socket and in a stream of gRPC.

A frame is the size of its header (4 bytes) and that of its payload (8 bytes), the header, which is
a message of protobuf, zeros up to a multiple of 16 bytes, and the payload, which is bulk data.
"""

import dataclasses
import struct
from collections.abc import Buffer, Sequence

from google.protobuf.message import DecodeError
from google.protobuf.message import Message as AnyMessage

from tf_syncdist.proto import tf_syncdist_pb2 as pb

PROTOCOL = 60
# The size of a `RaisedError`, which becomes a part of the job's state.
MAX_ERROR_BYTES = 4096

LOOP_ARGUMENTS = 2**64 - 1
"""The `input` of a `FirstBatch` that describes the arguments of a custom loop's step."""

INPUT_BRANCHES = 1024
"""The `input` of any other `FirstBatch` is the input's key times this, plus a zipped branch."""

# How much of a state a worker sends per connection before it hears that it has been handed on.
STATE_CREDIT_BYTES = 4 * 2**20
SERVICE = "tf_syncdist.v1.Aggregation"
TRAIN = f"/{SERVICE}/Train"
REPORT = f"/{SERVICE}/Report"
BEAT = f"/{SERVICE}/Beat"
ABORT = f"/{SERVICE}/Abort"

# In the first metadata of a stream: where frames can travel on sockets.
SOCKET_OFFER = "tf-syncdist-socket-bin"

# Workers cut slices, states and collectives into much smaller messages. Only the rows of an
# embedding table come close to this.
MAX_MESSAGE_BYTES = 256 * 2**20

# Protobuf objects need far more memory than their bytes, so these are few: enough for the
# manifest or the hashes of ten thousands of variables, and what the service adds to a worker's.
_MAX_HEADER_BYTES = {
    pb.ToAggregator: 4 * 2**20,
    pb.ToWorker: 8 * 2**20,
}

# Of so many runs a worker uses results in the service's memory at most. Each may take a file
# descriptor of the service.
MOST_READ_RUNS = 64

# What a worker sends at most, so that the service can send it on in one message.
MAX_PAYLOAD_BYTES = MAX_MESSAGE_BYTES - _MAX_HEADER_BYTES[pb.ToWorker]

LENGTHS = struct.Struct("<IQ")

# NumPy copies numbers before it adds them that do not begin at a multiple of their size.
_ALIGNMENT = 16


class WireError(ValueError):
    """Bytes that are no message of the contract."""


@dataclasses.dataclass(slots=True)
class Parts:
    """A message whose payload is where it was computed, or where it belongs.

    The payload consists of contiguous `buffers` of bytes, one after the other. They must stay as
    they are until the message is sent.
    """

    header: AnyMessage
    buffers: Sequence[memoryview]
    _frame: bytes = b""

    def __len__(self) -> int:
        """Returns how many bytes it takes, but for the header."""
        return LENGTHS.size + sum(buffer.nbytes for buffer in self.buffers)

    def whole(self) -> list[bytes | memoryview]:
        """Returns the frame piece by piece."""
        return [_front(self.header, len(self) - LENGTHS.size), *self.buffers]

    def joined(self) -> bytes:
        """Returns the frame in one piece, which takes the place of the others."""
        if not self._frame:
            frame = b"".join(self.whole())
            self.buffers = [memoryview(frame)[len(frame) - len(self) + LENGTHS.size :]]
            self._frame = frame
        return self._frame


# A message that is to be sent; bytes are the whole frame.
Sent = bytes | Parts


def encode(header: AnyMessage, *buffers: Buffer) -> bytes:
    """Returns the frame of a message with contiguous `buffers`, one after the other, as payload."""
    return b"".join((_front(header, sum(memoryview(p).nbytes for p in buffers)), *buffers))


def joined(message: Sent) -> bytes:
    """Returns a message in one piece, as gRPC needs it."""
    return message.joined() if isinstance(message, Parts) else message


def _front(header: AnyMessage, payload_bytes: int) -> bytes:
    """Returns what stands before the payload of a frame."""
    data = header.SerializeToString()
    return (LENGTHS.pack(len(data), payload_bytes) + data).ljust(payload_start(len(data)), b"\0")


def payload_start(header_bytes: int) -> int:
    """Returns how many bytes of a frame stand before its payload."""
    return -(-(LENGTHS.size + header_bytes) // _ALIGNMENT) * _ALIGNMENT


def decode[Message: (pb.ToAggregator, pb.ToWorker)](
    cls: type[Message], frame: bytes | memoryview
) -> tuple[Message, memoryview]:
    """Returns the header and a view of the payload of a frame.

    Raises a `WireError` if the bytes are no frame with such a message.
    """
    view = memoryview(frame)
    header_bytes, payload_bytes = LENGTHS.unpack_from(view) if len(view) >= LENGTHS.size else (0, 0)
    start = payload_start(header_bytes)
    if start + payload_bytes != len(view):
        raise WireError(
            f"Expected a frame of {start} header bytes and {payload_bytes} payload bytes, as its "
            f"prefix declares. Received: {len(view)} bytes. Install the same tf_syncdist version "
            "on all machines."
        )
    if cls is pb.ToAggregator and payload_bytes > MAX_PAYLOAD_BYTES:
        raise WireError(
            f"Expected a payload of at most {MAX_PAYLOAD_BYTES} bytes. Received: "
            f"{payload_bytes} bytes."
        )
    return decode_header(cls, view[LENGTHS.size : LENGTHS.size + header_bytes]), view[start:]


def decode_header[Message: (pb.ToAggregator, pb.ToWorker)](
    cls: type[Message], data: memoryview
) -> Message:
    """Returns the message in the header of a frame."""
    if len(data) > _MAX_HEADER_BYTES[cls]:
        raise WireError(
            f"Expected a {cls.__name__} message with at most {_MAX_HEADER_BYTES[cls]} bytes "
            f"besides the payload. Received: {len(data)} bytes."
        )
    try:
        header = cls.FromString(bytes(data))
    except DecodeError as e:
        raise WireError(
            f"Expected a {cls.__name__} message. Received: {len(data)} bytes ({e})."
        ) from e
    if header.WhichOneof("body") is None:
        raise WireError(
            f"Expected a {cls.__name__} message with a body that this version knows. "
            f"Received: {len(data)} bytes without one."
        )
    return header
