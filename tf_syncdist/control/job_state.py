"""The job metadata that is replicated on services and workers. No I/O, clocks or locks."""

from collections import Counter
from collections.abc import Iterable

from tf_syncdist.control import fit_progress
from tf_syncdist.proto import tf_syncdist_pb2 as pb

# Number of decisions kept per kind. A worker that was partitioned may rejoin in an input pass that
# the other workers left long ago.
_MOST_DECIDED = 300
# Failures carry a message, and no worker gets past one before all workers know of it.
_MAX_FAILURES = 4


class JobState:
    """The newest job metadata that this process knows, with queries on it.

    `message` is the protobuf, which must not be modified. The default is older than any other.
    `pending` lists the decisions that await an all-reduce.
    """

    def __init__(self, message: pb.JobState | None = None) -> None:
        self._hold(message or pb.JobState())

    def _hold(self, message: pb.JobState) -> None:
        self.message, self.members = message, frozenset(message.members)
        self._decided = {(one.kind, one.about): one for one in message.decided}
        self.pending = [one for one in message.decided if one.is_pending]

    @property
    def order(self) -> tuple[int, int]:
        """The state's version as `(term, number)`; a newer state compares greater."""
        return _order(self.message)

    def for_shard(self, shard: int) -> pb.JobState:
        """Returns the job metadata for a shard; only shard 0 gets its large fields."""
        if shard == 0:
            return self.message
        trimmed = pb.JobState()
        trimmed.CopyFrom(self.message)
        for name in ("pinned_results", "tallies", "share_changes", "examples"):
            trimmed.ClearField(name)
        return trimmed

    def take(self, message: pb.JobState) -> bool:
        """Adopts a job state unless a newer one is known; returns whether it was adopted."""
        if _order(message) < self.order:
            return False
        self._hold(message)
        return True

    def process_of(self, worker: int) -> int | None:
        """Returns the incarnation of a member; `None` if the worker is no member."""
        return dict(zip(self.message.members, self.message.processes, strict=False)).get(worker)

    def term_of(self, shard: int) -> int:
        """Returns the newest term in which a shard is known to be served; 0 if unknown."""
        # The coordinator's term is that of the state itself.
        terms = (*self.message.terms[shard : shard + 1], 0 if shard else self.message.term)
        return max(terms)

    @property
    def partners(self) -> tuple[dict[int, str], dict[int, str]]:
        """The gossip addresses by worker, as two maps: active workers and finished workers."""
        found: tuple[dict[int, str], dict[int, str]] = ({}, {})
        for one in self.message.partners:
            found[one.is_done][one.worker] = one.address
        return found

    def pinned_result(self, key: tuple[str, tuple[int, ...]]) -> pb.PinnedResult | None:
        """Returns the result of the collective with this name and index, if it is pinned."""
        for one in self.message.pinned_results:
            if (one.header.key.name, tuple(one.header.key.index)) == key:
                return one
        return None

    @property
    def epoch(self) -> pb.EpochBegun:
        """The most recently started epoch."""
        return self.message.epoch

    @property
    def latest_fit(self) -> int:
        """The highest number of a `fit` that is known to have begun."""
        return fit_progress.latest_fit(self.epoch)

    def has_left(self, fit: int) -> bool:
        """Returns whether the job has begun an epoch after the end of a `fit`."""
        return fit_progress.has_left(self.epoch, fit)

    @property
    def job_over(self) -> pb.StepDecision | None:
        """The decision on the job's last step, once a worker's script has finished."""
        return self._decided.get((pb.JOB_ENDS, 0))

    @property
    def job_failure(self) -> pb.StepDecision | None:
        """The decision that a worker's error ends the job, if there is one."""
        return self._decided.get((pb.JOB_FAILS, 0))

    def step_of(self, kind: pb.Change, about: int) -> int | None:
        """Returns the step at which a job-wide decision, such as a stop, applies; or `None`."""
        found = self._decided.get((kind, about))
        return None if found is None else found.step

    def is_due(self, kind: pb.Change, fit: int, step: int) -> bool:
        """Returns whether a decision about a `fit` applies after `step` steps."""
        found = self._decided.get((kind, fit))
        return found is not None and not found.is_pending and found.step <= step

    def has_ended(self, fit: int) -> bool:
        """Returns whether the job has completed a `fit`, or has left it with an exception."""
        is_completed = (pb.FIT_COMPLETES, fit) in self._decided
        return is_completed or self.has_left(fit) or self.failure_of(fit) is not None

    @property
    def labels(self) -> dict[int, int]:
        """The label of each recent `fit`, by its number."""
        return {one.fit: one.label for one in self.message.fit_labels}

    def labels_with(self, entry: pb.FitLabel) -> list[pb.FitLabel]:
        return [*self.message.fit_labels, entry][-_MOST_DECIDED:]

    @property
    def has_script_ended(self) -> bool:
        """Whether the chief's script is known to have succeeded."""
        return (pb.SCRIPT_ENDS, 0) in self._decided

    def exit_in(self, fit: int) -> pb.StepDecision | None:
        """Returns the decision that all workers exit in a `fit`, if there is one."""
        return self._decided.get((pb.SCRIPT_EXITS, fit))

    @property
    def faults(self) -> dict[int, pb.Fault]:
        """The workers' faults that no restart has resolved."""
        entries = (one for one in self.message.decided if one.kind == pb.WORKER_FAILS)
        return {one.worker: one.fault for one in entries if one.fault}

    def failure_of(self, fit: int) -> pb.StepDecision | None:
        """Returns the decision that a `fit` has failed for all workers, if there is one."""
        found = self._decided.get((pb.FIT_FAILS, fit))
        return found if found is not None and found.HasField("error") else None

    def decided_with(self, entry: pb.StepDecision) -> list[pb.StepDecision]:
        """Returns the job-wide decisions with `entry` added or replaced, and the oldest pruned."""
        entries = self._decided | {(entry.kind, entry.about): entry}
        kept = _MAX_FAILURES if entry.kind == pb.FIT_FAILS else _MOST_DECIDED
        too_old = sorted(key for key in entries if key[0] == entry.kind)[:-kept]
        return [entries[key] for key in sorted(entries.keys() - too_old)]

    def pass_at(self, step: int) -> int:
        """Returns the newest input pass that is known to have started by `step`."""
        ends = (one.step for one in self.message.decided if one.kind == pb.PASS_ENDS)
        return max((b for b in (self.message.entered_pass, *ends) if b <= step), default=0)

    def lacks(self, epoch: pb.EpochBegun) -> bool:
        """Returns whether an epoch is later than the last one that is known."""
        return fit_progress.order(epoch) > fit_progress.order(self.epoch)

    def trains(self, wanted: Counter[int], held: Iterable[int]) -> bool:
        """Returns whether the job trains the `wanted` variables in addition to those in `held`.

        Both are fingerprints. A script may build several identical models, so duplicates count.
        """
        return wanted <= Counter(self.message.variables) - Counter(held)

    def idle_shards(self, step: int | None = None) -> pb.IdleShards | None:
        """Returns the shards excluded from aggregation at `step` (default: the latest)."""
        decided = self.message.idle_shards
        return next((one for one in reversed(decided) if step is None or one.step <= step), None)

    def is_layered(self, step: int) -> bool:
        """Returns whether the default propagation sends the gradients of `step` by layers."""
        changes = reversed(self.message.schedule)
        return next((change.is_layered for change in changes if change.step <= step), False)

    def shares_at(self, step: int) -> tuple[int, ...] | None:
        """Returns the automatic shares of a step; `None` before the first change that is kept."""
        changes = reversed(self.message.share_changes)
        return next((tuple(change.shares) for change in changes if change.step <= step), None)


class PendingAcks:
    """Acknowledgements of job states that an aggregator does not have yet.

    Workers acknowledge a state by its ID, so a change costs a few bytes per worker and shard. A
    service that lacks the state requests it from one worker, and counts all votes when it arrives.
    """

    def __init__(self) -> None:
        self._acks: dict[int, pb.StateId] = {}
        self._asked: set[int] = set()

    def add(self, worker: int, ack: pb.StateId) -> bool:
        """Records an acknowledgement; returns whether to request the state from this worker."""
        is_requested = any(self._acks[other] == ack for other in self._asked - {worker})
        self._acks[worker] = ack
        if is_requested:
            self._asked.discard(worker)
        else:
            self._asked.add(worker)
        return not is_requested

    def remove(self, worker: int) -> None:
        self._acks.pop(worker, None)
        self._asked.discard(worker)

    def resolve(self, state: pb.JobState) -> list[int]:
        """Removes the acknowledgements that awaited job metadata `state`; returns their workers."""
        arrived = id_of(state)
        workers = [worker for worker, ack in self._acks.items() if ack == arrived]
        for worker in workers:
            self.remove(worker)
        return workers

    def retry(self) -> list[tuple[int, pb.StateId]]:
        """Returns one more worker to ask for each missing state: the others may be stalled."""
        requests = {}
        for worker, ack in self._acks.items():
            if worker not in self._asked:
                requests[ack.SerializeToString()] = worker, ack
        self._asked.update(worker for worker, _ in requests.values())
        return list(requests.values())


def id_of(state: pb.JobState) -> pb.StateId:
    return pb.StateId(term=state.term, number=state.number, job_seed=state.job_seed)


def newest(states: Iterable[pb.JobState]) -> pb.JobState:
    """Returns the job state with the highest term and sequence number."""
    return max(states, key=_order, default=pb.JobState())


def _order(state: pb.JobState) -> tuple[int, int]:
    return state.term, state.number
