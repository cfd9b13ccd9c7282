"""Stragglers, as their controllers take them through runs with a real service."""

import functools
import threading
from collections.abc import Callable

import numpy as np

from tf_syncdist.propagation.slices import TensorSpec, plan
from tf_syncdist.step.runtime.step_machine import Mode

Serve = Callable[..., object]


def test_a_straggler_gets_the_state_of_workers_that_wait_for_its_next_model(serve: Serve) -> None:
    """All workers meet before a new model is trained; the one behind must get there first."""
    service = serve(2, b=1, history_rounds=1, history_bytes=0)
    fast, slow = service.workers()
    sites = {worker: worker.site() for worker in (fast, slow)}
    ahead = threading.Event()

    def lead() -> None:
        fast.do_runs(sites[fast], 9)
        service.until(lambda: slow.session.exchanges_of(8) is not None)
        ahead.set()

    service.together(lead, lambda: slow.do_run(sites[slow], lambda: ahead.wait(60)))
    # It has the results of runs 1 to 3 all the same, and knows that 4 is gone.
    assert slow.counts == (0, 1, 0, 0) and not slow.session.wait_results(4)

    def go_on(worker: object) -> None:
        worker.do_runs(sites[worker], 9 - worker.controller.run)
        worker.do_run(worker.site("a", "b"))

    service.together(*(functools.partial(go_on, worker) for worker in sites))
    assert fast.bytes == slow.bytes and len(fast.store.read()) == 2
    assert slow.modes[:9] == [Mode.COMPUTE] + [Mode.REPLAY] * 3 + [Mode.SKIP] * 5
    assert slow.counts[2:] == (8, 5)
    (notice,) = slow.notices
    assert "worker 1" in notice and "step 4" in notice and "step 9" in notice


def test_a_worker_late_in_some_slices_still_takes_part_in_the_next_exchange(serve: Serve) -> None:
    """Else nobody might be left to close it: here the third worker has sent one slice only."""
    service = serve(3, b=1)
    first, second, third = service.workers()
    way = plan([TensorSpec("float32", (3, 5))], 24, 1)
    (bucket,) = way.buckets
    some = way._replace(buckets=(bucket._replace(slices=bucket.slices[:1]),))
    third.session.send(0, 0, some, [np.ones((3, 5), "f4")])
    service.until(lambda: third.session.report().workers[2].delays)
    sites = [w.site() for w in (first, second)]
    for site in sites:
        site.synchronized = True
    service.together(
        lambda: first.do_run(sites[0], exchanges=2), lambda: second.do_run(sites[1], exchanges=2)
    )
    assert first.counts == second.counts == (1, 0, 0, 0)
    service.until(lambda: sum(w.partly_used for w in third.session.report().workers) == 1)


def test_a_worker_late_in_some_slices_counts_as_part_of_the_sum(serve: Serve) -> None:
    """Otherwise low-rank compression would send the applied part of its error buffer again."""
    service = serve(3, b=1)
    *others, third = service.workers()
    whole = plan([TensorSpec("float32", (3, 5))], 24, 1)
    (bucket,) = whole.buckets
    first_slice = whole._replace(buckets=(bucket._replace(slices=bucket.slices[:1]),))
    third.session.send(0, 0, first_slice, [np.ones((3, 5), "f4")])
    service.until(lambda: third.session.report().workers[2].delays)
    for worker in others:
        site = worker.site()
        site.synchronized = True
        worker.controller.begin(site)
        worker.controller.all_reduces.offer(whole, 0, [np.ones((3, 5), "f4")])
    for worker in others:
        worker.controller.all_reduces.exchange_last(whole, 1, [])
    steps = [worker.controller.step for worker in others]
    fractions = sorted(step.used_fraction for step in steps)
    assert fractions == [2 / 3, 1]
    assert all(step.is_in_last_sum for step in steps)
