"""Gives a worker's in-memory examples the order of the job's, if it has exactly the same ones.

A correct script can shuffle them differently on each worker, as when only the chief has drawn
from a seeded generator. If the order cannot be repaired, the coordinator fails the job or refuses
a late worker; see `aggregation/data_checks/example_sets.py`.
"""

import dataclasses
from typing import Any

import tensorflow as tf

from tf_syncdist.checkpoints.fingerprints import pipeline_graphs
from tf_syncdist.data import sharding
from tf_syncdist.data.order.input_order import key_of_fit
from tf_syncdist.keras_hooks import job_files
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.collectives.description import Collective, Yields
from tf_syncdist.worker.membership import say
from tf_syncdist.worker.worker import Worker

_SKETCHES = Collective("order of the examples", pb.WAIT_FOR_CUTOFF_AND_WORKER_0, Yields.FIRST)
_HASHES = dataclasses.replace(_SKETCHES, name="hashes of the examples")
_TOPIC = "order"


def use_order_of_job(call: KerasCall, worker: Worker, fit: int, is_late: bool) -> None:
    """Reorders the input of `call` if necessary, and offers its order to later workers."""
    data = call.data
    if call.has_input or (isinstance(data, tf.data.Dataset) and sharding.is_per_worker(data)):
        return
    description = _fetch(call, worker, fit) if is_late else _agree(call, worker, fit)
    if description is not None and _reorder(call, *description):
        say(
            f"worker {worker.role.task_index} has the training examples in another order than the "
            "job, and has sorted them to match"
        )
    if call.sketch.count:
        job_files.offer(call, worker.session, fit, _TOPIC, _describe)


def _agree(call: KerasCall, worker: Worker, fit: int) -> Any:
    """Returns the lowest worker's description if this worker needs it; otherwise `None`."""
    collectives, own = worker.session.collectives, _numbers(call.sketch)
    place = (worker.controller.run, fit)
    by_worker = collectives.all_gather(_SKETCHES.at(*place), own).values
    source = min(by_worker)
    of_job = by_worker[source]
    if not any(_is_permuted(each, of_job) for each in by_worker.values()):
        return None
    offered = _describe(call) if worker.role.task_index == source else None
    description = collectives.broadcast(_HASHES.at(*place), offered)
    return description if _is_permuted(own, of_job) else None


def _fetch(call: KerasCall, worker: Worker, fit: int) -> Any:
    if not call.sketch.count:
        return None
    of_job = worker.session.input_reports.outline_of_job(key_of_fit(fit))
    if of_job is None or not _is_permuted(_numbers(call.sketch), _numbers(of_job.examples)):
        return None
    return job_files.fetch(worker.session, fit, _TOPIC)


def _numbers(sketch: pb.ExampleSketch) -> list[str]:
    return [f"{sketch.count} {sketch.sum}", str(sketch.sequence)]


def _is_permuted(one: list[str], other: list[str]) -> bool:
    return one[0] == other[0] and one[1] != other[1]


def _describe(call: KerasCall) -> tuple:
    return _digest(call.data), call.exact_hashes()


def _digest(data: Any) -> str:
    return str(pipeline_graphs.outline(data)) if isinstance(data, tf.data.Dataset) else ""


def _reorder(call: KerasCall, digest: str, hashes: list) -> bool:
    arguments = call.in_order_of(hashes)
    # A pipeline's functions may hold further data in this worker's order.
    if arguments is None or _digest(arguments["x"]) != digest:
        return False
    call.replace_data(arguments)
    return True
