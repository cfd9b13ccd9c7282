"""Builds the copy of a tf.data pipeline that yields one worker's whole batches."""

import dataclasses
import functools
from typing import Any

import numpy as np
import tensorflow as tf

from tf_syncdist.data.batches import fingerprints, rows
from tf_syncdist.data.batches.elements import (
    after,
    fits_window,
    map_inline,
    no_autograph,
    on_elements,
)
from tf_syncdist.data.batches.fingerprints import Probe
from tf_syncdist.data.batches.first_pass import shorter_first_pass
from tf_syncdist.data.batches.ratios import with_ratio
from tf_syncdist.data.division.rules import Rules
from tf_syncdist.data.division.streams import CallSite, RandomStreams
from tf_syncdist.data.order.own_data import WorkerPart, mark_part
from tf_syncdist.data.order.python_code import derive_seed
from tf_syncdist.data.sources import trial_split
from tf_syncdist.data.sources.record_files import reads_records
from tf_syncdist.data.sources.source_plan import (
    Cut,
    SourcePlan,
    calls_python,
    cuts_of,
    signature,
)
from tf_syncdist.data.sources.turn_cycle import turn_cycle
from tf_syncdist.tf_internals import variable_adapter
from tf_syncdist.tf_internals.datasets import nodes, private_caches

# These limit the elements that are stacked for each worker. A text may be a large record.
_STACKED_BYTES, _MAX_STACKED, _STACKED_TEXTS = 2**20, 256, 16
# The multiples of this fraction are spread evenly, and have no period.
_GOLDEN_RATIO, _SCALE = 648_056, 2**20


@dataclasses.dataclass(frozen=True)
class PartBuilder:
    """Applies a `SourcePlan` for one worker.

    Attributes:
        part: This worker's part, whose share must not be zero.
        rules: The script's pipeline.
        streams: Provides this worker's random numbers.
        probe: Fingerprints the common elements whose order depends on Python code.
    """

    part: WorkerPart
    rules: Rules
    streams: RandomStreams
    probe: Probe

    def build(self, plan: SourcePlan) -> tf.data.Dataset:
        if isinstance(plan, Cut) and plan.files is not None:
            return mark_part(self._within_files(plan, plan.files), self.part)
        if isinstance(plan, Cut):
            return mark_part(self._in_section(plan, self._common(plan)), self.part)
        node, sources = plan.node, [self.build(below) for below in plan.inputs]
        if nodes.kind(node) == "AssertCardinality":
            return sources[0]
        if nodes.kind(node) in nodes.CACHES:
            cache = private_caches.copy_cache(node, sources[0], self._cache_name(plan))
            return mark_part(cache, self.part)
        functions = [self.streams.own(each, CallSite.OWN_ROWS) for each in nodes.functions(node)]
        cut = cuts_of(plan)[0]
        if cut.section and cut.owners and reads_records(node):
            functions = _reading_section(cut, sources[0], *functions)
        if cut.section and trial_split.is_endless(node):
            if cut.section.is_head:
                return sources[0]
            later = nodes.copy(node, [self.build(trial_split.later_passes(plan.inputs[0]))])
            return mark_part(shorter_first_pass(sources[0], later), self.part)
        return mark_part(nodes.copy(node, sources, new_functions=functions), self.part)

    @functools.cached_property
    def _cycle(self) -> np.ndarray:
        """The worker of each turn."""
        return turn_cycle(self.part.shares or (1,) * self.part.num_workers)

    def _cache_name(self, plan: SourcePlan) -> str:
        worker, num_workers, shares = self.part
        selection = derive_seed(signature(plan), shares) if shares else signature(plan)
        return f"part-{worker}-of-{num_workers}-{selection:08x}"

    def _within_files(self, cut: Cut, files: tf.data.Dataset) -> tf.data.Dataset:
        reader, (function,) = cut.node, nodes.functions(cut.node)
        numbered = nodes.replace(nodes.inputs(reader)[0], {id(files): files.enumerate()})

        @no_autograph
        def read_own(index: tf.Tensor, name: Any) -> tf.data.Dataset:
            # Each file begins with another worker, so that none gets all the remainders.
            records = function(name).enumerate(index)
            own = records.filter(no_autograph(lambda number, _: self._is_own(cut, number)))
            return own.map(no_autograph(lambda _, record: record))

        if nodes.kind(reader) == "FlatMap":
            return numbered.flat_map(read_own)
        cycle, block = (nodes.argument(reader, name) for name in ("cycle_length", "block_length"))
        calls = cycle if "Legacy" in nodes.kind(reader) else nodes.parallel_calls(reader)
        return numbered.interleave(read_own, cycle, block, calls)

    def _common(self, cut: Cut) -> tf.data.Dataset:
        dataset = cut.node
        for node, factor in cut.moved:
            if factor == 1:
                dataset = nodes.copy(node, [dataset])
            else:
                count = max(nodes.argument(node, "count") * factor, -1)
                dataset = nodes.copy(node, [dataset], count=count)
        if not any(map(calls_python, cut.common_nodes)):
            return dataset
        is_random = self.rules.unshared_leaves(cut.node)

        def check(number: tf.Tensor, element: Any) -> Any:
            sampler = functools.partial(fingerprints.shared_tensors, element, is_random)
            return after(element, self.probe(number, sampler))

        return dataset.enumerate().map(no_autograph(check))

    def _in_section(self, cut: Cut, dataset: tf.data.Dataset) -> tf.data.Dataset:
        if not cut.section:
            return self._select(cut, dataset)
        if not cut.owners:
            return self._select(cut, _section(cut, dataset, *cut.head))
        # Each name is paired with the number of its records that belong to the head.
        counts = tf.data.Dataset.from_tensor_slices(np.array(cut.head, np.int64))
        own = self._select(cut, tf.data.Dataset.zip((counts, dataset)))
        return own.filter(no_autograph(lambda count, _: count > 0)) if cut.section.is_head else own

    def _select(self, cut: Cut, dataset: tf.data.Dataset) -> tf.data.Dataset:
        worker, num_workers, shares = self.part
        # `shard`, `skip`, `window` and `batch` lose their count if an element raises an error.
        is_countable = not (cut.owners or cut.rotates or cut.ignores_errors)
        is_regular = is_countable and not (cut.is_scattered or shares)
        if is_regular and cut.block == 1:
            return dataset.shard(num_workers, worker)
        if is_regular and fits_window(dataset.element_spec):
            # A `filter` would call a function for each element of every worker.
            windows = dataset.skip(worker * cut.block).window(cut.block, num_workers * cut.block)
            join = on_elements(tf.data.Dataset.zip, windows.element_spec)
            own = with_ratio(windows.flat_map(join), 1, cut.block)
        elif is_countable and (cycles := self._cycles_at_once(cut, dataset.element_spec)):
            own = self._mask(cut, dataset, cycles)
        else:
            own = self._filter(cut, dataset)
        length = self._length(cut, int(dataset.cardinality()))
        # After a failed element, the assertion would fail, and `ignore_errors` retry it forever.
        if length == tf.data.UNKNOWN_CARDINALITY or (cut.ignores_errors and not cut.owners):
            return own
        return own.apply(tf.data.experimental.assert_cardinality(length))

    def _cycles_at_once(self, cut: Cut, spec: Any) -> int:
        """Returns how many cycles of turns `_mask` may stack; 0 if that takes too much memory."""
        turns = _stacked_elements(spec) * self.part.num_workers // len(self._cycle)
        return turns and max(turns // cut.block, 1)

    def _mask(self, cut: Cut, dataset: tf.data.Dataset, cycles: int) -> tf.data.Dataset:
        """Selects like `_filter`, but with one function call for several cycles of turns."""
        size = cycles * len(self._cycle) * cut.block

        def select(pair: tuple) -> Any:
            index, run = pair
            numbers = index * size + tf.range(rows.batch_size(run), dtype=tf.int64)
            own = tf.where(self._is_own(cut, numbers))[:, 0]
            return tf.nest.map_structure(lambda tensor: tf.gather(tensor, own), run)

        selected = map_inline(dataset.batch(size).enumerate(), select)
        return with_ratio(selected.unbatch(), 1, cycles * self.part.share * cut.block)

    def _filter(self, cut: Cut, dataset: tf.data.Dataset) -> tf.data.Dataset:
        if cut.rotates:
            numbered = tf.data.Dataset.zip((_pass_numbers(), dataset)).enumerate()
            own = numbered.filter(no_autograph(lambda n, pair: self._is_own(cut, n, pair[0])))
        else:
            own = dataset.enumerate().filter(no_autograph(lambda n, _: self._is_own(cut, n)))
        if not cut.owners:
            with_ratio(own, len(self._cycle) * cut.block, self.part.share * cut.block)
        return map_inline(own, lambda pair: pair[1][1] if cut.rotates else pair[1])

    def _is_own(self, cut: Cut, number: tf.Tensor, shift: tf.Tensor | int = 0) -> tf.Tensor:
        worker, length = self.part.worker, len(self._cycle)
        if cut.owners:
            return tf.gather(np.equal(cut.owners, worker), number)
        turn = number // cut.block
        if cut.is_scattered:
            cycle = tf.strings.as_string(turn // length)
            turn += tf.strings.to_hash_bucket_fast(cycle, length)
        place = (turn + shift) % length
        return tf.gather(self._cycle == worker, place) if self.part.shares else place == worker

    def _length(self, cut: Cut, count: int) -> int:
        """Returns the cardinality of this worker's part of `count` elements."""
        if count < 0:
            return count
        if cut.rotates:
            return int(tf.data.UNKNOWN_CARDINALITY)
        if cut.owners:
            return cut.owners.count(self.part.worker)
        cycles, rest = divmod(count, len(self._cycle) * cut.block)
        is_own = self._is_own(cut, tf.range(count - rest, count, dtype=tf.int64))
        return cycles * self.part.share * cut.block + int(np.sum(is_own))


def _section(cut: Cut, dataset: tf.data.Dataset, count: int | tf.Tensor) -> tf.data.Dataset:
    """Returns the `count` elements of a dataset that form the head, or the others."""
    is_head = cut.section.is_head
    if cut.window:
        return _sampled_section(cut, dataset, count)
    if not cut.ignores_errors:
        return dataset.take(count) if is_head else dataset.skip(count)
    # Unlike `take` and `skip`, `enumerate` also counts an element that raises an error.
    if is_head:
        numbered = dataset.enumerate().take_while(no_autograph(lambda number, _: number < count))
    else:
        numbered = dataset.enumerate().filter(no_autograph(lambda number, _: number >= count))
    return numbered.map(no_autograph(lambda _, element: element))


def _sampled_section(cut: Cut, dataset: tf.data.Dataset, count: int | tf.Tensor) -> tf.data.Dataset:
    """Like `_section`, for a head with one element from each of `count` equal stretches."""
    length = tf.data.UNKNOWN_CARDINALITY if cut.owners else int(dataset.cardinality())
    limit = cut.window * tf.sign(tf.cast(count, tf.int64))
    if length == tf.data.UNKNOWN_CARDINALITY:
        first = dataset.take(limit).ignore_errors() if cut.ignores_errors else dataset.take(limit)
        window = first.reduce(np.int64(0), no_autograph(lambda number, _: number + 1))
    else:
        window = tf.minimum(limit, length) if length >= 0 else limit
    window = tf.maximum(window, count)

    def is_in_section(number: tf.Tensor, _: Any) -> tf.Tensor:
        stretches, last = tf.maximum(tf.cast(count, tf.int64), 1), tf.maximum(window, 1)
        stretch = ((tf.minimum(number, last) + 1) * stretches - 1) // last
        start, stop = stretch * last // stretches, (stretch + 1) * last // stretches
        # A constant offset could select a single class of a source that alternates.
        offset = (stretch * _GOLDEN_RATIO % _SCALE) * (stop - start) // _SCALE
        return tf.equal((number < window) & tf.equal(number, start + offset), cut.section.is_head)

    numbered = dataset.enumerate()
    if cut.section.is_head:
        numbered = numbered.take_while(no_autograph(lambda number, _: number < window))
    section = map_inline(numbered.filter(no_autograph(is_in_section)), lambda pair: pair[1])
    if length == tf.data.UNKNOWN_CARDINALITY or cut.ignores_errors:
        return section
    in_head = count if length < 0 else min(count, length)
    size = in_head if cut.section.is_head else length - in_head * (length >= 0)
    return section.apply(tf.data.experimental.assert_cardinality(size))


def _reading_section(cut: Cut, counted_names: tf.data.Dataset, read: Any) -> list[Any]:
    """Returns the functions of a reader that yields only a section of each file."""
    section = no_autograph(lambda count, name: _section(cut, read(name), count))
    return list(nodes.functions(counted_names.flat_map(section)))


def _stacked_elements(spec: Any) -> int:
    """Returns how many elements of each worker `_mask` may stack; 0 if they cannot be stacked."""
    leaves = tf.nest.flatten(spec)
    if not all(type(leaf) is tf.TensorSpec and leaf.shape.is_fully_defined() for leaf in leaves):
        return 0
    if any(leaf.dtype in (tf.variant, tf.resource) for leaf in leaves):
        return 0
    if any(leaf.dtype == tf.string for leaf in leaves):
        return _STACKED_TEXTS
    size = sum(leaf.shape.num_elements() * leaf.dtype.size for leaf in leaves)
    return min(_STACKED_BYTES // max(size, 1), _MAX_STACKED)


def _pass_numbers() -> tf.data.Dataset:
    """Returns an endless repetition of a number that is one higher with each iterator."""
    with tf.device("/CPU:0"):
        start = variable_adapter.plain_variable(np.int64(-1), trainable=False)

    def numbers(_: tf.Tensor) -> tf.data.Dataset:
        return tf.data.Dataset.from_tensors(tf.identity(start.assign_add(1))).repeat()

    return nodes.keep_alive(tf.data.Dataset.range(1).flat_map(no_autograph(numbers)), start)
