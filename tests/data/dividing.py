"""Divides a dataset as one worker of a job would, without a job."""

from tf_syncdist.data import repeated_work, sharding
from tf_syncdist.data.batches.assignment import Assignment
from tf_syncdist.data.division.divider import DivisionRequest
from tf_syncdist.data.division.rules import Rules
from tf_syncdist.data.division.streams import RandomStreams
from tf_syncdist.data.order.randomness import Randomness


def rules_of(dataset):
    dataset = sharding.in_order(dataset)
    return Rules(dataset, Randomness(dataset))


def divided(dataset, pieces, worker, workers, probe=None, **options):
    assignment = Assignment(pieces, worker, workers)
    request = DivisionRequest(assignment, RandomStreams(worker), probe=probe, **options)
    return sharding.pieces_of_batches(rules_of(dataset), request)


def divide(*args, **options):
    return divided(*args, **options).dataset


def repeated_by_all(dataset):
    """Names the functions that each of two workers would apply to all examples."""
    return [*repeated_work.in_slices(dataset, divide(dataset, 2, 0, 2)).values()]
