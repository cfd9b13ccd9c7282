"""Makes the workers' variables equal again after an exception has ended a `fit`.

The exception interrupts the other workers in a later step, which may already have written some
variables, such as the optimizer's iteration number. That is no divergence. All workers continue
with the values of the worker that raised it, because one process would have those.
"""

from collections.abc import Callable, Collection
from typing import NamedTuple

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime.weight_vote import Ballot, elect_after_failure
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.session.session import Session

_COMPARISON = Collective("variables after a failed fit", pb.WAIT_FOR_ALL)
_VALUES = Collective("values after a failed fit", pb.WAIT_FOR_ALL)


class OwnVariables(NamedTuple):
    """The variables of a worker that has the job's training state, by the IDs of its ballot.

    Attributes:
        ballot: Their fingerprints.
        interrupted: Those that its steps have used in the failed `fit`.
        read: Returns the values of some of them.
        replace: Overwrites variables with the result of another worker's `read`.
        has_accumulated: Whether it holds gradients for the next update.
        drop_accumulated: Discards them.
    """

    ballot: Ballot
    interrupted: list[int]
    read: Callable[[Collection[int]], dict]
    replace: Callable[[dict], None]
    has_accumulated: bool = False
    drop_accumulated: Callable[[], None] = lambda: None


def undo(session: Session, fit: int, failed: int, own: OwnVariables | None, place: tuple) -> None:
    """Copies the variables that differ since worker `failed` raised. All workers must call it."""
    part = own and (own.ballot, own.interrupted, place, own.has_accumulated)
    gathered = session.collectives.all_gather(_COMPARISON.at(None, fit), part).values
    found = {worker: value for worker, value in gathered.items() if value is not None}
    ballots = {worker: Ballot(*ballot) for worker, (ballot, *_) in found.items()}
    interrupted = {key for _, keys, *_ in found.values() for key in keys}
    source, differing = elect_after_failure(ballots, interrupted, failed)
    is_source = session.config.worker == source
    # Accumulated gradients have no copy from which later steps could be undone.
    elsewhere = [worker for worker in sorted(found) if found[worker][2] != found[source][2]]
    if own and session.config.worker in elsewhere:
        own.drop_accumulated()
    speaker = session.chief if session.chief in gathered else source
    if session.config.worker == speaker and elsewhere and found[source][3]:
        session.on_warning(
            f"the next update lacks the accumulated gradients of worker(s) {elsewhere}, which were "
            f"in another step when `fit` failed on worker {failed}. To keep them, end `fit` with "
            "`stop_training`, or raise the exception on all workers after the same step"
        )
    if not differing:
        return
    values = own.read(differing) if own and is_source else None
    values = session.collectives.broadcast(_VALUES.at(None, fit), values)
    if own and values and not is_source:
        own.replace(values)
