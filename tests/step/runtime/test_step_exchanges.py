"""What a worker sends in each exchange of a run."""

import types
from collections.abc import Sequence

import numpy as np
import pytest

from tf_syncdist.errors import NonFiniteGradientError
from tf_syncdist.propagation.slices import TensorSpec, plan, without
from tf_syncdist.step.runtime.increments import Increments
from tf_syncdist.step.runtime.step_exchanges import StepExchanges
from tf_syncdist.step.runtime.step_machine import Event, Step, advance
from tf_syncdist.step.runtime.step_reports import StepReports


class Session:
    """Takes note of what is sent."""

    config = types.SimpleNamespace(worker=3)

    def __init__(self) -> None:
        self.sent: list[tuple[int, int]] = []

    def exchanges_of(self, run: int) -> None:
        """No run is over."""

    def send(self, run, exchange, way, arrays, buckets, weight, on_absence) -> None:
        tensors = [tensor for bucket in buckets for tensor in bucket.tensors]
        self.sent += [(exchange, tensor) for tensor in tensors if tensor in arrays]


class Exchanges(StepExchanges):
    """Drives the state machine without actions."""

    def __init__(self, session: Session, nonfinite: str) -> None:
        super().__init__(session, nonfinite, StepReports(), self.handle, Increments(3))

    def handle(self, event: Event) -> Step:
        self.step, _ = advance(self.step, event)
        return self.step


def begun(session: Session, nonfinite: str, run: int = 0, name: str = "") -> Exchanges:
    exchanges = Exchanges(session, nonfinite)
    begin(exchanges, run, name)
    return exchanges


def begin(exchanges: Exchanges, run: int, name: str = "") -> None:
    site = types.SimpleNamespace(name_of=lambda exchange, tensor: name)
    exchanges.step = Step(run, site=site, contributes=True)


def exchange(exchanges: Exchanges, values: Sequence[float]) -> None:
    way = plan([TensorSpec("float32", ())] * len(values), 4, 1)
    arrays = [np.float32(values[t]) for bucket in way.buckets for t in bucket.tensors]
    exchanges.send(exchanges.step, way, way, way.buckets, arrays)
    exchanges.defer(exchanges.step, way, [])


def test_all_exchanges_of_a_run_are_sent_where_a_shard_has_no_part() -> None:
    session = Session()
    exchanges = begun(session, "pass")
    way = plan([TensorSpec("float32", (2,))] * 3, 8, 3)
    for _ in range(2):
        for bucket in way.buckets:
            values = [np.ones(2, "f4") for _ in bucket.tensors]
            exchanges.send(exchanges.step, without(way, {2}), way, [bucket], values)
        exchanges.defer(exchanges.step, way, [])
    assert sorted(session.sent) == [(exchange, t) for exchange in range(2) for t in range(3)]


def test_by_default_values_are_sent_unseen() -> None:
    session = Session()
    exchanges = begun(session, "pass")
    exchange(exchanges, [np.nan])
    assert session.sent == [(0, 0)] and exchanges.step.used_fraction == 1
    assert not exchanges.nonfinite_rounds


def test_rounds_that_are_not_finite_are_counted_once_and_kept_back() -> None:
    session = Session()
    exchanges = Exchanges(session, "drop")
    for run, values in enumerate([(np.nan, np.nan), (1.0, 1.0), (1.0, np.nan)]):
        begin(exchanges, run)
        session.sent.clear()
        for value in values:
            exchange(exchanges, [value])
        assert session.sent == [(n, 0) for n, value in enumerate(values) if value == 1]
        assert exchanges.step.sums.is_nonfinite is (run != 1)
        assert exchanges.step.used_fraction == (run == 1)
    assert exchanges.nonfinite_rounds == 2


@pytest.mark.parametrize(
    "name, expected", [("dense/bias", r" \(variable 'dense/bias'\)"), ("", "")]
)
def test_an_error_says_what_was_not_finite(name: str, expected: str) -> None:
    exchanges = begun(Session(), "error", 7, name)
    exchange(exchanges, [1.0, 1.0])
    where = rf"tensor 1{expected} of all-reduce 1 in step 7 on worker 3,"
    with pytest.raises(NonFiniteGradientError, match=where):
        exchange(exchanges, [1.0, np.inf])
    assert exchanges.nonfinite_rounds == 1
