"""Implements `worker_shares="auto"`: the workers agree on shares that suit their speeds."""

import numpy as np

from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.training.balancing import shares
from tf_syncdist.training.balancing.shares import Shares
from tf_syncdist.training.job.membership import say
from tf_syncdist.training.job.worker import Worker
from tf_syncdist.transport.collectives.description import Collective
from tf_syncdist.transport.collectives.reductions import Combination

# A worker that rejoins finds the result for its epoch in the job state, also after a nested `fit`.
_SPEEDS = Collective("speeds of the workers", pb.WAIT_FOR_ALL, is_ordered=True, pinned=4)
# A few steps prove only a large imbalance: the ratio of the longest step time to the shortest.
_EARLY_IMBALANCE = 1.4


class AutoShares:
    """Chooses the shares for one `fit`. All inputs of the choice are in the collective's result.

    Args:
        worker: This worker.
        min_fraction: The smallest fraction of a batch that a worker may get.
    """

    def __init__(self, worker: Worker, min_fraction: float) -> None:
        self._worker, self._fit, self._min_fraction = worker, worker.fit, min_fraction
        # The workers' times in the previous epoch of this `fit`.
        self._earlier: list[list[float]] = []
        self._has_trained = self._has_advised = False

    def agree(self, epoch: int, current: Shares, why_fixed: str = "", step: int = 0) -> Shares:
        """Returns the shares from a step of an epoch on, unless `why_fixed` forbids a change."""
        worker, controller = self._worker, self._worker.controller
        controller.settle()
        own = np.zeros(worker.role.num_workers)
        own[worker.role.task_index] = controller.speed.batch_seconds
        reduced = worker.session.collectives.reduce(
            _SPEEDS.at(controller.run, controller.run, self._fit, epoch),
            [(Combination.SUM, own), (Combination.ONE, (current, self._earlier, why_fixed))],
            weight=float(not controller.is_ahead),
        )
        seconds, (current, earlier, why_fixed) = reduced.values
        # At the start of a `fit`, the times are those of the previous call.
        is_of_epoch, self._has_trained = self._has_trained and not step, True
        chosen = current if shares.is_at_least(current, self._min_fraction) else ()
        steps = seconds * (current or 1)
        if seconds.all() and (not step or steps.max() > _EARLY_IMBALANCE * steps.min()):
            chosen = shares.rebalanced(chosen, [*earlier, seconds.tolist()], self._min_fraction)
            self._earlier = [seconds.tolist()] if is_of_epoch else []
        if chosen != current and worker.is_chief:
            if why_fixed and current:
                # Fixed costs distort the time of a small share, so `chosen` is only a step towards
                # the best list, and no advice.
                worker.say_once(
                    f"worker_shares={list(current)} no longer suits the workers' speeds, but "
                    f"cannot change, because {why_fixed}. That affects only the speed; "
                    "`elastic=True` follows changing speeds"
                )
                return current
            self._log(
                f"step {step + 1} of epoch {epoch + 1}",
                list(chosen) or [1] * len(seconds),
                why_fixed,
            )
        return current if why_fixed else chosen

    def _log(self, when: str, chosen: list[int], why_fixed: str) -> None:
        if not why_fixed:
            say(f"using worker_shares={chosen} from {when}, by the workers' speeds")
        elif not self._has_advised:
            self._has_advised = True
            say(
                f"worker_shares={chosen} would be faster, but the shares cannot change in this "
                f'epoch, because {why_fixed}. Pass that list instead of "auto"'
            )
