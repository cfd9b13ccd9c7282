"""The input of an elastic job, in which a worker learns its pieces only when a step begins.

The pipeline prepares the rows that the worker had in the previous step, and passes on the raw
examples of the whole batch. The step prepares any other rows that the worker is assigned.
A `map` before `batch` is divided only if the raw examples have one fixed shape.
"""

import dataclasses
import itertools
import weakref
from collections.abc import Callable
from typing import Any, NamedTuple

import numpy as np
import tensorflow as tf

from tf_syncdist.data.batches import rows
from tf_syncdist.data.batches.elements import after, no_autograph
from tf_syncdist.data.batches.fingerprints import Probe
from tf_syncdist.data.division import divider, element_sizes
from tf_syncdist.data.division.deferral import (
    Deferred,
    DeferredMap,
    Deferrer,
    fit_buffer,
    map_own,
    stage_of,
)
from tf_syncdist.data.division.rules import BY_POSITION, Rules
from tf_syncdist.data.division.streams import CallSite as CallSite
from tf_syncdist.data.division.streams import RandomStreams
from tf_syncdist.tf_internals import graph_adapter
from tf_syncdist.tf_internals.datasets import nodes
from tf_syncdist.tf_internals.datasets.functions import DatasetFunction

# How many examples are prepared at once where the program leaves that to tf.data.
_AUTOTUNED_CALLS = 32

_names: weakref.WeakKeyDictionary[tf.data.Dataset, str] = weakref.WeakKeyDictionary()
_numbers = itertools.count()


class Unprepared(NamedTuple):
    """A batch of which only some rows are prepared.

    Attributes:
        source: The raw examples of all rows.
        prepared: An optional with the rows `first:last`. Plain tensors would make Keras trace its
            step again whenever their number changes.
        first: The first prepared row.
        last: The row after the last prepared one.
        dataset: Its only key names the `Preparer`, because a traced step fits only that one.
    """

    source: Any
    prepared: tf.Tensor
    first: tf.Tensor
    last: tf.Tensor
    dataset: dict[str, tf.Tensor]


@dataclasses.dataclass(frozen=True)
class Preparer:
    """Turns batches of raw examples into the batches of a dataset.

    Attributes:
        source: The batches of raw examples.
        examples: The deferred `map`s before `batch`.
        size: The number of rows in every batch; `None` if it may vary.
        batch_stages: The deferred `map`s behind `batch`.
        spec: The structure of a prepared batch.
        name: Identifies what a step has to do to prepare rows.
    """

    source: tf.data.Dataset
    examples: Deferred
    size: int | None
    batch_stages: tuple[DeferredMap, ...] = ()
    spec: Any = None
    name: str = ""

    @property
    def functions(self) -> list[DatasetFunction]:
        return self.examples.functions + [s.function for s in self.batch_stages if s.function]

    def prepare(self, raw: Any, site: CallSite) -> Any:
        """Applies the postponed preprocessing (`map` calls) to the examples in `raw`."""
        batch, calls = raw, self.examples.parallel_calls
        if self.examples.stages:
            batch = tf.map_fn(
                no_autograph(lambda example: self.examples.prepare(example, site)),
                raw,
                fn_output_signature=tf.nest.map_structure(lambda s: s.dtype, self.examples.spec),
                parallel_iterations=_AUTOTUNED_CALLS if calls == tf.data.AUTOTUNE else calls or 1,
            )
        for stage in self.batch_stages:
            batch = stage.apply(batch, site)
        return batch

    def dataset(
        self, expected: Callable[[], tuple[int, int, int]], probe: Probe, repeats: bool
    ) -> tf.data.Dataset:
        """Returns global batches in which only this worker's expected part is preprocessed.

        Args:
            expected: Returns the first piece to prepare, the piece after the last one, and the
                number of pieces.
            probe: Fingerprints the batches.
            repeats: Whether to continue with the next pass, without end.
        """

        def wanted() -> list[np.ndarray]:
            return [np.array(expected(), np.int64)]

        def prepare_expected(numbered: tuple) -> Unprepared:
            number, raw = numbered
            (pieces,) = graph_adapter.call_python(wanted, [], [tf.TensorSpec([3], tf.int64)])
            size = rows.batch_size(raw)
            first, last = tf.unstack(tf.minimum(pieces[:2] * size // pieces[2], size))
            prepared = tf.cond(
                first < last,
                lambda: wrap(self.prepare(rows.between(raw, first, last), CallSite.OWN_ROWS)),
                tf.raw_ops.OptionalNone,
            )
            examples = tf.data.Dataset.from_tensor_slices(raw)
            first = after(first, probe(number, *divider.samplers(examples, self.examples)))
            return Unprepared(raw, prepared, first, last, {self.name: first})

        source = self.source.repeat() if repeats else self.source
        return map_own(source.enumerate(), prepare_expected, None, self.functions).prefetch(1)


def wrap(batch: Any) -> tf.Tensor:
    """Wraps preprocessed examples in an `Optional`, so that a new size causes no retracing."""
    return tf.raw_ops.OptionalFromValue(components=tf.nest.flatten(batch))


def has_value(wrapped: tf.Tensor) -> tf.Tensor:
    return tf.raw_ops.OptionalHasValue(optional=wrapped)


def unwrapped(wrapped: tf.Tensor, spec: Any) -> Any:
    """Inverts `wrap`; `spec` is the structure of a batch."""
    specs = tf.nest.flatten(spec)
    shapes = [[None, *s.shape[1:]] if s.shape.rank else s.shape for s in specs]
    found = tf.raw_ops.OptionalGetValue(
        optional=wrapped, output_types=[s.dtype for s in specs], output_shapes=shapes
    )
    return tf.nest.pack_sequence_as(spec, found)


def preparer_of(
    rules: Rules, streams: RandomStreams, identity: tf.data.Dataset, has_any_source: bool = False
) -> Preparer | None:
    """Returns an object that preprocesses parts of a batch on demand; `None` if impossible.

    Args:
        rules: The pipeline, and what may be deferred in it.
        streams: Provides this worker's random numbers.
        identity: The program's dataset. A second `fit` with it reuses the traced step if it can.
        has_any_source: Whether the raw batches may come from any node, and not only from `batch`.
    """
    spec = rules.dataset.element_spec
    if not (rules.is_rewritable and _is_dense(spec)):
        return None
    found = rules.apply(
        lambda applied: _defer(rules.dataset, applied, streams, has_any_source),
        lambda preparer: preparer and preparer.source,
    )
    if found is None or not found.functions:
        return None
    name = f"dataset_{next(_numbers)}"
    if not any(function.is_seeded or function.python_calls for function in found.functions):
        name = _names.setdefault(identity, name)
    return dataclasses.replace(found, spec=spec, name=name)


def _defer(
    dataset: tf.data.Dataset, rules: Rules, streams: RandomStreams, has_any_source: bool
) -> Preparer | None:
    name = nodes.kind(dataset)
    if name in nodes.BATCHES:
        return _defer_examples(nodes.Batching(dataset), rules, streams)
    # Pieces are chosen from the raw rows, so a deferred `map` must preserve each row (rule 7).
    if name not in BY_POSITION and not (name in nodes.MAPS and rules.may_defer_rows(dataset)):
        return None
    source = nodes.inputs(dataset)[0]
    below = _defer(source, rules, streams, has_any_source)
    if below is None and has_any_source and name in nodes.MAPS:
        is_random = tuple(rules.unshared_leaves(source))
        below = Preparer(source, Deferred(source, is_random, max_bytes=None), size=None)
    if below is None or name == "Prefetch":
        return below
    if name in nodes.MAPS:
        stages = (*below.batch_stages, stage_of(dataset, streams))
        return dataclasses.replace(below, batch_stages=stages)
    if name == "Shuffle" and not _fits_shuffle(below, dataset):
        return None
    return dataclasses.replace(below, source=nodes.copy(dataset, [below.source]))


def _defer_examples(
    batching: nodes.Batching, rules: Rules, streams: RandomStreams
) -> Preparer | None:
    deferred = Deferrer(rules, streams).defer(batching.source)
    fitted = fit_buffer(deferred, batching.size) if deferred.stages else deferred
    if fitted is None or not (batching.is_plain and _is_dense(fitted.spec)):
        return None
    raw_specs = tf.nest.flatten(fitted.source.element_spec)
    if not (_is_dense(raw_specs) and all(spec.shape.is_fully_defined() for spec in raw_specs)):
        return None
    count, size = int(fitted.source.cardinality()), batching.size
    is_full = count == tf.data.INFINITE_CARDINALITY or (count >= 0 and count % size == 0)
    source = fitted.source.batch(size, batching.drops_remainder)
    return Preparer(source, fitted, size if is_full or batching.drops_remainder else None)


def _fits_shuffle(preparer: Preparer, shuffle: tf.data.Dataset) -> bool:
    """Returns whether unprocessed batches stay within the memory limit of a shuffle buffer."""
    batches, examples = nodes.argument(shuffle, "buffer_size"), preparer.examples
    if preparer.batch_stages or preparer.size is None or examples.max_bytes is None:
        return False
    capacity = batches * preparer.size if batches > 0 else None
    return examples.max_bytes <= element_sizes.limit(examples.spec, capacity)


def _is_dense(spec: Any) -> bool:
    return all(isinstance(leaf, tf.TensorSpec) for leaf in tf.nest.flatten(spec))
