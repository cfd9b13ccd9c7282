"""How workers of tests contribute to rounds, and what parts of a job stand on."""

from tf_syncdist.aggregation.rounds.rounds import Receipt, Rounds, SliceKey, SliceSpec
from tf_syncdist.aggregation.workers.outbox import Outbox
from tf_syncdist.aggregation.workers.part import Shard
from tf_syncdist.cutoff import FullSync
from tf_syncdist.cutoff.policies.registry import serialize
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire import messages

SPEC = SliceSpec(num_slices=1, dtype="float32", elements=10, layout=7)
TWO = SPEC._replace(num_slices=2)


def send(
    rounds: Rounds,
    worker: int,
    run: int = 0,
    exchange: int = 0,
    index: int = 0,
    spec: SliceSpec = SPEC,
    now: float = 0.0,
    elapsed: float = 0.0,
    withheld: bool = False,
) -> Receipt:
    """Contributes to one slice."""
    key = SliceKey(run, exchange, index)
    return rounds.contribute(worker, key, spec, now, elapsed, withheld=withheld)


def shard_with(rounds: Rounds) -> Shard:
    """Returns what parts stand on, with some rounds and a stream of each worker."""
    hello = pb.Hello(
        protocol=messages.PROTOCOL,
        num_workers=rounds.num_workers,
        cutoff=serialize(FullSync()),
        min_workers=1,
        detection_seconds=3.0,
    )
    shard = Shard(hello, clock=lambda: 0.0)
    shard.rounds, shard.quorum = rounds, rounds.quorum
    shard.streams.update({worker: Outbox() for worker in range(rounds.num_workers)})
    return shard


def told(outbox: Outbox) -> list[pb.ToWorker]:
    """Returns what a worker was told since."""
    found = []
    while not outbox._messages.empty():
        message = outbox._messages.get()[0]
        # Between messages something may be done.
        found += [] if callable(message) else [messages.decode(pb.ToWorker, message)[0]]
    return found
