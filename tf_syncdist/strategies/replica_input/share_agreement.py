"""Makes all workers adopt one `ShareChoice` at the same step. It does not import TensorFlow.

The workers first exchange their statuses, and each computes the choice. A second collective then
publishes it. One would not be enough: a coordinator that is cut off may deliver its result to a
minority only, and its successor would then close the same collective with fewer workers. But the
second one closes only after a majority has received the first result.
"""

from collections.abc import Callable

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime.controller import RunController
from tf_syncdist.strategies.replica_input.share_choice import ShareChoice, WorkerStatus
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.session.session import Session

_STATUSES = Collective("speeds of the workers", pb.WAIT_FOR_ALL, is_ordered=True)
# A worker that rejoins finds the choice for its epoch in the job state, also after a nested `fit`.
_CHOICE = Collective("shares of the workers", pb.WAIT_FOR_ALL, is_ordered=True, pinned=4)


def agree_on_shares(
    session: Session,
    controller: RunController,
    place: tuple[int, int],
    status: WorkerStatus,
    choose: Callable[[dict[int, WorkerStatus]], ShareChoice],
) -> ShareChoice | None:
    """Returns the job's choice at this step.

    Args:
        session: This worker's session.
        controller: Its step controller, with no deferred update.
        place: The numbers of the `fit` and the epoch.
        status: This worker's status.
        choose: Computes the choice from the statuses of the workers that have the training state.

    Returns:
        `None` if the job has passed this step so long ago that it has forgotten the choice. This
        worker then computes none of the steps to which the choice applies.
    """
    collectives, step = session.collectives, controller.run
    publication, own = _CHOICE.at(step, step, *place), None
    if not collectives.has_result(publication):
        has_state = not controller.step.is_ahead
        exchange = _STATUSES.at(step, step, *place)
        gathered = collectives.all_gather(exchange, status if has_state else None, (), has_state)
        statuses = {w: WorkerStatus(*each) for w, each in gathered.values.items() if each}
        # A worker that is behind may have repeated the exchange alone.
        if has_state and statuses and not gathered.skipped:
            own = choose(statuses)
    published = collectives.broadcast(publication, own)
    return None if published is None else ShareChoice(*published)
