"""What the service knows of one worker, besides its rounds. The job's lock guards it."""

import dataclasses

import numpy as np

from tf_syncdist.aggregation.workers.limits import Quota
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire.shared_segment import Segment, SegmentError

# An exchange in progress needs one segment, and each takes a file descriptor of the service.
_MOST_SEGMENTS = 64


class WorkerMemory:
    """The segments of one worker, opened to read its contributions."""

    def __init__(self) -> None:
        self._segments: dict[int, Segment] = {}

    def open(self, message: pb.Segment) -> pb.SegmentAnswer:
        try:
            if message.id in self._segments:
                raise SegmentError(f"segment {message.id} is there already")
            if len(self._segments) >= _MOST_SEGMENTS:
                raise SegmentError(f"{_MOST_SEGMENTS} segments are there already")
            self._segments[message.id] = Segment.open(message)
        except SegmentError as e:
            return pb.SegmentAnswer(id=message.id, error=str(e))
        return pb.SegmentAnswer(id=message.id)

    def read(self, location: pb.Location, nbytes: int) -> np.ndarray | None:
        """Returns bytes of a segment without copying them; `None` if there are no such ones."""
        segment = self._segments.get(location.segment)
        if segment is None or location.offset + nbytes > segment.data.nbytes:
            return None
        return segment.data[location.offset : location.offset + nbytes]


@dataclasses.dataclass(slots=True, eq=False)
class Member:
    """A worker as it has come last. Each stream makes a new one, so nothing old is left in it.

    Attributes:
        quota: How much its stream may still make the service keep.
        address: By which people know it.
        standby: Which of the services that stand by is on its machine, if any is.
        memory: Its segments, from which its values are read, as long as its stream is open.
        pieces: How many pieces of its last batch it has computed, if workers share them out.
    """

    quota: Quota
    address: str
    standby: int | None
    memory: WorkerMemory | None = dataclasses.field(default_factory=WorkerMemory)
    pieces: int = 0
