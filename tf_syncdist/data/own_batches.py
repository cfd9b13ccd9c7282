"""Prepares the arguments of `fit` for `whole_batches=True`, before Keras reads any input."""

from typing import Any

import keras
import numpy as np
import tensorflow as tf

from tf_syncdist.data import sharding
from tf_syncdist.data.batches.fingerprints import InputCheck
from tf_syncdist.data.call_input import CallInput
from tf_syncdist.data.job_inputs import JobInputs
from tf_syncdist.data.order.input_order import InputOrder
from tf_syncdist.data.shares.shares import Shares
from tf_syncdist.data.source_choice import has_divisible_source
from tf_syncdist.data.sources import torch_loaders
from tf_syncdist.data.sources.batch_turns import BatchTurns, ShareTurns
from tf_syncdist.data.sources.turn_cycle import turn_cycle
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.tf_internals import epoch_iterators, grain_datasets
from tf_syncdist.tf_internals.datasets import nodes


def prepare_own_batches(call: CallInput, job: JobInputs, order: InputOrder, pieces: int) -> None:
    data, steps = call.data, call.arguments.get("steps_per_epoch")
    if has_divisible_source(data, job.session.config.num_workers):
        _divide_python_input(call, job, order, pieces)
    elif isinstance(data, tf.data.Dataset) and not sharding.is_per_worker(data):
        # `steps_per_epoch=len(data)` asks for one pass, which may now need other steps.
        if steps and steps == int(data.cardinality()):
            call.arguments["steps_per_epoch"] = None


def _divide_python_input(call: CallInput, job: JobInputs, order: InputOrder, pieces: int) -> None:
    """Replaces the input by this worker's part. A `PyDataset` is wrapped later, with the turns."""
    data, index, count = call.data, job.session.config.worker, job.session.config.num_workers
    call.has_own_batches = True
    if grain_datasets.is_grain(data):
        call.arguments["x"] = grain_datasets.own_part(data, index, count)
        return
    if not torch_loaders.is_loader(data):
        call.turns = BatchTurns(data.num_batches, index, count, pieces)
        return
    check = _new_check(job, order, has_turns=False)

    def compare(input_pass: int, indices: Any) -> None:
        check.begin_pass(input_pass)
        check.compare(np.array([repr(indices)], object))

    call.turns = BatchTurns(len(data), index, count, pieces)
    call.arguments["x"] = torch_loaders.own_loader(data, call.turns, order, compare)


def with_shares(
    call: CallInput, job: JobInputs, dataset: tf.data.Dataset, shares: Shares
) -> tf.data.Dataset:
    """Gives this worker another part of a divided Python input. Call it between two passes.

    Args:
        call: The `fit`.
        job: This worker's inputs.
        dataset: The dataset that Keras has made of the first part.
        shares: The new shares.
    """
    own, index, count = (
        call.arguments["x"],
        job.session.config.worker,
        job.session.config.num_workers,
    )
    if call.turns is None:
        # A worker without a share still needs one batch as a placeholder.
        cycle = turn_cycle(shares).tolist() if shares and shares[index] else ()
        part = grain_datasets.own_part(call.data, index, count, cycle)
        return sharding.without_optionals(epoch_iterators.read_grain(call.epoch_iterator, part))
    total = call.turns.total
    turns = ShareTurns(total, index, shares) if shares else BatchTurns(total, index, count, count)
    call.turns = turns
    if torch_loaders.is_loader(own):
        torch_loaders.set_turns(own, turns)
        return dataset
    own.turns = turns
    # This replaces the limit that `CallInput.complete` has added.
    return nodes.inputs(dataset)[0].take(own.num_batches)


def compare_batch(job: JobInputs, order: InputOrder, batch: Any) -> None:
    """Reports a batch of a divided `PyDataset` that all workers have created."""
    leaves = keras.tree.flatten(batch)
    arrays = [np.asarray(leaf) for leaf in leaves if isinstance(leaf, np.ndarray | tf.Tensor)]
    if numeric := [array for array in arrays if array.dtype != object]:
        _new_check(job, order, has_turns=True).compare(*numeric)


def _new_check(job: JobInputs, order: InputOrder, has_turns: bool) -> InputCheck:
    summary = pb.InputSummary(calls_python=True, has_turns=has_turns)
    check = InputCheck(order.key, job.session.input_reports.send_batch, summary)
    check.is_positioned = job.session.config.waits_for_all
    return check
