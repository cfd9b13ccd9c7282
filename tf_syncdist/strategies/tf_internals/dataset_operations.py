"""What a tf.data pipeline was made of, and how parts of it are made again.

No public name tells which operations a dataset has gone through. Every private one that is used
here is the same in TensorFlow 2.18 to 2.22. Where a later version has moved one, `UNKNOWN` is all
that is found, and a pipeline is read as it is.
"""

import functools
import weakref
from collections.abc import Callable, Sequence
from typing import Any

import tensorflow as tf

from tf_syncdist.strategies.tf_internals import adapter

# What knows elements by their place alone, with the attributes that hold its arguments.
_BY_PLACE: dict[str, tuple[str, ...]] = {
    "Take": ("_count",),
    "Skip": ("_count",),
    "Repeat": ("_count",),
    "Shard": ("_num_shards", "_index"),
    "Prefetch": ("_buffer_size",),
    "Cache": (),
    "Options": (),
    "Shuffle": (),
}
MAPS = ("Map", "ParallelMap")
BATCHES = ("Batch", "ParallelBatch", "PaddedBatch")
# The states of tf.random.Generator and of Keras' SeedGenerator, by the ends of their names.
_RANDOM_STATES = ("StateVar:0", "seed_generator_state:0")
# Such operations give or leave something else in each call.
_IN_TURN = ("GetNext", "Insert", "Enqueue", "Dequeue")
# How far apart the seeds of two workers are.
_SEED_DISTANCE = 1_000_003

# For an iterator that is never read.
_AS_IT_IS = tf.data.Options()
_AS_IT_IS.autotune.enabled = False
_AS_IT_IS.experimental_optimization.apply_default_optimizations = False


def kind(dataset: tf.data.Dataset) -> str:
    """Returns "Map" for what `map` has made, and so on.

    A cache in a file is one of its own kind, because workers may share the file.
    """
    name = type(dataset).__name__.strip("_").removesuffix("Dataset")
    return "FileCache" if name == "Cache" and dataset._filename.numpy() else name


def is_by_place(dataset: tf.data.Dataset) -> bool:
    return kind(dataset) in _BY_PLACE


def inputs(dataset: tf.data.Dataset) -> list[tf.data.Dataset]:
    return list(dataset._inputs())


def zipped_nest(dataset: tf.data.Dataset) -> Any:
    """Returns the nest of datasets that were zipped."""
    return dataset._datasets


def parallel_calls(dataset: tf.data.Dataset) -> tf.Tensor | None:
    return getattr(dataset, "_num_parallel_calls", None)


def reshuffles(dataset: tf.data.Dataset) -> bool:
    """Returns whether elements come in another order in each pass."""
    return bool(getattr(dataset, "_reshuffle_each_iteration", False))


# How many fits have read what a `shuffle` has made, before the last one.
_fits: weakref.WeakKeyDictionary[tf.data.Dataset, int] = weakref.WeakKeyDictionary()


def begin_fit(dataset: tf.data.Dataset) -> None:
    """Has shuffles that are made `again` draw other orders than in earlier fits."""
    left, found = [dataset], {}
    while left:
        one = left.pop()
        found[id(one)] = one
        left += [source for source in inputs(one) if id(source) not in found]
    _fits.update({one: _fits.get(one, -1) + 1 for one in found.values() if reshuffles(one)})


def again(dataset: tf.data.Dataset, source: tf.data.Dataset) -> tf.data.Dataset:
    """Applies to another source what has made a dataset that `is_by_place`."""
    name = kind(dataset)
    if name == "Options":
        return source.with_options(dataset.options())
    if name != "Shuffle":
        arguments = [int(getattr(dataset, attribute)) for attribute in _BY_PLACE[name]]
        return getattr(source, name.lower())(*arguments)
    # `source.shuffle` would take the global seed of this moment into account, and count calls.
    made = tf.data.experimental.from_variant(
        tf.raw_ops.ShuffleDatasetV3(
            input_dataset=tf.data.experimental.to_variant(source),
            buffer_size=dataset._buffer_size,
            seed=dataset._seed,
            # Its generator is a new one, which would repeat the orders of the last fit.
            seed2=dataset._seed2 + (_fits.get(dataset, 0) if reshuffles(dataset) else 0),
            seed_generator=tf.raw_ops.DummySeedGenerator(),
            reshuffle_each_iteration=dataset._reshuffle_each_iteration,
            **source._flat_structure,
        ),
        source.element_spec,
    )
    made._reshuffle_each_iteration = dataset._reshuffle_each_iteration
    return keep_alive(made, source)


def draw_orders(dataset: tf.data.Dataset) -> None:
    """Has the shuffles of a dataset go on to their next orders, as a new iterator does.

    An iterator over all of it would also prepare its functions, which takes a tenth of a second.
    """
    if reshuffles(dataset):
        iter(dataset.with_options(_AS_IT_IS))
        return
    for source in inputs(dataset):
        draw_orders(source)


def keep_alive(dataset: tf.data.Dataset, *sources: tf.data.Dataset) -> tf.data.Dataset:
    """Keeps sources with a dataset: TensorFlow forgets their functions with the Python objects."""
    vars(dataset)["tf_syncdist_sources"] = sources
    return dataset


def leaves_out(spec: Any) -> bool:
    """Returns whether elements have a `None` in them."""
    return any(type(leaf).__name__ == "NoneTensorSpec" for leaf in tf.nest.flatten(spec))


class Mapped:
    """What a `map` does to an element, to be done later, and to some elements only.

    It is not traced again: Python variables may have changed since, and functions in it would keep
    the seeds of their first trace.

    Args:
        dataset: What `map` has returned.

    Attributes:
        can_wait: Whether the function may be called for some elements only. What counts its calls
            has to see all of them.
        calls_in_order: Whether it calls Python code, which may do so, and not in any order.
        is_seeded: Whether seeds are written into its operations.
        is_random: Whether it draws random numbers, by these or by a generator.
    """

    def __init__(self, dataset: tf.data.Dataset) -> None:
        self._dataset = dataset
        self._traced = traced = dataset._map_func.function
        self._definitions = [*traced.graph.as_graph_def().library.function, traced.function_def]
        nodes = [node for each in self._definitions for node in each.node_def]
        self._states = {
            id(v.handle): v for v in traced.variables if v.name.endswith(_RANDOM_STATES)
        }
        writes_more = len(self._states) < len(traced.variables)
        self.can_wait = not any(
            any(word in node.op for word in _IN_TURN) or ("Assign" in node.op and writes_more)
            for node in nodes
        )
        calls = any(node.op.endswith("PyFunc") for node in nodes)
        self.calls_in_order = calls and kind(dataset) == "Map"
        self.is_seeded = any(_is_seeded(node) for node in nodes)
        self.is_random = bool(self._states) or self.is_seeded

    def for_worker(self, worker: int, copy: str = "") -> Callable[[Any], Any]:
        """Returns the function with random numbers of a worker's own.

        TensorFlow writes the seeds into the operations, so these are copied. Generators are given
        states of their own. Each `copy` begins with the same numbers.
        """
        run: Callable = self._traced
        if self.is_random:
            run = self._reseeded(f"_of_worker_{worker}{copy}", worker * _SEED_DISTANCE)
        source, result = inputs(self._dataset)[0].element_spec, self._dataset.element_spec
        return lambda element: adapter.from_flat_tensors(
            result, run(*adapter.to_flat_tensors(source, element))
        )

    def _reseeded(self, suffix: str, shift: int) -> Callable:
        names = {each.signature.name for each in self._definitions}
        copies = []
        for definition in self._definitions:
            copied = type(definition)()
            copied.CopyFrom(definition)
            copied.signature.name += suffix
            for node in copied.node_def:
                if _is_seeded(node):
                    node.attr["seed"].i += shift
                for value in node.attr.values():
                    for called in (value.func, *value.list.func):
                        if called.name in names:
                            called.name += suffix
            adapter.add_function(copied)
            copies.append(copied)
        own = {key: _own_state(state, suffix, shift) for key, state in self._states.items()}
        captured = [own[id(t)].handle if id(t) in own else t for t in self._traced.captured_inputs]
        return functools.partial(
            _call, copies, captured, [t.dtype for t in self._traced.outputs], own
        )


def draws_again(dataset: tf.data.Dataset) -> bool:
    """Returns whether each iterator draws the same random numbers as the one before."""
    if kind(dataset) in MAPS and Mapped(dataset).is_seeded:
        return True
    return any(map(draws_again, inputs(dataset)))


def _is_seeded(node: Any) -> bool:
    return "seed2" in node.attr and bool(node.attr["seed"].i or node.attr["seed2"].i)


def _own_state(state: tf.Variable, suffix: str, shift: int) -> tf.Variable:
    """Returns a copy of a generator's state; one for all `map`s that use the generator."""
    name = f"_tf_syncdist{suffix}"
    if not hasattr(state, name):
        with tf.init_scope():
            setattr(state, name, adapter.plain_variable(state + shift))
    return getattr(state, name)


def _call(
    functions: Sequence, captured: Sequence[tf.Tensor], dtypes: Sequence, held: Any, *args: Any
) -> Any:
    """Calls the last one of some functions, which may call the others."""
    del held  # The variables of the captured handles.
    if not tf.executing_eagerly():
        # The step of an elastic job prepares examples itself, and its graph is read.
        library = tf.compat.v1.GraphDef(library={"function": functions})
        tf.graph_util.import_graph_def(library, name="")
    name = functions[-1].signature.name
    return tf.raw_ops.StatefulPartitionedCall(args=[*args, *captured], Tout=dtypes, f=name)


class Batching:
    """How a dataset was put into batches.

    Args:
        dataset: What `batch`, `padded_batch` or `ragged_batch` has returned.

    Attributes:
        dataset: The same.
        source: What it was given.
        size: How many elements make a batch.
        drops_remainder: Whether a last one that is smaller is left out.
        is_plain: Whether rows of one batch have one shape.
        pads_to_longest: Whether the shape of a row depends on the others.
    """

    def __init__(self, dataset: tf.data.Dataset) -> None:
        (source,) = inputs(dataset)
        # `ragged_batch` batches what another operation has made of its source.
        is_ragged = kind(source) == "DenseToRagged"
        self.source: tf.data.Dataset = inputs(source)[0] if is_ragged else source
        self.size = int(dataset._batch_size)
        self.drops_remainder = bool(dataset._drop_remainder)
        self.is_plain = kind(dataset) != "PaddedBatch" and not is_ragged
        padded = tf.nest.flatten(getattr(dataset, "_padded_shapes", []))
        self.pads_to_longest = any(-1 in shape.numpy() for shape in padded)
        self.dataset = dataset
        self._is_ragged = is_ragged

    def again(self, rows: tf.data.Dataset, size: int) -> tf.data.Dataset:
        """Batches other rows alike; each is a pair of a note, of the shape [3], and an element."""
        drops, made = self.drops_remainder, self.dataset
        if self._is_ragged:
            specs = tf.nest.flatten(made.element_spec)
            dtypes = {s.row_splits_dtype for s in specs if isinstance(s, tf.RaggedTensorSpec)}
            return rows.ragged_batch(size, drops, *dtypes)
        if kind(made) == "PaddedBatch":
            shapes, values = made._padded_shapes, made._padding_values
            nothing = tf.constant(0, tf.int64)
            return rows.padded_batch(size, ([3], shapes), (nothing, values), drops)
        return rows.batch(size, drops, parallel_calls(made))
