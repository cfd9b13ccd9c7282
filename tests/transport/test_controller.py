"""Workers as their controllers take them through runs, with a real service and no TensorFlow."""

import functools
import threading
import types
from collections.abc import Callable

import numpy as np
import pytest

from tf_syncdist.errors import ModelMismatchError, WaitTimeoutError
from tf_syncdist.propagation.slices import TensorSpec
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.step.runtime.step_machine import Mode
from tf_syncdist.transport.session.state_transfer import GivenVariables
from tf_syncdist.worker.membership import Interrupted

Serve = Callable[..., object]


def together(service: object, workers: list, method: str, *args: object) -> None:
    """Lets all workers do the same at the same time, at a site of their own."""
    service.together(*(functools.partial(getattr(w, method), w.site(), *args) for w in workers))


def test_a_site_without_outputs_yet_computes_though_its_round_is_over(serve: Serve) -> None:
    """It has no outputs to return, so it computes, and the stored result stands in."""
    service = serve(3, b=1)
    first, second, slow = service.workers()
    together(service, [first, second, slow], "do_run")
    service.together(*(functools.partial(w.do_runs, w.site(), 2) for w in (first, second)))
    service.until(lambda: slow.session.exchanges_of(2) is not None)
    counts = slow.counts
    for _ in range(2):
        slow.do_run(slow.site())
    assert slow.modes[-2:] == [Mode.COMPUTE] * 2
    assert slow.counts == (counts[0], counts[1] + 2, 0, 0)
    assert len({w.bytes for w in (first, second, slow)}) == 1


def test_workers_with_other_variables_stop_before_their_first_run(serve: Serve) -> None:
    service = serve(2)
    workers = service.workers()
    workers[1].store.values["b"] = workers[1].store.values["b"][:2]

    def begin(worker: object) -> str:
        with pytest.raises(ModelMismatchError, match=r"variable 1 is b \(float32, shape") as error:
            worker.do_run(worker.site("a", "b"))
        assert worker.controller.error is error.value
        return str(error.value)

    errors = service.together(*(functools.partial(begin, w) for w in workers))
    assert errors[0] == errors[1]
    assert [w.controller.run for w in workers] == [0, 0]


def test_an_interruption_of_a_deferred_update_keeps_its_type(serve: Serve) -> None:
    service = serve(2)
    workers = service.workers()
    together(service, workers, "do_run")
    controller, site = workers[0].controller, workers[0].site()
    site.deferral = types.SimpleNamespace(variables=set())
    controller.begin(site)
    plan = controller.all_reduces.plans.of([TensorSpec("float32", (1,))])
    controller.all_reduces.offer_last(plan, 0, [np.zeros(()), np.zeros(()), np.ones(1, "f4")])
    controller.finish(site, [])
    workers[0].session.cancel(Interrupted("SIGINT"))
    with pytest.raises(Interrupted), controller.up_to_date():
        pytest.fail("the update lacks the other worker's gradient")


def test_the_first_error_stays_the_error(serve: Serve) -> None:
    """TensorFlow buries an error, and the program may call again before it looks for it."""
    service = serve(2, timeout_seconds=0.2)
    worker, _ = service.workers()
    site = worker.site()
    with pytest.raises(WaitTimeoutError) as error:
        worker.do_run(site)
    worker.session.cancel(KeyError("later"))
    for call in (
        lambda: worker.controller.begin(site),
        lambda: worker.controller.finish(site, None),
        lambda: worker.controller.all_reduces.stored(worker.controller.all_reduces.plans.of([])),
        lambda: worker.controller.all_reduces.exchange([]),
    ):
        with pytest.raises(WaitTimeoutError) as again:
            call()
        assert again.value is error.value is worker.controller.error


def test_runs_after_the_end_of_the_job_do_nothing_and_say_so_once(serve: Serve) -> None:
    """The round that somebody may have begun when the first program ended still takes place."""
    service = serve(2)
    workers = service.workers()
    together(service, workers, "do_runs", 3)
    workers[0].session.goodbye(pb.FINISHED, 3)
    service.until(lambda: workers[1].session.job_state.job_over)
    site = workers[1].site()
    workers[1].do_run(site)
    before = workers[1].bytes
    workers[1].do_runs(site, 4)
    assert workers[1].modes[3:] == [Mode.COMPUTE] + [Mode.SKIP] * 4
    assert workers[1].bytes == before
    assert workers[1].controller.run == 4 and workers[1].counts == (4, 0, 0, 0)
    (notice,) = workers[1].notices
    assert "worker 0" in notice and "4 step" in notice
    assert workers[1].begun == 8


def given(service: object, giver: object, receiver: object) -> GivenVariables:
    """Returns the state that one worker gives to another one, which asks for it."""
    receiver.session.states.request_variables(1)
    stop = threading.Event()

    def receive() -> GivenVariables:
        try:
            return receiver.session.states.receive_variables(receiver.store.specs())
        finally:
            stop.set()

    state, _ = service.together(receive, functools.partial(giver.answer, stop))
    return state


@pytest.mark.parametrize("keeps", [False, True])
def test_the_state_is_given_on_request_as_it_is_before_the_next_run(
    keeps: bool, serve: Serve
) -> None:
    service = serve(2, b=1)
    giver, receiver = service.workers()
    together(service, [giver, receiver], "do_run")
    giver.do_runs(giver.site(), 2)
    trained = giver.store.values["a"]
    giver.controller.state.freeze(keeps)
    # As a callback does for a while that this worker alone has.
    giver.store.values["a"] = trained + 1
    state = given(service, giver, receiver)
    assert state.run == 3
    assert [v.tobytes() for v in state.values] == [(trained if keeps else trained + 1).tobytes()]
