"""Training steps on real sessions, for tests of failover and recovery."""

import functools
import threading
from collections.abc import Sequence
from typing import NamedTuple

import numpy as np

from tf_syncdist.propagation.slices import TensorSpec, plan
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.session.session import Session

from .conftest import Service, Worker


def all_reduce(session: Session, step: int, value: float) -> float:
    """Runs one step with one small slice, which goes to the first shard; returns the result."""
    layout = plan([TensorSpec("float32", (8,))], None, len(session.shards))
    result = [np.zeros(8, "f4")]
    session.compute(step)
    session.send(step, 0, layout, [np.full(8, value, "f4")])
    session.receive(step, 0, layout, result)
    session.finish(pb.StepFinished(step=step, all_reduces=1, outcome=pb.CONTRIBUTED))
    return float(result[0][0])


def step_all(sessions: Sequence[Session], step: int) -> list[float]:
    """Runs a step on all sessions; worker w contributes 10**w."""
    calls = (functools.partial(all_reduce, s, step, 10.0**s.config.worker) for s in sessions)
    return Service.together(*calls)


def start(sessions: Sequence[Session]) -> None:
    Service.together(*(session.wait_started for session in sessions))
    step_all(sessions, 0)


def hold_back(session: Session) -> threading.Event:
    """Delays a worker's reconnections until the returned event is set."""
    released, connect = threading.Event(), session._open
    session._open = lambda *args: (released.wait(30), connect(*args))[1]
    return released


class Outcome(NamedTuple):
    weights: bytes
    members: frozenset[int]


def train(workers: Sequence[Worker]) -> list[Outcome]:
    """Runs one step with the real controller, which can also copy another worker's state."""
    outcomes: dict[Worker, Outcome] = {}
    all_done = threading.Event()

    def run(worker: Worker) -> Outcome:
        worker.do_run(worker.site())
        outcomes[worker] = Outcome(worker.bytes, worker.session.job_state.members)
        if len(outcomes) == len(workers):
            all_done.set()
        worker.answer(all_done)
        return outcomes[worker]

    return Service.together(*(functools.partial(run, worker) for worker in workers))


def stop_first_machine(service: Service, session: Session) -> None:
    service.servers[0].close(grace_seconds=0)
    session.close()
