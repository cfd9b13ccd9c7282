"""What the service has to say to the workers, to each of them in order."""

import contextlib
import queue
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import grpc

from tf_syncdist.propagation.queue import IN_ORDER, Acknowledging, CreditQueue, Urgency
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire import messages
from tf_syncdist.transport.wire.message_socket import SMALL_BYTES
from tf_syncdist.transport.wire.messages import Sent

# gRPC sends no status whose text is longer than some thousand bytes.
_MOST_DETAILS = 1500

# What a message takes besides its bytes, at least.
_MESSAGE_BYTES = 128

# How often it is looked whether others have been sent their results, and for how long.
_TURN_SECONDS, _MOST_TURN_SECONDS = 0.002, 10.0

# What is counted as refused, where nothing better is known than the status.
_REASONS = {
    grpc.StatusCode.INVALID_ARGUMENT: "message that no correct worker sends",
    grpc.StatusCode.ALREADY_EXISTS: "worker that is there already",
    grpc.StatusCode.DEADLINE_EXCEEDED: "stream without Hello in time",
    grpc.StatusCode.DATA_LOSS: "stream to a job that begins anew",
    grpc.StatusCode.INTERNAL: "message on which the service failed",
    grpc.StatusCode.RESOURCE_EXHAUSTED: "too much of something",
}


class Refused(Exception):
    """A message that the service refuses; the stream ends with this status.

    Args:
        details: What was expected and received.
        reason: As what it is counted; one of few. By default the status decides.
    """

    def __init__(self, code: grpc.StatusCode, details: str, reason: str = "") -> None:
        if len(details) > _MOST_DETAILS:
            half = _MOST_DETAILS // 2
            details = f"{details[:half]} [...] {details[-half:]}"
        # It may name what a worker has said, which need not be text that can be sent.
        details = details.encode(errors="backslashreplace").decode()
        super().__init__(details)
        self.code = code
        self.details = details
        self.reason = reason or _REASONS.get(code, code.name.lower())


class Outbox:
    """A queue of encoded messages that one stream drains.

    It holds references only: an aggregated slice is one buffer for all receivers. The rounds'
    window bounds how many results can stand in it, and `most_bytes` everything else, for a worker
    that does not read what it is sent.

    Args:
        shares: Whether the worker wants to share memory with the service.
        most_bytes: How many bytes may stand in it besides results; a stream for which there is
            more is refused.
        credit_bytes: If not 0, results leave by their urgency, and so many bytes of them may be on
            their way to the worker.

    Attributes:
        has_credit: Whether the worker limits its unacknowledged contributions.
        by_urgency: Whether results leave by their urgency, so that other messages overtake them.
            That starts with the first result that has a priority.
        is_closed: Whether nothing more can be put into it.
        refusal: With what the stream ends, if not in order.
        opened: The service's segments that the worker can read; `None` if it shares none.
        is_stuck: Whether there was more. The stream may be stuck in a message that is not read, and
            will not look for the refusal.
        is_own: Whether the worker is on the service's machine, and others are on other ones.
        is_silent: Whether nothing is heard of the worker, which may read nothing either.
        send_now: Sends small messages without the stream's thread, if set, and returns whether that
            was all. If not, the thread has to send the rest before anything else.
    """

    def __init__(
        self, shares: bool = False, most_bytes: int = 2**62, credit_bytes: int = 0
    ) -> None:
        self.opened: set[int] | None = set() if shares else None
        self.is_own = self.is_silent = self.is_closed = self.is_stuck = False
        self.send_now: Callable[..., bool] | None = None
        # What can wait for the next message, to be sent together with it, by the run it is about.
        self._postponed: dict[int, Callable[[], bytes]] = {}
        self._most_bytes = most_bytes
        # Each is written by one side only: the job, under its lock, and the stream.
        self._put_bytes = 0
        self._taken_bytes = 0
        # Messages, and what is to be done between them; each with what it counts for. `None` says
        # that nothing more comes.
        self._messages: queue.SimpleQueue[tuple[Any, int]] = queue.SimpleQueue()
        self.has_credit, self.by_urgency = credit_bytes > 0, False
        self.refusal: Refused | None = None
        self._lock = threading.Lock()
        self._urgent: CreditQueue[Sent] | None = CreditQueue(credit_bytes) if credit_bytes else None
        self._acknowledging = Acknowledging(credit_bytes)

    def put_result(self, message: Sent, urgency: Urgency, nbytes: int) -> None:
        """Appends a result with so many bytes of values, or what has to stand behind results."""
        self.by_urgency |= self.has_credit and urgency.priority < IN_ORDER
        if self._urgent is None or not self.by_urgency or urgency.priority == IN_ORDER:
            self.put(message, is_result=True)
        elif not self.is_closed:
            with self._lock:
                self._urgent.put(urgency, nbytes, message)
            self._look()

    def acknowledge(self, nbytes: int) -> None:
        """Takes note that results have arrived at the worker."""
        if self._urgent is not None:
            with self._lock:
                self._urgent.acknowledge(nbytes)
            self._look()

    def arrived(self, nbytes: int) -> None:
        """Takes note that contributions have arrived, and lets the worker send more."""
        nbytes = self._acknowledging.arrived(nbytes)
        if nbytes:
            self.put(messages.encode(pb.ToWorker(ack=pb.Ack(bytes=nbytes))))

    def _look(self) -> None:
        """Has the stream look whether a result may leave."""
        self._messages.put((lambda: None, 0))

    def postpone(self, run: int, make: Callable[[], bytes]) -> None:
        """Appends a message about a run that can wait for the next one, or for `flush`.

        It is made only then, when it is seldom needed.
        """
        self._postponed[run] = make
        if self.send_now is None:
            self.flush()

    def flush(self) -> None:
        """Sends what was postponed."""
        if self._postponed:
            _, make = self._postponed.popitem()
            self.put(make())

    def forget_postponed(self, run: int) -> None:
        """Does not send what was postponed about the runs before one."""
        if self._postponed:
            self._postponed = {r: m for r, m in self._postponed.items() if r >= run}

    def put(self, message: Sent, is_result: bool = False) -> None:
        """Appends a message; does nothing once closed."""
        if self.is_closed:
            return
        earlier = [make() for make in self._postponed.values()]
        self._postponed.clear()
        if (
            self.send_now is not None
            and len(message) <= SMALL_BYTES
            # Nothing is queued or being sent, so that this comes after all that was put before.
            and self._put_bytes == self._taken_bytes
            and not self.by_urgency
        ):
            if self.send_now(*earlier, message):
                return
            earlier, message = [], b""
        for one in earlier:
            self._append(one, len(one) + _MESSAGE_BYTES)
        self._append(message, _MESSAGE_BYTES if is_result else len(message) + _MESSAGE_BYTES)

    def _append(self, message: Sent | Callable[[], None], size: int) -> None:
        self._put_bytes += size
        if self._put_bytes - self._taken_bytes <= self._most_bytes:
            self._messages.put((message, size))
            return
        self.refusal = Refused(
            grpc.StatusCode.RESOURCE_EXHAUSTED,
            f"The worker is not reading its messages: the aggregator has queued {self._most_bytes} "
            "bytes for it, which is the limit (--max_worker_bytes).",
            "worker that does not read",
        )
        self.is_stuck = True
        # Nobody may ask for what is left.
        self.end()

    @property
    def unread_bytes(self) -> int:
        """How much is queued besides results."""
        return self._put_bytes - self._taken_bytes

    def then(self, act: Callable[[], None]) -> None:
        """Calls something on the stream's thread when all that is queued has been sent."""
        self._append(act, _MESSAGE_BYTES)

    def wait_for(self, others: Iterable[Outbox]) -> None:
        """Lets what is put from now on leave when others have been sent what is in theirs.

        A worker that is on the service's machine begins the next exchange only then. So its
        contributions take no bandwidth from the results that others still wait for.
        """
        left = [(other, other._put_bytes) for other in others]

        def wait() -> None:
            deadline = time.monotonic() + _MOST_TURN_SECONDS
            while time.monotonic() < deadline and not self.is_closed:
                if all(
                    other.is_closed or other.is_silent or other._taken_bytes >= nbytes
                    for other, nbytes in left
                ):
                    return
                time.sleep(_TURN_SECONDS)

        self._append(wait, _MESSAGE_BYTES)

    def close(self, refusal: Refused | None = None) -> None:
        """Ends the stream after what is queued, or at once with a status. May be called twice."""
        self.refusal = self.refusal or refusal
        self.is_closed = True
        self._messages.put((None, 0))

    def end(self, *last: bytes) -> None:
        """Ends the stream; messages may take the place of all that is queued."""
        self.is_closed = True
        with contextlib.suppress(queue.Empty):
            while True:
                self._messages.get_nowait()
        for one in (*last, None):
            self._messages.put((one, 0))

    def drain(self) -> Iterator[Sent]:
        """Yields messages until closed; raises a `Refused` if that was with one."""
        while True:
            message, size = self._messages.get()
            if self.refusal is not None:
                raise self.refusal
            if message is None:
                return
            if callable(message):
                message()
            else:
                yield message
            # gRPC has taken the message over when it asks for the next one.
            self._taken_bytes += size
            # What was said meanwhile comes first: little of it is said, and soon.
            while self._urgent is not None and self._messages.empty():
                with self._lock:
                    if not self._urgent.is_ready:
                        break
                    message, _ = self._urgent.take()
                yield message


class Streams(dict[int, Outbox]):
    """The outboxes of the connected workers."""

    def tell(self, worker: int, message: pb.ToWorker) -> None:
        """Says something to a worker, if it is connected."""
        if worker in self:
            self[worker].put(messages.encode(message))

    def tell_all(self, message: pb.ToWorker) -> None:
        """Says something to everybody."""
        self.put_all(messages.encode(message))

    def put_all(self, data: bytes) -> None:
        """Gives everybody a message."""
        for outbox in self.values():
            outbox.put(data)
