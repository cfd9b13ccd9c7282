"""Measures the passes of a `repeat` whose length tf.data does not know, as for record files."""

import functools
from collections.abc import Callable

import tensorflow as tf

from tf_syncdist.data.batches.first_pass import is_shorter
from tf_syncdist.data.order.input_marks import InputMarks
from tf_syncdist.data.order.own_data import WorkerPart, part_of
from tf_syncdist.data.order.python_code import derive_seed
from tf_syncdist.data.order.shuffles import usages
from tf_syncdist.data.seeking import meters, pipeline_facts
from tf_syncdist.data.seeking.pipeline_facts import PipelineFacts
from tf_syncdist.data.sources.record_files import reads_records
from tf_syncdist.tf_internals.datasets import nodes


class PassLengths:
    """The lengths of the repeated datasets in one pipeline.

    Args:
        facts: The facts about the pipeline.
        marks: Stores the measured lengths; `None` if the workers read different data.
    """

    def __init__(self, facts: PipelineFacts, marks: InputMarks | None) -> None:
        self._facts, self._marks = facts, marks

    def of(self, repeated: tf.data.Dataset) -> int:
        """Returns the number of elements in each pass; 0 if it is not known."""
        length = int(repeated.cardinality())
        if length == tf.data.UNKNOWN_CARDINALITY and self._marks and self._is_fixed(repeated):
            return self._marks.lengths.get(self._key(repeated, _part_in(repeated)), 0)
        return max(length, 0)

    def measuring(
        self, dataset: tf.data.Dataset, on_measured: Callable[[], None] = lambda: None
    ) -> tf.data.Dataset:
        """Returns a pipeline with the same elements, which records the lengths that are missing."""
        marks = self._marks
        repeats = [node for node in nodes.walk(dataset) if nodes.kind(node) == "Repeat"]
        if marks is None or not repeats:
            return dataset

        def record(key: int, length: int) -> None:
            if key not in marks.lengths:
                marks.record_length(key, length)
                on_measured()

        usage_of, replacements = usages(dataset), {}
        reread = {
            id(below)
            for (repeated,) in map(nodes.inputs, repeats)
            if repeated.cardinality() != tf.data.INFINITE_CARDINALITY
            for below in nodes.walk(repeated)
        }
        for node in repeats:
            (repeated,) = nodes.inputs(node)
            is_unknown = repeated.cardinality() == tf.data.UNKNOWN_CARDINALITY
            # Several iterators would share one counter.
            is_read_once = usage_of[id(node)].readers == 1 and id(node) not in reread
            if is_unknown and is_read_once and self._is_fixed(repeated) and not self.of(repeated):
                report = functools.partial(record, self._key(repeated, _part_in(repeated)))
                replacements[id(node)] = nodes.copy(node, [_counting(repeated, report)])
            elif not is_unknown and (part := _part_in(repeated)):
                if (key := self._key(repeated, part)) not in marks.lengths:
                    marks.record_length(key, self.of(repeated))
        return nodes.replace(dataset, replacements)

    def imbalance(self, dataset: tf.data.Dataset) -> float:
        """Returns the largest known ratio between the steps that two repeated parts last."""
        ratios, lengths = [1.0], self._marks.lengths if self._marks else {}
        readers = filter(reads_records, nodes.walk(dataset))
        of_names = {id(node) for node in nodes.walk(*readers)}
        for node in nodes.walk(dataset):
            is_endless = nodes.kind(node) == "Repeat" and nodes.argument(node, "count") < 0
            # The lengths of the workers' lists of files say nothing about their examples.
            if not is_endless or id(node) in of_names:
                continue
            (repeated,) = nodes.inputs(node)
            if part := _part_in(repeated):
                parts = [part._replace(worker=worker) for worker in range(part.num_workers)]
                # The strategy's own `repeat` counts steps, and the script's counts elements.
                known = [
                    length / (each.share if self._facts.is_of_script(node) else 1)
                    for each in parts
                    if each.share and (length := lengths.get(self._key(repeated, each)))
                ]
                ratios += [max(known) / min(known)] if known else []
        return max(ratios)

    def _key(self, repeated: tf.data.Dataset, part: WorkerPart | None) -> int:
        key = self._facts.length_key(repeated) + is_shorter(repeated)
        return (
            key if part is None else derive_seed(key, part.worker, part.num_workers, *part.shares)
        )

    def _is_fixed(self, repeated: tf.data.Dataset) -> bool:
        is_independent = self._facts.has_independent_passes(repeated)
        return is_independent and pipeline_facts.has_fixed_length(repeated)


def _part_in(dataset: tf.data.Dataset) -> WorkerPart | None:
    return next(filter(None, map(part_of, nodes.walk(dataset))), None)


def _counting(repeated: tf.data.Dataset, report: Callable[[int], None]) -> tf.data.Dataset:
    if nodes.kind(repeated) != "Shuffle":
        return meters.counting(repeated, report)
    # tf.data fuses `shuffle` with `repeat`, which keeps the buffer full between two passes.
    return nodes.copy(repeated, [meters.counting(nodes.inputs(repeated)[0], report)])
