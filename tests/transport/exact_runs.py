"""Runs of sessions whose values have exact sums, in whichever order they are added."""

from collections.abc import Callable, Iterable, Sequence

import numpy as np

from tf_syncdist.aggregation.rounds.rounds import Outcome
from tf_syncdist.propagation.slices import ExchangePlan, TensorSpec
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.session.session import Session


def values_of(specs: Sequence[TensorSpec], worker: int, run: int = 0) -> list[np.ndarray]:
    """Returns a worker's values."""
    rng = np.random.default_rng((worker, run))
    return [rng.integers(-100, 100, s.shape).astype(s.dtype) for s in specs]


def same(arrays: Sequence[np.ndarray], others: Sequence[np.ndarray]) -> bool:
    """Whether tensors are equal, bit for bit."""
    return [a.tobytes() for a in arrays] == [b.tobytes() for b in others]


class ExactRuns:
    """Takes workers through runs as the controller does.

    Args:
        specs: The tensors.
        cut: Cuts them for a number of shards.
    """

    def __init__(self, specs: Sequence[TensorSpec], cut: Callable[[int], ExchangePlan]) -> None:
        self._specs, self._cut = specs, cut

    def total(self, workers: Iterable[int], run: int = 0) -> list[np.ndarray]:
        """Returns the sum of what workers contribute."""
        every = [values_of(self._specs, worker, run) for worker in workers]
        return [sum(tensors[1:], tensors[0]) for tensors in zip(*every, strict=True)]

    def do(self, session: Session, run: int, expects: bool = False) -> list[np.ndarray]:
        """Does a run and returns its result; the worker's values are spoilt at its end.

        Args:
            session: The worker's.
            run: The run.
            expects: Whether it says where results belong before it sends anything.
        """
        way = self._cut(len(session.config.addresses))
        mine = values_of(self._specs, session.config.worker, run)
        arrays = [np.full(s.shape, -7, s.dtype) for s in self._specs]
        if expects:
            session.expect(run, 0, way, arrays)
        late = False
        for bucket in way.buckets:
            if session.exchanges_of(run) is None:
                session.send(run, 0, way, {t: mine[t] for t in bucket.tensors}, [bucket])
            elif not late:
                session.send_late(run)
                late = True
        used, count = session.receive(run, 0, way, arrays)
        outcome = Outcome.LATE if late or used < count else Outcome.CONTRIBUTED
        session.finish(pb.StepFinished(step=run, all_reduces=1, outcome=outcome))
        for array in mine:
            array.fill(-1)
        return arrays
