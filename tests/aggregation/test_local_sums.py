"""Which worker of a machine is asked for what."""

import numpy as np
import pytest

from tf_syncdist.aggregation.reduce.local_sums import LocalSums
from tf_syncdist.aggregation.reduce.slice_sums import DenseSlice
from tf_syncdist.aggregation.rounds.round_events import (
    Closed,
    Outcome,
    SliceKey,
    SliceSpec,
)
from tf_syncdist.aggregation.rounds.rounds import Rounds
from tf_syncdist.cutoff import FullSync
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire import messages

from .contributing import shard_with

KEY = SliceKey(0, 0, 0)
SPEC = SliceSpec(1, "float32", 4, 7)


class Machines:
    """Workers 0 and 1 on one machine, 2 and 3 on another one, and what each is told."""

    def __init__(self) -> None:
        self.rounds = Rounds(4, FullSync())
        shard = shard_with(self.rounds)
        self.streams, self.sums = shard.streams, LocalSums(shard)
        for worker in range(4):
            self.rounds.roster.connect(worker)
            self.sums.enter(worker, "left" if worker < 2 else "right")
        self.sums.look()

    def offer(self, worker: int) -> None:
        """Lets a worker offer its values."""
        offer = pb.Contribution(num_slices=1, dtype=pb.FLOAT32, elements=4, layout=7)
        offer.location.offset = 64 * worker
        offer.memory.SetInParent()
        self.sums._on_offer(worker, offer)
        self.sums.look()

    def send(self, worker: int, *others: int) -> bool:
        """Lets a worker send values; returns whether they are taken."""
        if not self.sums.admits(worker, KEY, SPEC, others):
            return False
        self.rounds.contribute(worker, KEY, SPEC, 0.0, others=others)
        self.sums.look()
        return True

    def told(self, worker: int) -> list[object]:
        """Returns what a worker was told since: whose values to add, or which result came."""
        found: list[object] = []
        outbox = self.streams[worker]
        while not outbox._messages.empty():
            header, payload = messages.decode(
                pb.ToWorker, messages.joined(outbox._messages.get()[0])
            )
            if header.WhichOneof("body") == "local_sum":
                found.append([other.worker for other in header.local_sum.others])
            elif header.HasField("result"):
                found.append(header.result.location.offset if not payload else "result")
        return found


@pytest.fixture
def machines() -> Machines:
    return Machines()


def test_one_is_asked_when_nobody_else_is_to_come(machines: Machines) -> None:
    assert machines.sums.neighbours == [0, 1, 2, 3]
    machines.offer(1)
    machines.offer(2)
    assert not any(map(machines.told, range(4)))
    machines.offer(0)
    assert [machines.told(w) for w in range(4)] == [[[1]], [], [], []]
    assert machines.send(0, 1)
    assert list(machines.rounds._find(KEY).contributors) == [0, 1]
    # It does not offer its values, so its neighbour is not to wait for it.
    assert machines.send(3)
    assert machines.told(2) == [[]]
    assert machines.send(2)
    assert machines.rounds._find(KEY).closed


@pytest.mark.parametrize("gone", [0, 1])
def test_each_is_asked_for_its_own_when_one_is_gone(machines: Machines, gone: int) -> None:
    machines.offer(0)
    machines.offer(1)
    assert machines.told(0) == [[1]]
    left = 1 - gone
    machines.streams.pop(gone)
    machines.sums.leave(gone)
    machines.rounds.roster.lose(gone)
    machines.sums.look()
    assert machines.told(left) == [[]]
    # It was on its way.
    assert left or not machines.send(0, 1)
    assert machines.send(left)
    assert machines.sums.neighbours == [2, 3]


def test_a_sum_of_who_was_silent_comes_too_late(machines: Machines) -> None:
    machines.offer(0)
    machines.offer(1)
    machines.rounds.roster.silence({0})
    machines.sums.look()
    assert machines.told(1) == [[]]
    assert machines.send(1)
    machines.rounds.roster.silence(())
    assert not machines.send(0, 1)
    assert machines.told(0) == [[1], []]
    assert machines.send(0)
    assert list(machines.rounds._find(KEY).contributors) == [1, 0]


def closed_slice(machines: Machines) -> DenseSlice:
    """Returns a slice with the sum of workers 0 and 1, and the values of the others."""
    machines.offer(0)
    machines.offer(1)
    assert machines.send(0, 1) and machines.send(2) and machines.send(3)
    slot = DenseSlice(pb.Contribution(dtype=pb.FLOAT32, elements=4), 0, None, False)
    slot.add(0, np.ones(4, np.float32))
    slot.added, slot.closed = {0, 2, 3}, Closed(KEY, (0, 1, 2, 3), "", SPEC)
    slot.finish(4)
    machines.told(0)
    return slot


def test_a_result_is_read_where_the_sum_was_made(machines: Machines) -> None:
    assert machines.sums.publish(KEY, closed_slice(machines)) == {1}
    machines.sums._on_local_result(0, pb.LocalResult())
    assert machines.told(1) == [0]
    machines.sums._on_local_result(1, pb.LocalResult(wanted=True))
    assert machines.told(1) == ["result"]


@pytest.mark.parametrize("how", ["failed", "gone", "silent", "ahead", "forgotten", "unreadable"])
def test_a_result_that_is_not_handed_on_is_sent(machines: Machines, how: str) -> None:
    assert machines.sums.publish(KEY, closed_slice(machines)) == {1}
    if how == "failed":
        machines.sums._on_local_result(0, pb.LocalResult(failed=True))
    elif how == "gone":
        machines.sums.leave(0)
    elif how == "silent":
        machines.rounds.roster.silence({0})
        machines.sums.look()
    elif how == "ahead":
        machines.rounds.finish(2, 0, 1, Outcome.CONTRIBUTED)
        machines.rounds.resume(0, 1, 1)
        machines.sums.look()
    elif how == "unreadable":
        # It could not read another one, and is still there.
        machines.sums.leave(1)
        assert machines.sums.neighbours == [2, 3]
    else:
        machines.sums.forget(0)
    assert machines.told(1) == ["result"]
    machines.sums._on_local_result(0, pb.LocalResult())
    assert machines.told(1) == []
