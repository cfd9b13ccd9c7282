"""When workers are said to read different data."""

import pytest

from tf_syncdist.aggregation.data_checks.input_checks import InputChecks
from tf_syncdist.aggregation.rounds.rounds import Rounds
from tf_syncdist.cutoff import FullSync
from tf_syncdist.proto import tf_syncdist_pb2 as pb

from .contributing import shard_with


class Batches(InputChecks):
    """Remembers what the user is told."""

    def __init__(self) -> None:
        self.said: list[str] = []
        super().__init__(shard_with(Rounds(2, FullSync())), self.said.append)

    def compare(self, worker: int, batch: pb.FirstBatch) -> str | None:
        """Takes a batch that a worker has read; returns what the user is told."""
        self._on_batch(worker, batch)
        return self.said.pop() if self.said else None


def images(value: int) -> pb.BatchTensor:
    return pb.BatchTensor(hash=value, is_float=True, is_telling=True)


def words(value: int) -> pb.BatchTensor:
    return pb.BatchTensor(hash=value, is_float=False, is_telling=True)


def one_class(value: int) -> pb.BatchTensor:
    return pb.BatchTensor(hash=value, is_float=False, is_telling=False)


def batch(tensors: list[pb.BatchTensor], *place: int) -> pb.FirstBatch:
    number, input_pass, index = place or (0, 1, 0)
    return pb.FirstBatch(input=number, input_pass=input_pass, batch=index, tensors=tensors)


@pytest.mark.parametrize(
    "one, other, said",
    [
        ([images(1), words(2)], [images(1), words(2)], None),
        ([images(1), words(2)], [images(3), words(4)], "read different data"),
        ([images(1)], [images(3)], "read different data"),
        # Labels that are all the same do not show that the examples are.
        ([images(1), one_class(2)], [images(3), one_class(2)], "read different data"),
        ([images(1), words(2)], [images(3), words(2)], "prepare the same examples differently"),
        ([words(1), words(2)], [words(3), words(2)], "prepare the same examples differently"),
        ([words(1), images(2)], [words(3), images(2)], "prepare the same examples differently"),
        ([words(1)], [words(1), words(2)], "prepare the same examples differently"),
    ],
)
def test_what_is_said(one: list, other: list, said: str | None) -> None:
    batches = Batches()
    assert batches.compare(2, batch(one)) is None
    text = batches.compare(1, batch(other))
    assert text is None if said is None else f"workers 1 and 2 {said}" in text


@pytest.mark.parametrize("place", [(0, 1, 4), (0, 2, 0)])
def test_data_that_differ_later_are_found(place: tuple[int, int, int]) -> None:
    batches = Batches()
    for worker in range(2):
        assert batches.compare(worker, batch([words(1), words(2)])) is None
        # Threads take other random numbers for the same examples.
        assert batches.compare(worker, batch([words(worker), words(2)], *place)) is None
    assert "read different data" in batches.compare(2, batch([words(3), words(3)], *place))


def test_it_is_said_once_and_each_input_is_compared_with_itself() -> None:
    batches = Batches()
    # The workers need not be equally far.
    assert not any(batches.compare(0, batch([words(n)], n, 1, 0)) for n in range(20))
    assert not any(batches.compare(1, batch([words(n)], n, 1, 0)) for n in range(20))
    found = [batches.compare(w, batch([words(w)], 20, 1, 0)) for w in range(4)]
    assert [text is not None for text in found] == [False, True, False, False]


@pytest.mark.parametrize(
    "common, differing, cause",
    [
        ({}, {"seeds": 1, "sources": 1}, "different seeds"),
        ({"is_endless": True}, {"arguments": 1}, "different arguments"),
        ({"has_cache": True}, {"sources": 1}, "arrays or lists of files differ"),
        ({"has_cache": True}, {}, "`cache` was filled"),
        ({"calls_python": True}, {}, "Python code"),
        ({}, {}, "different contents"),
    ],
)
def test_the_likely_cause_is_named(common, differing, cause):
    batches = Batches()
    batches.compare(0, pb.FirstBatch(tensors=[words(1)], summary=common))
    said = batches.compare(1, pb.FirstBatch(tensors=[words(2)], summary=common | differing))
    assert cause in said


@pytest.mark.parametrize("sources", [0, 1])
def test_pipelines_are_compared_if_augmentation_changes_every_tensor(sources):
    batches = Batches()
    batches.compare(0, pb.FirstBatch())
    assert bool(batches.compare(1, pb.FirstBatch(summary={"sources": sources}))) == bool(sources)


@pytest.mark.parametrize("other, warns", [(words(1), True), (words(2), False)])
def test_the_arguments_of_a_custom_step_must_differ(other, warns):
    batches, own = Batches(), {"is_per_worker": True}
    batches.compare(0, pb.FirstBatch(tensors=[words(1)], summary=own))
    said = batches.compare(1, pb.FirstBatch(tensors=[other], summary=own))
    assert ("pass the same batch" in said) if warns else said is None


@pytest.mark.parametrize("sources", [0, 1])
def test_python_code_may_augment_equal_arrays(sources):
    batches, summary = Batches(), {"calls_python": True}
    batches.compare(0, pb.FirstBatch(tensors=[images(1), words(2)], summary=summary))
    other = pb.FirstBatch(tensors=[images(3), words(2)], summary=summary | {"sources": sources})
    said = batches.compare(1, other)
    assert ("PYTHONHASHSEED" in said) if sources else said is None
