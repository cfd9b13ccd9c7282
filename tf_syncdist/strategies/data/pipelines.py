"""Chooses a worker's rows of each batch before they are prepared.

`shuffle`, `take`, `repeat` and the like know elements by their place alone. So the `map`s before
them can wait: what they would be given is put in order, this worker's rows are chosen, and only
these are mapped. What is not known here, such as `filter`, stays as it is with all that comes
before it, and rows are chosen behind it.

Python's objects are read for that, not the serialised graph: functions, variables and arrays stay
the program's own.
"""

import functools
import itertools
from collections.abc import Callable
from typing import Any, NamedTuple, Protocol

import numpy as np
import tensorflow as tf

from tf_syncdist.strategies.data.deals import Deal, bounds
from tf_syncdist.strategies.data.rows import (
    Part,
    as_it_is,
    between,
    piece,
    seen,
    share_of,
    with_equal_rows,
)
from tf_syncdist.strategies.data.trials import treats_rows_alone
from tf_syncdist.strategies.tf_internals import adapter
from tf_syncdist.strategies.tf_internals import dataset_operations as operations
from tf_syncdist.strategies.tf_internals.dataset_operations import Batching, kind


class See(Protocol):
    """Emits a look at some rows of a batch, if that is wanted; see `FirstBatch`."""

    def __call__(
        self, index: tf.Tensor, read: Callable[[], Any], prepared: Callable[[], Any] | None = None
    ) -> tf.Tensor: ...


# By how many rows of a batch workers find out that they read, or prepare, something else.
SEEN_ROWS = 16


class Step(NamedTuple):
    """What is left to do to an element: call a function, or keep it in a cache."""

    function: Callable[[Any], Any] | None
    parallel_calls: tf.Tensor | None = None
    is_random: bool = False


class Waiting(NamedTuple):
    """A dataset that is `source` when the steps are done to each of its elements."""

    source: tf.data.Dataset
    steps: tuple[Step, ...] = ()

    def prepare(self, element: Any) -> Any:
        for step in self.steps:
            element = element if step.function is None else step.function(element)
        return element

    def until_random(self) -> "Waiting":
        """Returns what all workers make alike: the steps before the first that draws numbers."""
        steps = itertools.takewhile(lambda step: not step.is_random, self.steps)
        return Waiting(self.source, tuple(steps))

    @property
    def parallel_calls(self) -> tf.Tensor | None:
        return next((s.parallel_calls for s in self.steps if s.parallel_calls is not None), None)


def put_off(
    dataset: tf.data.Dataset,
    worker: int,
    keeps_rows: bool = True,
    any_order: bool = False,
    anew: bool = False,
) -> Waiting:
    """Lets the `map`s of a dataset wait, as far as that is known to change nothing.

    `keeps_rows` says whether a worker has the same rows in each pass. Only then can a cache hold
    just these. With `any_order`, Python code is taken not to count its calls. With `anew`, the
    order depends on nothing that iterators of earlier fits have read.
    """
    name = kind(dataset)
    moves = name in ("Repeat", "Zip", "Concatenate") or operations.reshuffles(dataset)
    keeps = keeps_rows and not moves
    below = [put_off(i, worker, keeps, any_order, anew) for i in operations.inputs(dataset)]
    if name in operations.MAPS:
        mapped = operations.Mapped(dataset)
        if mapped.can_wait and (any_order or not mapped.calls_in_order):
            calls = operations.parallel_calls(dataset)
            step = Step(mapped.for_worker(worker), calls, mapped.is_random)
            return Waiting(below[0].source, (*below[0].steps, step))
    is_remade = anew and operations.is_by_place(dataset) and name != "Cache"
    if not is_remade and not any(each.steps for each in below):
        return Waiting(dataset)
    if name == "Cache" and keeps_rows:
        return Waiting(below[0].source, (*below[0].steps, Step(None)))
    if operations.is_by_place(dataset) and name != "Cache":
        return Waiting(operations.again(dataset, below[0].source), below[0].steps)
    if name == "Zip":
        return _put_off_zip(dataset, below)
    if name == "Concatenate":
        return _put_off_concatenation(below)
    return Waiting(dataset)


def _put_off_zip(dataset: tf.data.Dataset, below: list[Waiting]) -> Waiting:
    nest = operations.zipped_nest(dataset)

    def prepare(parts: tuple) -> Any:
        done = [each.prepare(part) for each, part in zip(below, parts, strict=True)]
        return tf.nest.pack_sequence_as(nest, done)

    return _joined(tf.data.Dataset.zip(tuple(w.source for w in below)), prepare, below)


def _put_off_concatenation(below: list[Waiting]) -> Waiting:
    first, second = below
    nothing = [tf.experimental.Optional.empty(w.source.element_spec) for w in below]

    @as_it_is
    def of_first(_: tf.Tensor, element: Any) -> tuple:
        return tf.experimental.Optional.from_value(element), nothing[1]

    @as_it_is
    def of_second(_: tf.Tensor, element: Any) -> tuple:
        return nothing[0], tf.experimental.Optional.from_value(element)

    def prepare(either: tuple) -> Any:
        return tf.cond(
            either[0].has_value(),
            lambda: first.prepare(either[0].get_value()),
            lambda: second.prepare(either[1].get_value()),
        )

    # `enumerate` lets the function be given a tuple as one value.
    source = first.source.enumerate().map(of_first)
    source = source.concatenate(second.source.enumerate().map(of_second))
    return _joined(source, prepare, below)


def _joined(source: tf.data.Dataset, prepare: Callable, below: list[Waiting]) -> Waiting:
    """Returns a source with one step, which does those of several others."""
    calls = next((w.parallel_calls for w in below if w.parallel_calls is not None), None)
    is_random = any(step.is_random for each in below for step in each.steps)
    return Waiting(source, (Step(prepare, calls, is_random),))


class Preparation:
    """What a worker prepares of an input that it reads in the order of the others.

    Attributes:
        is_whole: Whether it prepares whole batches, and uses a part of each.
        can_skip: Whether what `skip_to` leaves out is read only, and not prepared.
    """

    def __init__(self) -> None:
        self.is_whole = self.can_skip = False
        with tf.init_scope():
            self._number = adapter.plain_variable(np.int64(0), trainable=False)

    def emit_first(self) -> tf.Tensor:
        """Emits the number of the first batch of an iterator that is needed."""
        self.can_skip = True
        return self._number.read_value()

    def skip_to(self, number: int) -> None:
        self._number.assign(number)


class Division:
    """Divides what `batch` has made among workers, with as few rows prepared as possible.

    Args:
        deal: Which piece of each batch is this worker's.
        has_shares: Whether elements are `Part`s, and not just their batches.
        see: Looks at what is chosen from, so that workers that read something else are found.
        preparation: Is told how this worker reads, and tells which batches it needs.
        any_order: Whether Python code in a `map` is taken not to count its calls.
    """

    def __init__(
        self,
        deal: Deal,
        has_shares: bool,
        see: See | None = None,
        preparation: Preparation | None = None,
        any_order: bool = False,
    ) -> None:
        self._any_order = any_order
        self._deal = deal
        self._has_shares = has_shares
        self._see = see
        self._preparation = preparation

    def divide(self, dataset: tf.data.Dataset, repeats: bool = False) -> tf.data.Dataset | None:
        """Returns this worker's share of a dataset, or of its passes without end.

        Returns `None` if it would have to prepare all of it.
        """
        name, sources = kind(dataset), operations.inputs(dataset)
        if name in operations.BATCHES:
            return self._choose(Batching(dataset), repeats)
        if name in ("Prefetch", "Options"):
            found = self.divide(sources[0], repeats)
            return None if found is None else operations.again(dataset, found)
        if name in operations.MAPS and self._can_map_later(dataset):
            found = self.divide(sources[0], repeats)
            if found is None:
                found = self.cut(sources[0].repeat() if repeats else sources[0])
            return self._map(dataset, found)
        if not self._deal.is_fixed:
            return None
        # What follows counts batches within a pass, or puts them into another order.
        self._preparation = None
        below = [self.divide(source) for source in sources]
        if not any(below):
            return None
        if operations.is_by_place(dataset):
            divided = operations.again(dataset, below[0])
        elif name == "Concatenate":
            first, second = (f or self.cut(s) for s, f in zip(sources, below, strict=True))
            divided = first.concatenate(second)
        elif name == "Zip":
            divided = self._zip(dataset, sources, below)
        else:
            return None
        return divided.repeat() if repeats else divided

    def _zip(
        self, dataset: tf.data.Dataset, sources: list, below: list[tf.data.Dataset | None]
    ) -> tf.data.Dataset:
        nest = operations.zipped_nest(dataset)
        parts = [
            found or self.cut(source, has_share=False)
            for source, found in zip(sources, below, strict=True)
        ]

        @as_it_is
        def join(*parts: Any) -> Any:
            batches = [p.batch if isinstance(p, Part) else p for p in parts]
            whole = tf.nest.pack_sequence_as(nest, batches)
            known = [p for p in parts if isinstance(p, Part)]
            return known[0]._replace(batch=whole) if self._has_shares else whole

        return tf.data.Dataset.zip(tuple(parts)).map(join)

    def _can_map_later(self, dataset: tf.data.Dataset) -> bool:
        """Returns whether a `map` behind `batch` can be done to this worker's pieces only."""
        if self._deal.pieces == 1:
            mapped = operations.Mapped(dataset)
            is_free = self._any_order or not mapped.calls_in_order
            return self._deal.num_workers > 1 and mapped.can_wait and is_free
        return self._deal.is_fixed and treats_rows_alone(dataset)

    def _map(self, dataset: tf.data.Dataset, parts: tf.data.Dataset) -> tf.data.Dataset:
        """Does to this worker's rows what a `map` behind `batch` does."""
        function = operations.Mapped(dataset).for_worker(self._deal.worker)

        @as_it_is
        def prepare(_: tf.Tensor, part: Any) -> Any:
            if not self._has_shares:
                return function(part)
            return part._replace(batch=function(part.batch))

        calls = operations.parallel_calls(dataset)
        return parts.enumerate().map(prepare, calls, None if calls is None else True)

    def cut(self, dataset: tf.data.Dataset, has_share: bool | None = None) -> tf.data.Dataset:
        """Takes this worker's pieces of batches that are prepared whole."""
        deal, see, parts = self._deal, self._see, adapter.zipped(dataset)
        # All that a program puts side by side is in the same order, so one look is enough.
        self._see = None
        has_share = self._has_shares if has_share is None else has_share

        @as_it_is
        def look(number: tf.Tensor, batch: Any) -> tuple:
            if deal.pieces > 1:
                batch = with_equal_rows(batch, parts)
            if see is not None:
                batch = seen(batch, lambda tensors: see(number, lambda: tensors))
            return number, batch

        @as_it_is
        def own(number: tf.Tensor, batch: Any) -> Any:
            if deal.pieces == 1:
                return Part(batch, 1.0, number) if has_share else batch
            found = piece(batch, deal.piece_of(number), deal.pieces, 1, has_share)
            return found._replace(number=number) if has_share else found

        numbered = dataset.enumerate()
        if not deal.skips:
            return numbered.map(as_it_is(lambda number, batch: own(*look(number, batch))))
        is_mine = as_it_is(lambda number, _: deal.piece_of(number) < deal.pieces)
        return numbered.map(look).filter(is_mine).map(own)

    def _choose(self, batching: Batching, repeats: bool) -> tf.data.Dataset | None:
        deal, size, see, preparation = self._deal, batching.size, self._see, self._preparation
        waiting = put_off(batching.source, deal.worker, deal.is_fixed, self._any_order)
        # The longest row is known when all are there; and a `window` loses `None`.
        leaves_out = operations.leaves_out(waiting.source.element_spec)
        if not waiting.steps or batching.pads_to_longest or leaves_out:
            return None
        places = [deal.worker] if deal.is_fixed else range(deal.pieces)
        lengths = {b - a for a, b in (bounds(p, deal.pieces, size) for p in places)}
        # As many rows of each full batch, so that `batch` finds its borders again.
        most = max(1, *lengths)
        self._see = None
        # A cache has to see the end of the first pass.
        caches = any(step.function is None for step in waiting.steps)
        # Behind a last batch that is smaller, the next pass begins with a batch of its own.
        fills_up = repeats and not caches and not batching.drops_remainder

        @as_it_is
        def own(number: tf.Tensor, window: Any) -> tf.data.Dataset:
            rows = tf.data.Dataset.zip(window)
            found = tf.nest.flatten(window)[0].cardinality()
            if see is not None:
                with tf.control_dependencies([_look(see, number, rows, waiting, batching)]):
                    found = tf.identity(found)
            index = deal.piece_of(number)
            first, last = bounds(index, deal.pieces, found)
            some = tf.maximum(last - first, 1)
            taken = tf.constant(most, tf.int64) if fills_up else tf.where(found < size, some, most)
            if deal.skips:
                taken = tf.where(index < deal.pieces, taken, 0)
            if preparation is not None and not caches:
                taken = tf.where(number >= preparation.emit_first(), taken, 0)
            note = tf.stack([last - first, found, number])
            notes = tf.data.Dataset.from_tensors(note).repeat()
            mine = rows.skip(first)
            mine = mine.take(some).repeat() if fills_up else mine
            return tf.data.Dataset.zip((notes, mine.take(taken)))

        windows = waiting.source.window(size, drop_remainder=batching.drops_remainder)
        if repeats and not caches:
            windows = windows.repeat()
        rows = windows.enumerate().flat_map(own)
        for step in waiting.steps:
            rows = _done(rows, step)
        has_more = fills_up or lengths != {most}

        @as_it_is
        def part(notes: tf.Tensor, batch: Any) -> Any:
            count, whole, number = tf.unstack(notes[0])
            if has_more:
                batch = between(batch, 0, tf.maximum(count, 1))
            return Part(batch, share_of(count, whole), number) if self._has_shares else batch

        parts = batching.again(rows, most).map(part)
        if repeats:
            return parts.repeat() if caches else parts
        length = int(batching.dataset.cardinality())
        if deal.skips or length == tf.data.UNKNOWN_CARDINALITY:
            return parts
        return parts.apply(tf.data.experimental.assert_cardinality(length))


def _done(rows: tf.data.Dataset, step: Step) -> tf.data.Dataset:
    calls = step.parallel_calls
    if step.function is None:
        return rows.cache()
    prepare_row: Callable[[Any], Any] = step.function

    @as_it_is
    def prepare(note: tf.Tensor, row: Any) -> tuple:
        return note, prepare_row(row)

    return rows.map(prepare, calls, deterministic=None if calls is None else True)


def _look(
    see: See, number: tf.Tensor, rows: tf.data.Dataset, waiting: Waiting, batching: Batching
) -> tf.Tensor:
    def some(dataset: tf.data.Dataset, count: int) -> Any:
        return dataset.take(count).batch(count).get_single_element()

    alike = waiting.until_random()

    def prepared() -> Any:
        prepare = as_it_is(lambda _, row: alike.prepare(row))
        found = rows.enumerate().map(prepare)
        return some(found, SEEN_ROWS if alike == waiting or is_fixed(found.element_spec) else 1)

    is_cached = any(step.function is None for step in alike.steps)
    prepares = alike.steps and batching.is_plain and not is_cached
    read = functools.partial(some, rows, SEEN_ROWS if is_fixed(rows.element_spec) else 1)
    return see(number, read, prepared if prepares else None)


def is_fixed(spec: Any) -> bool:
    """Returns whether all elements of a dataset are tensors of the same shapes."""
    specs = tf.nest.flatten(spec)
    return all(isinstance(s, tf.TensorSpec) and s.shape.is_fully_defined() for s in specs)
