"""The shared state of one shard, and the base class of the components that use it."""

import random
import time
from collections.abc import Callable

from tf_syncdist import cutoff
from tf_syncdist.aggregation.rounds.round_events import Closed
from tf_syncdist.aggregation.rounds.rounds import Rounds
from tf_syncdist.aggregation.rounds.tallies import Tallies
from tf_syncdist.aggregation.workers.job_lock import JobLock
from tf_syncdist.aggregation.workers.member import Member
from tf_syncdist.aggregation.workers.outbox import Streams
from tf_syncdist.aggregation.workers.rejections import invalid, raise_if
from tf_syncdist.balancing.pause_limit import PauseLimit
from tf_syncdist.control.admission import check_hello
from tf_syncdist.control.quorum import Quorum
from tf_syncdist.control.shard_config import ShardConfig
from tf_syncdist.cutoff.policies.registry import deserialize, is_fixed, waits_for_all
from tf_syncdist.mixing import center_policies
from tf_syncdist.observability.lines import unfailing
from tf_syncdist.option_table import Trait, check, traits_named
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.wire import messages


class Shard:
    """The configuration, rounds and worker streams of one shard.

    Args:
        hello: Handshake of the first worker to connect, which defines the job's options.
        log: Called with each line for the aggregator's log.
        worker_bytes: Maximum number of bytes buffered for one worker; see `Limits`.
        record_trace: File for the workers' step times; empty to record none.
        new_rounds: `Rounds` or a subclass, such as `RecordedRounds`.

    Attributes:
        aggregator_id: Random ID that distinguishes this aggregator from the shard's other hosts.
        lock: Guards all `JobPart`s. Callers must hold it unless a method states otherwise.
        members: All workers that have ever connected.
        waits_for_all: Whether rounds wait for all workers.
        traits: The options of the job that limit the advice in the aggregator's messages.
        has_other_shards: Whether the job has, or may get, more than one shard.
        center_policy: How workers average with a central model; `None` if the job has none.
        handlers: The handler for each message type.
    """

    def __init__(
        self,
        hello: pb.Hello,
        log: Callable[[str], None] = lambda text: None,
        worker_bytes: int = 2**30,
        record_trace: str = "",
        new_rounds: Callable[..., Rounds] = Rounds,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        raise_if(check_hello(hello, messages.PROTOCOL))
        self.config = config = ShardConfig.from_hello(hello)
        self.hello, self.clock, self.log = hello, clock, unfailing(log)
        self.worker_bytes, self.record_trace = worker_bytes, record_trace
        self.has_other_shards = max(hello.num_shards, hello.standbys) > 1
        dice = random.SystemRandom()
        self.aggregator_id = dice.getrandbits(63)
        self.lock = JobLock()
        self.streams = Streams()
        self.members: dict[int, Member] = {}
        self.handlers: dict[str, Callable[..., tuple[Closed, ...] | None]] = {}
        self.traits = traits_named(hello.traits)
        try:
            self.policy = deserialize(hello.cutoff)
            self.waits_for_all = waits_for_all(self.policy)
            self.policy_name, pauses = str(self.policy), None
            if Trait.AUTO_SHARES in self.traits and isinstance(self.policy, cutoff.LearnedCutoff):
                pauses = PauseLimit(hello.num_workers, self.policy.min_fraction, hello.steps_ahead)
                self.policy = cutoff.FullSync()
            self.center_policy = center_policies.deserialize(hello.center) if hello.center else None
            if hello.deterministic and not self.waits_for_all:
                received = f"cutoff={hello.cutoff}"
                check({Trait.DETERMINISTIC: "deterministic=True", Trait.CUTOFF: received})
            self.quorum = Quorum(
                hello.num_workers,
                # In an even split, this shard may have failed over to the other half, so the
                # coordinator breaks the tie.
                wins_tie=True if hello.has_ps else False if hello.shard else None,
                is_alone=not config.can_fail_over,
                job_seed=0 if hello.shard else dice.getrandbits(63),
                tell=lambda state: self.streams.tell_all(pb.ToWorker(state=state)),
                known_workers=config.known_workers if config.records_former_groups else (),
            )
            self.rounds = new_rounds(
                hello.num_workers,
                self.policy,
                hello.history_rounds,
                hello.history_bytes,
                hello.min_workers,
                hello.steps_ahead,
                follows=hello.shard > 0,
                quorum=self.quorum,
                is_timed=bool(record_trace) or not is_fixed(self.policy),
                elastic=hello.elastic,
                repeats=hello.repeats_rounds,
                pauses=pauses,
            )
        except ValueError as e:
            raise invalid(str(e)) from e
        self.tallies = Tallies(self.rounds, self.waits_for_all)
        if config.is_coordinator:
            self.quorum.annotate = self.tallies.add_to

    def route(self, **handlers: Callable[..., tuple[Closed, ...] | None]) -> None:
        """Registers handlers for worker messages, keyed by their `ToAggregator` field name."""
        self.handlers.update(handlers)


class JobPart:
    """A part of a job on one shard.

    A part registers its message handlers with `Shard.route`. A handler may return the slices that
    it has closed.
    """

    def __init__(self, shard: Shard) -> None:
        self.shard = shard
        self._hello, self._rounds, self._quorum = shard.hello, shard.rounds, shard.quorum
        self._roster, self._streams = shard.rounds.roster, shard.streams
        self._members = shard.members
        self._lock, self._clock, self._log = shard.lock, shard.clock, shard.log
