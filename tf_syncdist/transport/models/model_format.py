"""The wire format for gossip: peers send each other whole models of the same training."""

import contextlib
import threading
import time
from collections.abc import Iterator, Sequence
from typing import cast

import numpy as np

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.models.model_holder import Model
from tf_syncdist.transport.session.state_transfer import Spec
from tf_syncdist.transport.wire import messages
from tf_syncdist.transport.wire.message_socket import MessageSocket

# Size limit for a message header, and for a message without values.
MOST_HEADER_BYTES = 2**13

# The minimum transfer rate that timeouts assume.
_LEAST_BYTES_PER_SECOND = 10 * 2**20

# Replies that carry no model.
ABSENT, DONE = (
    messages.encode(pb.ToWorker(center_value=pb.CenterValue(verdict=verdict)))
    for verdict in (pb.CENTER_ABSENT, pb.CENTER_DONE)
)


class ModelFormat:
    """The wire format of the models that gossip peers exchange in one training of a job."""

    def __init__(
        self, variables: Sequence[Spec], job_seed: int, worker: int, key: tuple[int, int] = (0, 0)
    ) -> None:
        self._tensors = [(int(np.prod(shape)), np.dtype(dtype)) for _, dtype, shape in variables]
        self._nbytes = sum(size * dtype.itemsize for size, dtype in self._tensors)
        # The service has already checked that all workers train the same variables.
        self._about = pb.CenterRequest(
            worker=worker, job_seed=job_seed, fit=key[0], revision=key[1]
        )

    @property
    def nothing(self) -> Model:
        """The empty sum of models, to which the models that peers push are added."""
        return Model(0, [np.zeros(1, dtype) for _, dtype in self._tensors])

    def seconds(self, patience: float) -> float:
        """Returns the timeout for receiving a model: `patience` plus its transfer time."""
        return patience + self._nbytes / _LEAST_BYTES_PER_SECOND

    def request(self, action: pb.CenterAction, serial: int = 0) -> bytes:
        request = pb.CenterRequest(action=action, serial=serial)
        request.MergeFrom(self._about)
        return messages.encode(pb.ToAggregator(center_request=request))

    def is_asked_for(self, request: pb.CenterRequest) -> bool:
        """Returns whether a peer's request belongs to the current training run.

        Compares the `fit` and weight revision. Raises a `WireError` if it is from another job.
        """
        ours = self._about
        if request.job_seed != ours.job_seed:
            raise messages.WireError(
                f"Rejected a gossip request from worker {request.worker} of another job. Stop the "
                "remaining processes of that job."
            )
        return (request.fit, request.revision) == (ours.fit, ours.revision)

    def receive(self, connected: MessageSocket, with_values: bool = True) -> Model | None:
        """Reads a model from a peer's connection; returns `None` if the peer has no model.

        Raises a `WireError` on an unexpected message, or if the peer rejects the request.
        """
        nbytes = self._nbytes if with_values else 0
        found = connected.receive(None, nbytes + MOST_HEADER_BYTES)
        if found is None:
            raise ConnectionResetError("the peer closed the connection")
        header, payload = messages.decode(pb.ToWorker, cast(memoryview, found))
        if header.WhichOneof("body") != "center_value":
            raise messages.WireError(
                header.center_state.error or "The gossip peer sent a message that is not a model."
            )
        if header.center_value.verdict == pb.CENTER_ABSENT:
            return None
        if payload.nbytes != nbytes:
            raise messages.WireError(
                f"Expected a model of {nbytes} bytes. Received: {payload.nbytes} bytes."
            )
        values, start = [], 0
        for size, dtype in self._tensors if with_values else ():
            stop = start + size * dtype.itemsize
            values.append(np.frombuffer(payload[start:stop], np.uint8).view(dtype))
            start = stop
        return Model(header.center_value.version, values)


@contextlib.contextmanager
def deadline(connected: MessageSocket, seconds: float) -> Iterator[None]:
    """Closes the connection and raises `TimeoutError` if the block takes over `seconds`."""
    give_up_at = time.monotonic() + seconds
    timer = threading.Timer(seconds, connected.close)
    timer.daemon = True
    # No thread can start during shutdown; the sockets' longer timeouts apply then.
    with contextlib.suppress(RuntimeError):
        timer.start()
    try:
        yield
    except OSError:
        if time.monotonic() < give_up_at:
            raise
    finally:
        timer.cancel()
    if time.monotonic() >= give_up_at:
        raise TimeoutError(f"the model transfer took longer than {seconds:.1f} s")
