"""Accepts or rejects a worker's `Hello` and its control messages, without changing any state."""

from tf_syncdist.control.actions import Reason, Rejection
from tf_syncdist.control.job_identity import JobMatch
from tf_syncdist.control.membership import ShardMembership
from tf_syncdist.control.quorum import Quorum
from tf_syncdist.control.roster import Roster
from tf_syncdist.control.shard_config import MAX_TERM, MAX_WORKERS, ShardConfig
from tf_syncdist.propagation.policies import MAX_CREDIT_BYTES
from tf_syncdist.proto import tf_syncdist_pb2 as pb

# Keeps everything that is computed from a step number within 64 bits.
_MAX_STEP = 2**48

# With rare model averaging, workers do up to this many steps between two all-reduces.
_MAX_STEPS_AHEAD = 2**16

# The fields of `Hello` that describe one worker. All others are options of the job.
_WORKER_FIELDS = (
    *("worker", "incarnation", "address", "host", "serves", "standby", "snapshot", "term", "lost"),
    *("cluster_workers", "cluster_ps", "has_found_job", "traits"),
)
# A different strategy explains other differences, so it is reported first.
_JOB_OPTIONS = (
    "strategy",
    *(name for name in pb.Hello.DESCRIPTOR.fields_by_name if name not in _WORKER_FIELDS),
)


def check_hello(hello: pb.Hello, protocol: int) -> Rejection | None:
    """Checks a worker's protocol version and the ranges of its options."""
    if hello.protocol != protocol:
        return Rejection(
            Reason.INVALID,
            f"Protocol version mismatch: the aggregator uses version {protocol}. Received: "
            f"protocol={hello.protocol} from worker {hello.worker}. Install the same tf_syncdist "
            "version on all machines.",
        )
    for name, value, lowest, highest in (
        ("num_workers", hello.num_workers, 1, MAX_WORKERS),
        ("worker", hello.worker, 0, hello.num_workers - 1),
        ("min_workers", hello.min_workers, 1, hello.num_workers),
        ("detection_seconds", hello.detection_seconds, 0.1, 3600.0),
        ("steps_ahead", hello.steps_ahead, 0, _MAX_STEPS_AHEAD),
        ("credit_bytes", hello.credit_bytes, 0, MAX_CREDIT_BYTES),
        ("standbys", hello.standbys, 0, MAX_WORKERS),
        ("term", hello.term, 0, MAX_TERM),
        ("len(lost)", len(hello.lost), 0, MAX_WORKERS),
        ("step", hello.snapshot.step, 0, _MAX_STEP),
    ):
        if not lowest <= value <= highest:
            return Rejection(
                Reason.INVALID,
                f"Expected {name} from {lowest} to {highest}. Received: {name}={value} from "
                f"worker {hello.worker}.",
            )
    return None


def option_mismatch(hello: pb.Hello, first: pb.Hello) -> str:
    """Describes a job option that differs between two workers' handshakes; "" if none does."""
    for name in _JOB_OPTIONS:
        expected, received = getattr(first, name), getattr(hello, name)
        if expected != received:
            return (
                f"Expected every worker to use the same `{name}`: {expected!r}, as on worker "
                f"{first.worker}. Received: {name}={received!r} from worker {hello.worker}. Start "
                "every task with the same arguments and cluster."
            )
    return ""


def rejection_for(match: JobMatch, worker: int, mismatch: str = "") -> Rejection | None:
    """Returns the rejection, if any, for a worker whose job differs from the hosted one."""
    leftover = (
        f"This process is worker {worker} of another job and cannot join the job on this "
        "aggregator. Stop this process."
    )
    occupied = "This aggregator hosts an older job. Try the next standby."
    return {
        JobMatch.MISCONFIGURED: Rejection(Reason.INVALID, mismatch),
        JobMatch.LEFTOVER: Rejection(Reason.WRONG_PROCESS, leftover),
        JobMatch.OCCUPIED: Rejection(Reason.OCCUPIED, occupied),
        JobMatch.UNDECIDED: Rejection(Reason.CONTESTED, mismatch),
    }.get(match)


def slot_taken(worker: int) -> str:
    """Returns the message for a process whose worker is already connected."""
    return (
        f"Cannot join the job: another process of worker {worker} is already connected. Start one "
        "process per task."
    )


class Admission:
    """Decides which of two processes gets a worker's slot."""

    def __init__(
        self, config: ShardConfig, membership: ShardMembership, quorum: Quorum, roster: Roster
    ) -> None:
        self._config, self._membership = config, membership
        self._quorum, self._roster = quorum, roster

    def check_slot(self, hello: pb.Hello, has_served: bool, has_priority: bool) -> Rejection | None:
        """Rejects an incarnation that has been superseded, or whose slot is taken.

        Args:
            has_served: Whether the aggregator has started to serve the shard.
            has_priority: Whether the worker displaces any other process in its slot.
        """
        worker, incarnation = hello.worker, hello.incarnation
        if self._membership.is_superseded(worker, incarnation):
            return Rejection(
                Reason.WRONG_PROCESS,
                f"This process has been replaced by a newer process of worker {worker} and cannot "
                "rejoin the job. Stop this process.",
            )
        if worker not in self._roster.responsive or self._membership.is_current(
            worker, incarnation
        ):
            return None
        if self._config.is_coordinator and (has_priority or self._displaces(hello, has_served)):
            return None
        return Rejection(Reason.SLOT_TAKEN, slot_taken(worker))

    def _displaces(self, hello: pb.Hello, has_served: bool) -> bool:
        """Returns whether a worker with a training state displaces a process without one.

        A script that was started twice may have reached a recovering service first.
        """
        worker, roster = hello.worker, self._roster
        if not hello.HasField("snapshot") or worker not in roster.live - roster.has_state:
            return False
        # Without votes, a member is evicted before it can reconnect.
        return worker in self._quorum.members or self._quorum.is_alone or not has_served


def check_job_state(state: pb.JobState, num_workers: int) -> Rejection | None:
    """Returns a rejection if job metadata from a worker has impossible values; else `None`."""
    workers = (*state.members, *state.before)
    highest = max(workers, default=0)
    is_valid = (
        len(workers) <= 2 * num_workers
        and highest < num_workers
        and state.term <= MAX_TERM
        and len(state.processes) <= len(state.members)
        and len(state.processes_before) <= len(state.before)
    )
    if is_valid:
        return None
    return Rejection(
        Reason.INVALID,
        f"Invalid job metadata. Expected member indices below {num_workers} and a term of at most "
        f"{MAX_TERM}. Received: {len(workers)} members up to {highest}, term={state.term}.",
    )


def check_places(report: pb.Places, worker: int, num_standbys: int) -> Rejection | None:
    """Checks the sizes and ranges in a worker's report of shard terms and slow links."""
    standbys = max(report.thin, report.late, report.vacant, key=len)
    term = max(report.terms, default=0)
    standby = max((*report.thin, *report.late, *report.vacant), default=0)
    count = max(len(report.terms), len(standbys))
    if count <= MAX_WORKERS and term <= MAX_TERM and standby < num_standbys:
        return None
    return Rejection(
        Reason.INVALID,
        f"Invalid shard placement report. Expected at most {MAX_WORKERS} terms up to {MAX_TERM}, "
        f"and standby indices below {num_standbys}. Received: {len(report.terms)} terms up to "
        f"{term} and {len(standbys)} standbys up to {standby} from worker {worker}.",
    )
