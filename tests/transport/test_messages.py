"""Frames: what is written is read again, and anything else is a WireError."""

import struct
import tracemalloc

import numpy as np
import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire import messages

HEADERS = [
    pb.ToAggregator(hello=pb.Hello(protocol=1, worker=3, cutoff="{}", history_bytes=2**63)),
    pb.ToAggregator(contribution=pb.Contribution()),
    pb.ToAggregator(collective_part=pb.CollectivePart(step=1, layout=2**64 - 1)),
    pb.ToAggregator(
        manifest=pb.Manifest(variables=[pb.VariableSpec(name="kernel/ä", shape=[-1, 2**40])])
    ),
    pb.ToWorker(result=pb.Result(step=1, contributors=[2, 0, 1])),
    pb.ToWorker(all_gone=pb.AllGone()),
]
FUZZ = settings(
    max_examples=1000,
    deadline=None,
    derandomize=True,
    database=None,
    suppress_health_check=list(HealthCheck),
)
# Python's objects around a message, and what NumPy or protobuf says about it.
SPARE_BYTES = 64 * 2**10


@pytest.mark.parametrize("size", [0, 1, 127, 2**20 + 1])
@pytest.mark.parametrize("header", HEADERS, ids=lambda header: header.WhichOneof("body"))
def test_what_is_written_is_read_again(header: object, size: int) -> None:
    payload = np.random.default_rng(size).bytes(size)
    frame = messages.encode(header, payload)
    found, view = messages.decode(type(header), frame)
    assert found == header and view == payload
    # It is a view into the message, and NumPy can add it where it is.
    assert view.obj is frame and (len(frame) - size) % 16 == 0
    pieces = [memoryview(payload)[: size // 3], memoryview(payload)[size // 3 :]]
    parts = messages.Parts(header, pieces)
    assert b"".join(parts.whole()) == messages.joined(parts) == messages.joined(frame) == frame
    # All receivers share it.
    assert messages.joined(parts) is messages.joined(parts) and b"".join(parts.whole()) == frame
    assert len(parts) == 12 + size


def test_a_frame_is_what_the_contract_says() -> None:
    header = pb.ToAggregator(contribution=pb.Contribution(step=1))
    data = header.SerializeToString()
    expected = struct.pack("<IQ", len(data), 3) + data
    expected += bytes(-len(expected) % 16) + b"abc"
    assert messages.encode(header, b"abc") == expected


def test_pieces_of_any_type_are_joined() -> None:
    floats = np.arange(3, dtype="<f4")
    pieces = [b"ab", memoryview(floats), b"", memoryview(floats)[1:2].cast("B"), bytearray(b"z")]
    data = messages.encode(HEADERS[1], *pieces)
    expected = b"ab" + floats.tobytes() + floats[1:2].tobytes() + b"z"
    assert messages.decode(pb.ToAggregator, data)[1] == expected


def frame_of(header: bytes, payload: bytes = b"") -> bytes:
    """A frame with any bytes in the place of its header."""
    front = struct.pack("<IQ", len(header), len(payload)) + header
    return front.ljust(messages.payload_start(len(header)), b"\0") + payload


def test_fields_of_later_versions_are_skipped() -> None:
    later = b"\x82\x08\x03abc" + HEADERS[1].SerializeToString()  # Field 128.
    header, payload = messages.decode(pb.ToAggregator, frame_of(later, b"abc"))
    assert header.WhichOneof("body") == "contribution" and payload == b"abc"


GOOD = messages.encode(HEADERS[2], b"abc")


@pytest.mark.parametrize(
    "data, why",
    [
        (b"", "Install the same tf_syncdist version on all machines"),
        (HEADERS[0].SerializeToString(), "Install the same tf_syncdist version on all machines"),
        (GOOD[:-1], "Expected a frame"),
        (GOOD + b"\0", "Expected a frame"),
        (struct.pack("<IQ", 2**32 - 1, 2**64 - 1), "Expected a frame"),
        (frame_of(b""), "without one"),
        (frame_of(b"\xc2\x3e\x00"), "without one"),
        (frame_of(HEADERS[2].SerializeToString()[:-1]), "Expected a ToAggregator message"),
        (frame_of(b"\x0a\x03\x2a\x01\xff"), "Received: 5 bytes"),  # A cutoff that is no UTF-8.
        (frame_of(bytes(5 * 2**20)), "besides the payload"),
        (frame_of(b"", bytes(2**28 - 2**22)), "Expected a payload of at most"),
    ],
)
def test_malformed_messages(data: bytes, why: str) -> None:
    tracemalloc.start()
    try:
        with pytest.raises(messages.WireError, match=why) as error:
            messages.decode(pb.ToAggregator, data)
        assert tracemalloc.get_traced_memory()[1] < SPARE_BYTES
    finally:
        tracemalloc.stop()
    assert len(str(error.value)) < 500


@st.composite
def mutated(draw: st.DrawFn) -> tuple[type, bytes]:
    """A frame to which a few things have happened."""
    header = draw(st.sampled_from(HEADERS))
    data = messages.encode(header, draw(st.binary(max_size=40)))
    for _ in range(draw(st.integers(0, 3))):
        at = draw(st.integers(0, len(data)))
        to = draw(st.integers(at, len(data)))
        put = draw(st.binary(max_size=12))
        data = draw(st.sampled_from([data[:at] + put + data[to:], data[:at] + put + data[at:]]))
    # Otherwise hardly any header would be looked at.
    return type(header), draw(st.sampled_from([data, frame_of(data[12:])]))


@FUZZ
@given(mutated() | st.tuples(st.sampled_from([pb.ToAggregator, pb.ToWorker]), st.binary()))
def test_any_bytes_are_a_message_or_a_wire_error(case: tuple[type, bytes]) -> None:
    cls, data = case
    tracemalloc.start()
    try:
        header, payload = messages.decode(cls, data)
    except messages.WireError as e:
        assert 0 < len(str(e)) < 500
    else:
        assert header.WhichOneof("body") is not None
        assert data.endswith(payload) and len(payload) < len(data)
    finally:
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
    assert peak <= len(data) + SPARE_BYTES
