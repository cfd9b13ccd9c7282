"""Separates a dataset of examples into a source and the `map`s that can be applied later.

See `rules.py` for when that is allowed, and why it preserves the result.
"""

import dataclasses
import functools
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

import tensorflow as tf

from tf_syncdist.data.batches import fingerprints
from tf_syncdist.data.batches.elements import Either, after, map_elements
from tf_syncdist.data.division import element_sizes
from tf_syncdist.data.division.rules import BY_POSITION, Rules
from tf_syncdist.data.division.streams import CallSite, RandomStreams
from tf_syncdist.data.order.ordered_pipeline import draws_for_own_rows
from tf_syncdist.tf_internals import input_adapter, subgraphs, variable_adapter
from tf_syncdist.tf_internals.datasets import nodes
from tf_syncdist.tf_internals.datasets.functions import DatasetFunction

_EARLY = "_tf_syncdist_early_maps"


class DeferredMap(NamedTuple):
    """One deferred `map`.

    Attributes:
        apply: Transforms an element at a call site.
        spec: The structure of the result.
        parallel_calls: The `num_parallel_calls` of the `map`.
        function: The program's function that it calls; `None` if it only repacks the element.
    """

    apply: Callable[[Any, CallSite], Any]
    spec: Any
    parallel_calls: int | None = None
    function: DatasetFunction | None = None

    @property
    def is_deterministic(self) -> bool:
        return self.function is None or not (self.function.is_random or self.function.python_calls)


@dataclasses.dataclass(frozen=True)
class Deferred:
    """A dataset, expressed as a source and the stages that turn its elements into the dataset's.

    Attributes:
        source: The raw elements, in their final order.
        is_random: For each leaf of a raw element, whether it differs between workers.
        max_bytes: An upper bound on the size of a raw element, if there is one.
        stages: The `map`s that are still to be applied.
        prefetch: The buffer size of a `prefetch` that belongs behind the stages.
    """

    source: tf.data.Dataset
    is_random: tuple[bool, ...]
    max_bytes: int | None
    stages: tuple[DeferredMap, ...] = ()
    prefetch: int | None = None

    @property
    def spec(self) -> Any:
        """The spec of an element after all postponed `map` functions."""
        return self.stages[-1].spec if self.stages else self.source.element_spec

    @property
    def functions(self) -> list[DatasetFunction]:
        return [stage.function for stage in self.stages if stage.function is not None]

    @property
    def parallel_calls(self) -> int | None:
        """The `num_parallel_calls` for a single `map` that applies all postponed functions."""
        stages = [stage for stage in self.stages if stage.function is not None]
        # Seeded functions stay paired only if they are called in order.
        if any(s.function and s.function.is_seeded and s.parallel_calls is None for s in stages):
            return None
        return next((s.parallel_calls for s in stages if s.parallel_calls is not None), None)

    def prepare(self, element: Any, site: CallSite) -> Any:
        """Applies the postponed `map` functions to an unprocessed dataset element."""
        for stage in self.stages:
            element = stage.apply(element, site)
        return element

    def deterministic_prefix(self) -> Deferred:
        """Returns the leading `map` stages, up to the first that may differ between workers."""
        count = next((n for n, s in enumerate(self.stages) if not s.is_deterministic), None)
        return dataclasses.replace(self, stages=() if any(self.is_random) else self.stages[:count])


def stage_of(node: tf.data.Dataset, streams: RandomStreams) -> DeferredMap:
    """Converts a `Dataset.map` node into a stage that can be applied after sharding."""
    (function,) = nodes.functions(node)

    def apply(element: Any, site: CallSite) -> Any:
        return streams.own(function, site)(element)

    return DeferredMap(apply, node.element_spec, nodes.parallel_calls(node), function)


def map_own(
    dataset: tf.data.Dataset,
    apply: Callable[[Any], Any],
    parallel_calls: int | None,
    functions: Sequence[DatasetFunction | None],
) -> tf.data.Dataset:
    """Maps `apply`, which calls the postponed `functions`, over this worker's examples."""
    mapped = map_elements(dataset, apply, parallel_calls)
    has_seeds = any(function is not None and function.has_seeded_ops for function in functions)
    return draws_for_own_rows(mapped) if has_seeds else mapped


class Deferrer:
    """Applies rules 4, 5 and 8 to the datasets of examples in one pipeline.

    Args:
        rules: Decides which functions may be deferred.
        streams: Provides this worker's random numbers.
    """

    def __init__(self, rules: Rules, streams: RandomStreams) -> None:
        self._rules = rules
        self._streams = streams

    def defer(self, dataset: tf.data.Dataset, is_zipped: bool = False) -> Deferred:
        """Splits off a dataset's trailing `map` calls that can safely run after sharding.

        Args:
            dataset: A node of the pipeline.
            is_zipped: Whether a later `zip` pairs its elements with those of another branch.
        """
        name = nodes.kind(dataset)
        if name in nodes.MAPS and self._rules.may_defer(dataset):
            below = self.defer(nodes.inputs(dataset)[0], is_zipped)
            stages = (*below.stages, stage_of(dataset, self._streams))
            return dataclasses.replace(below, stages=stages)
        found = None
        if name in (*BY_POSITION, "Zip", "Concatenate"):
            below_all = [self.defer(s, is_zipped or name == "Zip") for s in nodes.inputs(dataset)]
            if any(each.stages for each in below_all):
                found = self._pass(dataset, below_all, is_zipped)
        is_random = tuple(self._rules.unshared_leaves(dataset))
        return found or Deferred(dataset, is_random, element_sizes.max_bytes_in(dataset))

    def _pass(
        self, dataset: tf.data.Dataset, below: list[Deferred], is_zipped: bool
    ) -> Deferred | None:
        """Reorders a transformation to run before the postponed `map` calls of its inputs."""
        name = nodes.kind(dataset)
        if name == "Zip":
            return _zip(dataset, below)
        if name == "Concatenate":
            return _concatenate(dataset, *below)
        moved: Deferred | None = below[0]
        if name == "Prefetch":
            return dataclasses.replace(below[0], prefetch=nodes.argument(dataset, "buffer_size"))
        if name == "Shuffle":
            moved = fit_buffer(below[0], _capacity(dataset), is_zipped)
        return moved and dataclasses.replace(moved, source=nodes.copy(dataset, [moved.source]))


def _capacity(shuffle: tf.data.Dataset) -> int | None:
    sizes = nodes.argument(shuffle, "buffer_size"), int(shuffle.cardinality())
    return min((size for size in sizes if size > 0), default=None)


def fit_buffer(
    deferred: Deferred, capacity: int | None, is_zipped: bool = False
) -> Deferred | None:
    """Limits the extra memory that a tf.data buffer needs when `map` calls are moved after it.

    Returns the adjusted pipeline, or `None` if the calls must run before the buffer.

    If the size of raw elements is not known in advance, as for records, each one is measured.

    Args:
        deferred: The elements.
        capacity: How many elements the buffer holds; `None` if that is unbounded.
        is_zipped: Whether the elements are paired with those of another branch later.
    """
    limit, raw_spec = element_sizes.limit(deferred.spec, capacity), deferred.source.element_spec
    if deferred.max_bytes is not None and deferred.max_bytes <= limit:
        return deferred
    limit -= element_sizes.EITHER_BYTES
    if element_sizes.min_bytes(raw_spec) >= limit or not element_sizes.is_measurable(raw_spec):
        return None
    if is_zipped and any(function.is_seeded for function in deferred.functions):
        # The branches would prepare different elements early, which violates rule 3.
        return None

    with tf.init_scope(), tf.device("/CPU:0"):
        has_prepared = variable_adapter.plain_variable(False, trainable=False)

    def prepare_if_large(raw: Any) -> Either:
        digest, size = _digest(raw, deferred), element_sizes.measure(raw)

        def prepare() -> Either:
            prepared = deferred.prepare(raw, CallSite.BEFORE_BUFFER)
            size = after(
                element_sizes.measure(prepared), has_prepared.assign(True, read_value=False)
            )
            return _either(False, size, digest, deferred.spec, prepared)

        return subgraphs.cheap_cond(
            size <= limit, lambda: _either(True, size, digest, raw_spec, raw), prepare
        )

    source = map_own(deferred.source, prepare_if_large, deferred.parallel_calls, deferred.functions)
    vars(source)[_EARLY] = (has_prepared, deferred.functions)
    prepared_bytes = element_sizes.max_bytes(deferred.spec)
    max_bytes = None if prepared_bytes is None else max(limit, prepared_bytes)
    stages = _then_unwrap(_on_side(True, deferred), deferred.spec)
    return Deferred(source, (False,), max_bytes, stages, deferred.prefetch)


def maps_before_buffers(divided: tf.data.Dataset) -> list[DatasetFunction]:
    """Returns the functions that `fit_buffer` has had to apply to some elements of all workers."""
    marks = [vars(node)[_EARLY] for node in nodes.walk(divided) if _EARLY in vars(node)]
    return [each for has_prepared, functions in marks if has_prepared.numpy() for each in functions]


def _zip(dataset: tf.data.Dataset, branches: list[Deferred]) -> Deferred:
    """Zips the branches before their postponed `map` calls, which stay separate stages.

    This keeps a sequential `map` sequential.
    """

    def on_branch(place: int, stage: DeferredMap, parts: tuple, site: CallSite) -> tuple:
        return (*parts[:place], stage.apply(parts[place], site), *parts[place + 1 :])

    def restructure(parts: tuple, _: CallSite) -> Any:
        return tf.nest.pack_sequence_as(nodes.zipped_structure(dataset), list(parts))

    specs, stages = [branch.source.element_spec for branch in branches], []
    for place, branch in enumerate(branches):
        for stage in branch.stages:
            specs[place] = stage.spec
            apply = functools.partial(on_branch, place, stage)
            stages.append(stage._replace(apply=apply, spec=tuple(specs)))
    return Deferred(
        tf.data.Dataset.zip(tuple(branch.source for branch in branches)),
        tuple(is_random for branch in branches for is_random in branch.is_random),
        element_sizes.total([branch.max_bytes for branch in branches]),
        (*stages, DeferredMap(restructure, dataset.element_spec)),
        next((branch.prefetch for branch in branches if branch.prefetch is not None), None),
    )


def _concatenate(dataset: tf.data.Dataset, first: Deferred, second: Deferred) -> Deferred | None:
    if not all(element_sizes.is_measurable(side.source.element_spec) for side in (first, second)):
        return None

    def wrapped(is_first: bool, side: Deferred) -> tf.data.Dataset:
        def tag(raw: Any) -> Either:
            size, digest = element_sizes.measure(raw), _digest(raw, side)
            return _either(is_first, size, digest, side.source.element_spec, raw)

        return map_elements(side.source, tag)

    sizes = [first.max_bytes, second.max_bytes]
    max_bytes = element_sizes.total(sizes) and max(filter(None, sizes)) + element_sizes.EITHER_BYTES
    return Deferred(
        wrapped(True, first).concatenate(wrapped(False, second)),
        (False,),
        max_bytes,
        _then_unwrap([*_on_side(True, first), *_on_side(False, second)], dataset.element_spec),
        first.prefetch or second.prefetch,
    )


_EITHER_SPEC = Either(tf.TensorSpec([3], tf.int64), tf.TensorSpec([], tf.variant))


def _digest(raw: Any, deferred: Deferred) -> tf.Tensor:
    return fingerprints.digest(fingerprints.shared_tensors(raw, deferred.is_random))


def _either(is_first: bool, size: tf.Tensor, digest: tf.Tensor, spec: Any, value: Any) -> Either:
    return Either(tf.stack([tf.constant(is_first, tf.int64), size, digest]), wrap(spec, value))


def wrap(spec: Any, element: Any) -> tf.Tensor:
    """Returns an element as one scalar, without copying its tensors."""
    return tf.raw_ops.OptionalFromValue(components=input_adapter.to_flat_tensors(spec, element))


def unwrap(spec: Any, value: tf.Tensor) -> Any:
    specs = input_adapter.flat_tensor_specs(spec)
    tensors = tf.raw_ops.OptionalGetValue(
        optional=value,
        output_types=[each.dtype for each in specs],
        output_shapes=[each.shape for each in specs],
    )
    return input_adapter.from_flat_tensors(spec, tensors)


def _on_side(is_first: bool, side: Deferred) -> list[DeferredMap]:
    """Returns one branch's `map` stages, adapted to skip elements of the other branch."""

    def apply(spec: Any, stage: DeferredMap, either: Either, site: CallSite) -> Either:
        def transform() -> tf.Tensor:
            return wrap(stage.spec, stage.apply(unwrap(spec, either.value), site))

        is_on_side = tf.equal(either.header[0], int(is_first))
        return either._replace(
            value=subgraphs.cheap_cond(is_on_side, transform, lambda: either.value)
        )

    specs = [side.source.element_spec, *(stage.spec for stage in side.stages)]
    return [
        stage._replace(apply=functools.partial(apply, spec, stage), spec=_EITHER_SPEC)
        for spec, stage in zip(specs, side.stages, strict=False)
    ]


def _then_unwrap(stages: list[DeferredMap], spec: Any) -> tuple[DeferredMap, ...]:
    """Extends the last `map` stage to unwrap its tagged union (`Either`) into `spec`."""
    *before, last = stages

    def apply(either: Either, site: CallSite) -> Any:
        return unwrap(spec, last.apply(either, site).value)

    return (*before, last._replace(apply=apply, spec=spec))
