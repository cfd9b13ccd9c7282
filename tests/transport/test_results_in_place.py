"""Results that are used where the service has written them, and what happens to that memory."""

from collections.abc import Callable, Sequence

import numpy as np
import pytest

from tf_syncdist.aggregation.rounds.rounds import Outcome
from tf_syncdist.propagation.slices import TensorSpec, plan
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.session import results
from tf_syncdist.transport.session import shared_memory as worker_memory
from tf_syncdist.transport.session.results import Received, results_in_place
from tf_syncdist.transport.session.session import Session
from tf_syncdist.transport.wire import messages
from tf_syncdist.transport.wire.packing import copies_out, copy, header_of
from tf_syncdist.transport.wire.shared_segment import Segment, host_id

from .hostile import hello, joined

Serve = Callable[..., object]
# The first one is cut into slices, the second one is too small to stay where it is.
SPECS = [TensorSpec("float32", (1100, 1024)), TensorSpec("float32", (9,))]
NBYTES = sum(4 * s.elements for s in SPECS)
WAY = plan(SPECS, 2**20, 1)


@pytest.fixture(autouse=True)
def _patient(monkeypatch: pytest.MonkeyPatch) -> None:
    # However slow the machine is, memory is used as soon as there is an answer.
    monkeypatch.setattr(worker_memory, "_ANSWER_SECONDS", 30.0)


def do_run(session: Session, run: int) -> dict[int, np.ndarray]:
    """Takes a worker through a run and returns the tensors that stay in the service's memory."""
    session.send(run, 0, WAY, [np.full(s.shape, run + 1, s.dtype) for s in SPECS])
    arrays = [np.full(s.shape, -7, s.dtype) for s in SPECS]
    in_place: dict[int, np.ndarray] = {}
    session.receive(run, 0, WAY, arrays, in_place=in_place)
    session.finish(pb.StepFinished(step=run, all_reduces=1, outcome=Outcome.CONTRIBUTED))
    for tensor, array in enumerate(arrays):
        assert (in_place.get(tensor, array) == 2 * (run + 1)).all()
    return in_place


def memory_of(service: object) -> int:
    """How many bytes the service has for results."""
    return sum(s.offer.size for s in service.servers[0].job.all_reduce._memory.segments)  # noqa: SLF001


def test_memory_is_used_again_when_nothing_refers_to_it(serve: Serve) -> None:
    service = serve(2)
    sessions = service.sessions()

    def work(session: Session) -> int:
        last, stayed = {}, 0
        for run in range(60):
            # As a variable does to which every result is assigned.
            last = do_run(session, run)
            if 0 in last:
                stayed += 1
                # What a worker changes there is changed for itself, and for this run.
                last[0][5 * run : 5 * run + 9] *= 7
        return stayed

    # Values travel in messages until there are answers about the memory.
    assert min(service.together(*(lambda s=s: work(s) for s in sessions))) > 40
    assert memory_of(service) <= 5 * (NBYTES + 2**20)


def test_what_is_kept_stays_as_it_is_and_of_many_runs_it_is_copied(serve: Serve) -> None:
    service = serve(2)
    sessions = service.sessions()
    most, runs = messages.MOST_READ_RUNS, messages.MOST_READ_RUNS + 30

    def work(session: Session) -> int:
        # A part of a tensor is enough.
        held = [do_run(session, run).get(0, [])[7:9] for run in range(runs)]
        for run, part in enumerate(held):
            assert len(part) == 0 or (part == 2 * (run + 1)).all()
        return sum(len(part) > 0 for part in held)

    # The first result in each new piece of memory travels in messages.
    assert 0 < max(service.together(*(lambda s=s: work(s) for s in sessions))) <= most
    assert memory_of(service) <= (most + 5) * (NBYTES + 2**20)


@pytest.mark.parametrize("order", [(0, 1, 2), (2, 1, 0), (1, 0, 2)])
@pytest.mark.parametrize("places", [(0, 1, 2), (2, 0, 1), (1, 2, 0)])
def test_slices_may_lie_anywhere(
    monkeypatch: pytest.MonkeyPatch, order: tuple[int, ...], places: tuple[int, ...]
) -> None:
    """Whichever comes first, and though each has a place of its own."""
    monkeypatch.setattr(results, "_LEAST_BYTES", 1)
    specs = [TensorSpec("float32", (2**14,)) for _ in range(3)]
    way = plan(specs, 2**16, 1)
    segment = Segment.create(3 * 2**16)
    opened = Segment.open(segment.offer, may_change=True)
    received = {}
    for number, place in enumerate(places):
        here = slice(place * 2**16, (place + 1) * 2**16)
        segment.data[here].view(np.float32)[:] = number + 1
        message = pb.Result(location=pb.Location(offset=here.start))
        received[number] = Received(message, opened.data[here].data, opened)
    arrays = [np.full(s.shape, -7, s.dtype) for s in specs]
    flat = [array.reshape(-1) for array in arrays]
    in_place = results_in_place(way, [(way.slices[n], received[n]) for n in order])
    for number in order:
        copy(copies_out(way.slices[number], received[number].payload, flat, in_place))
    assert len({id(tensor.base) for tensor in in_place.values()}) == bool(in_place)
    segment.close()
    for number, part in enumerate(way.slices):
        (tensor,) = (piece.tensor for piece in part.spans)
        assert (in_place.get(tensor, arrays[tensor]) == number + 1).all()
    if places == (0, 1, 2):
        assert len(in_place) == 3


def test_results_travel_in_messages_where_there_is_no_memory_for_them(serve: Serve) -> None:
    service = serve(2)
    sessions = service.sessions()
    service.servers[0].job.all_reduce._memory._most_bytes = NBYTES - 1  # noqa: SLF001

    def work(session: Session) -> bool:
        return any(do_run(session, run) for run in range(20))

    assert service.together(*(lambda s=s: work(s) for s in sessions)) == [False, False]
    assert memory_of(service) == 0


def test_memory_is_kept_for_a_worker_that_may_come_back() -> None:
    """Its stream is gone, but it may be using the last result all the same."""
    now = 0.0
    few = {"history_rounds": 0, "history_bytes": 0, "host": host_id()}
    job, outboxes = joined(*(hello(w, 3, 0, **few) for w in range(3)), clock=lambda: now)
    for outbox in outboxes:
        # As if it had answered that it can read them.
        outbox.opened.update(range(64))
    specs = [TensorSpec("float32", (2**15,))]
    way = plan(specs, None, 1)

    def do(run: int, workers: Sequence[int]) -> None:
        header = header_of(way.slices[0], way, run, 0)
        values = np.full(2**15, run + 1, np.float32).data.cast("B")
        for worker in workers:
            job.handle(worker, messages.encode(pb.ToAggregator(contribution=header), values))

    def finish(run: int, workers: Sequence[int]) -> None:
        for worker in workers:
            said = pb.StepFinished(step=run, all_reduces=1, outcome=pb.CONTRIBUTED)
            job.handle(worker, messages.encode(pb.ToAggregator(step_finished=said)))

    do(0, (0, 1, 2))
    block = job._delivery._blocks[0, 0]  # noqa: SLF001
    first = block.data.view(np.float32)
    assert (first == 3).all()
    job.lost(2, "its connection broke")
    finish(0, (0, 1))
    for run in range(1, 9):
        do(run, (0, 1))
        finish(run, (0, 1))
        assert (first == 3).all()
    # When nobody expects it any more, its memory can be used again.
    now = 60.0
    job.tick()
    assert (0, 0) not in job._delivery._blocks  # noqa: SLF001


@pytest.mark.parametrize("b", [0, 1])
def test_a_result_that_is_being_sent_to_another_host_is_not_overwritten(b: int) -> None:
    few = {"history_rounds": 0, "history_bytes": 0}
    job, (local, remote) = joined(hello(0, 2, b, host=host_id(), **few), hello(1, 2, b, **few))
    local.opened.update(range(64))
    way = plan([TensorSpec("float32", (2**15,))], None, 1)

    def complete(step: int, workers: Sequence[int]) -> None:
        header = pb.ToAggregator(contribution=header_of(way.slices[0], way, step, 0))
        values = np.full(2**15, step + 1, np.float32).data.cast("B")
        end = pb.StepFinished(step=step, all_reduces=1, outcome=pb.CONTRIBUTED)
        for message in ((header, values), (pb.ToAggregator(step_finished=end),)):
            for worker in workers:
                job.handle(worker, messages.encode(*message))

    contributors = range(2 - b)
    complete(0, contributors)
    remote.close()
    # A socket holds such a view after a partial send.
    (unsent,) = [m.buffers[0][64:] for m in remote.drain() if isinstance(m, messages.Parts)]
    for step in range(1, 9):
        complete(step, contributors)
        assert (np.frombuffer(unsent, np.float32) == len(contributors)).all()
    del unsent
    complete(9, contributors)
    assert (0, 0) not in job._delivery._blocks  # noqa: SLF001
