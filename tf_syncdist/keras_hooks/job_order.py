"""Gives a worker the chief's in-memory examples, if a correct script has shuffled them otherwise.

That happens if only the chief has drawn from a global generator, or if a generator has no seed. If
the input cannot be repaired, the coordinator fails the job or refuses a late worker; see
`aggregation/data_checks/example_sets.py`.
"""

import dataclasses
from typing import Any, NamedTuple

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.aggregation.data_checks.example_sets import same_data
from tf_syncdist.checkpoints.fingerprints import pipeline_graphs
from tf_syncdist.cluster.common_seed import are_apart, common_seed
from tf_syncdist.data.order.input_order import key_of_fit
from tf_syncdist.keras_hooks import job_files
from tf_syncdist.keras_hooks.keras_call import KerasCall
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.transport.collectives.description import Collective, Yields
from tf_syncdist.worker.fatal_errors import WrongInputError
from tf_syncdist.worker.membership import say
from tf_syncdist.worker.worker import Worker

_SKETCHES = Collective("order of the examples", pb.WAIT_FOR_CUTOFF_AND_WORKER_0, Yields.FIRST)
_HASHES = dataclasses.replace(_SKETCHES, name="hashes of the examples")
_DRAWS = dataclasses.replace(_SKETCHES, name="draws before fit")
_ARRAYS = dataclasses.replace(_SKETCHES, name="arrays of the chief")
_PIPELINES = dataclasses.replace(_SKETCHES, name="own pipelines")
_TOPIC = "order"
_DATA = ("x", "y", "sample_weight", "validation_data")
# The coordinator holds the arrays while it relays them.
_MAX_COPIED_BYTES = 2**30


class _Totals(NamedTuple):
    """The part of an `ExampleSketch` that shows whether two are equal."""

    examples: int
    sum: int
    sequence: int

    @classmethod
    def of(cls, sketch: pb.ExampleSketch) -> _Totals:
        return cls(sketch.count, sketch.sum, sketch.sequence)

    def is_permutation_of(self, other: _Totals) -> bool:
        return self[:2] == other[:2] and self.sequence != other.sequence


def use_order_of_job(call: KerasCall, worker: Worker, fit: int, is_late: bool) -> None:
    """Repairs the shared input of `call` if necessary, and offers its order to later workers."""
    if not is_late:
        _agree(call, worker, (worker.controller.run, fit))
    elif call.sketch.count:
        of_job = worker.session.input_reports.outline_of_job(key_of_fit(fit))
        if of_job and _Totals.of(call.sketch).is_permutation_of(_Totals.of(of_job.examples)):
            _reorder(call, worker, job_files.fetch(worker.session, fit, _TOPIC))
    if call.sketch.count:
        job_files.offer(call, worker.session, fit, _TOPIC, _describe)


def _agree(call: KerasCall, worker: Worker, place: tuple[int, int]) -> None:
    collectives, own = worker.session.collectives, _Totals.of(call.sketch)
    gathered = collectives.all_gather(_SKETCHES.at(*place), own).values
    totals = [_Totals(*each) for each in gathered.values()]
    is_source = worker.role.task_index == min(gathered)
    if any(each[:2] != totals[0][:2] for each in totals):
        _copy_after_draws(call, worker, place, is_source)
    elif any(each != totals[0] for each in totals):
        offered = _describe(call) if is_source else None
        description = collectives.broadcast(_HASHES.at(*place), offered)
        if own.is_permutation_of(totals[0]):
            _reorder(call, worker, description)


def _describe(call: KerasCall) -> tuple:
    return _digest(call.data), call.exact_hashes()


def _digest(data: Any) -> int:
    return pipeline_graphs.outline(data) if isinstance(data, tf.data.Dataset) else 0


def _reorder(call: KerasCall, worker: Worker, description: tuple | None) -> None:
    if description is None:
        return
    digest, hashes = description
    arguments = call.in_order_of(hashes)
    # A pipeline's functions may hold further data in this worker's order.
    if arguments is not None and _digest(arguments["x"]) == digest:
        call.replace_data(arguments)
        say(
            f"worker {worker.role.task_index} has the training examples in another order than the "
            "job, and has sorted them to match"
        )


def _copy_after_draws(
    call: KerasCall, worker: Worker, place: tuple[int, int], is_source: bool
) -> None:
    """Copies the chief's arrays if its extra draws have led to another split of the same data."""
    collectives, generators = worker.session.collectives, common_seed.twisters
    data = {name: value for name in _DATA if (value := call.arguments.get(name)) is not None}
    states = [generator.get_state() for generator in generators]
    own = _shapes_of(data), np.array(call.sketch.smallest, np.uint64), list(map(np.array, states))
    of_source, *others = collectives.all_gather(_DRAWS.at(*place), own).values.values()
    shapes, examples, source_states = of_source

    def is_other_split(other: tuple) -> bool:
        has_drawn = any(map(are_apart, other[2], source_states))
        return has_drawn and bool(np.isin(other[1], examples).any())

    if not shapes or any(other[0] != shapes for other in others):
        return
    if not any(map(is_other_split, others)):
        return
    copied = collectives.broadcast(_ARRAYS.at(*place), data if is_source else None)
    if not is_source and copied is not None and own[0] == shapes:
        call.replace_data(copied)
        for generator, state in zip(generators, source_states, strict=False):
            generator.set_state(state.tolist())
        say(
            f"worker {worker.role.task_index} trains on the chief's arrays, because the workers "
            "have drawn different amounts of random numbers before they selected their examples"
        )


def _shapes_of(data: dict[str, Any]) -> str:
    """Describes arguments that can be copied; returns an empty string for any others."""
    leaves = keras.tree.flatten(data)
    if not all(type(leaf) is np.ndarray and leaf.dtype.kind in "biufcSU" for leaf in leaves):
        return ""
    is_small = sum(leaf.nbytes for leaf in leaves) <= _MAX_COPIED_BYTES
    return str([[*data], [leaf.shape for leaf in leaves]]) if is_small else ""


def check_own_pipelines(call: KerasCall, worker: Worker, fit: int) -> None:
    """Raises if two workers' own pipelines are the same, which augmentation hides in batches."""
    sketch, own = call.sketch_of_own_pass(), None
    if sketch is not None:
        own = sketch.count, sketch.sum, _digest(call.arguments["x"])
    place = _PIPELINES.at(worker.controller.run, fit)
    first_worker: dict[tuple, int] = {}
    for index, pipeline in worker.session.collectives.all_gather(place, own).values.items():
        if pipeline is not None and first_worker.setdefault(pipeline, index) != index:
            raise WrongInputError(same_data((first_worker[pipeline], index), "the same examples"))
