"""Draws tf.data pipelines and ways of using them. A seed gives the same case in every process.

An example is a tuple of six numbers: its id; its label, which equals the id; a random number from
augmentation; two numbers from a pair of augmentations that share a seed; and a value that depends
on the other rows of its batch.
"""

import dataclasses
import random
from pathlib import Path

import keras
import numpy as np
import tensorflow as tf

Data = tf.data.Dataset
AUTOTUNE = tf.data.AUTOTUNE
SHARDS, SHARD_SIZE = 4, 12
EXAMPLES = SHARDS * SHARD_SIZE
HISTORIES = (
    "none",
    "preview",
    "second_fit",
    "chief_previews",
    "chief_evaluates",
    "chief_reads_in_callback",
    "chief_draws",
    "validation",
    "custom_loop",
)

plain = tf.autograph.experimental.do_not_convert


@dataclasses.dataclass
class Facts:
    """What follows from the transformations so far, in one process."""

    steps: list[str] = dataclasses.field(default_factory=list)
    # Two runs of the program yield the same order, and the same examples in each epoch.
    has_reproducible_order: bool = True
    has_reproducible_examples: bool = True
    # Every pass yields the same order.
    has_fixed_order: bool = True
    # Readers outside of `fit` do not agree on the order, so they must not fill a cache with it.
    needs_fit_to_agree: bool = False
    # Nor do they if only the chief has read the data.
    has_python_order: bool = False
    chief_may_read_all: bool = True
    has_cache: bool = False
    has_unfilled_cache: bool = False
    copies: int = 1
    has_python_threads: bool = False
    has_sequential_python: bool = False
    # Threads draw from a sequence that all workers may have, each worker in another order.
    has_racing_draws: bool = False
    # Reading a part of a pass can leave two paired generators apart, in one process as well.
    may_lose_pairing: bool = False


def write_files(folder: Path) -> None:
    folder.mkdir(exist_ok=True)
    for shard in range(SHARDS):
        ids = range(shard * SHARD_SIZE, (shard + 1) * SHARD_SIZE)
        with tf.io.TFRecordWriter(str(folder / f"{shard}.records")) as writer:
            for number in ids:
                # Some records are too large to wait in a buffer unparsed.
                writer.write(f"{number:<{4_000_000 if number == 17 else 3}}".encode())


@plain
def example(number):
    value = tf.cast(number, tf.float32)
    return value, value, 0.0, 0.0, 0.0, 0.0


@plain
def parse(record):
    return example(tf.strings.to_number(tf.strings.strip(tf.strings.substr(record, 0, 3))))


def with_field(place, value_of):
    @plain
    def change(*fields):
        return (*fields[:place], value_of(fields), *fields[place + 1 :])

    return change


class Case:
    """One drawn pipeline with its history.

    Attributes:
        train: The batches to train on.
        validation: Batches that are disjoint from them, or `None`.
        epochs: How often they are read.
    """

    def __init__(self, seed, folder, has_global_seed):
        self._random = random.Random(seed)
        self._folder = folder
        self._has_global_seed = has_global_seed
        self.facts = Facts()
        self._paired_generators_at = 0
        self.history = self._random.choice(HISTORIES)
        data = self._source()
        for _ in range(self._random.randint(0, 4)):
            data = self._step(self._random.choice(self._EXAMPLE_STEPS), data)
        self.validation = None
        if self.history == "validation":
            data = self._split(data)
        size, drops = self._random.choice([5, 6, 8]), self._random.random() < 0.15
        self.facts.steps.append(f"batch({size}, {drops})")
        if drops:
            self._selects_by_position()
        data = data.batch(size, drops)
        for _ in range(self._random.randint(0, 2)):
            data = self._step(self._random.choice(self._BATCH_STEPS), data)
        self.train = self._for_model(data)
        facts = self.facts
        facts.has_racing_draws |= facts.has_python_threads and facts.has_sequential_python
        later = facts.steps[self._paired_generators_at :] if self._paired_generators_at else []
        facts.may_lose_pairing = any(s.startswith(("take_or_skip[take]", "split")) for s in later)
        # A third epoch shows whether a cache that the first one filled is read consistently.
        self.epochs = 3 if facts.has_unfilled_cache or seed % 4 == 0 else 2

    @property
    def shares_keras_generator(self):
        """Whether training may draw from the program's own `SeedGenerator`; see docs/input.md."""
        return any("[keras]" in step for step in self.facts.steps)

    @property
    def may_be_previewed(self):
        """TensorFlow may take a cache for complete if the `prefetch` that fills it is cancelled."""
        steps = self.facts.steps
        behind = steps[steps.index("prefetch") :] if "prefetch" in steps else []
        return not {"cache", "cache[empty]"}.intersection(behind)

    @property
    def preview_fills_cache(self):
        """Whether reading one batch may fill a cache, because a shuffle buffer follows it."""
        steps = self.facts.steps
        empty = [n for n, step in enumerate(steps) if step in ("cache", "cache[empty]")]
        return bool(empty) and any(step.startswith("shuffle") for step in steps[empty[0] :])

    def _step(self, step, data):
        self.facts.steps.append(step.__name__.strip("_"))
        return step(self, data)

    def _choose(self, *options):
        chosen = self._random.choice(options)
        self.facts.steps[-1] += f"[{chosen}]"
        return chosen

    def _for_model(self, batches):
        return batches.map(plain(lambda *fields: (tf.stack(fields, 1), fields[0])))

    def _selects_by_position(self):
        self.facts.has_reproducible_examples &= self.facts.has_reproducible_order

    def _draws_order(self, is_seeded, varies=True):
        self.facts.has_reproducible_order &= is_seeded or self._has_global_seed
        self.facts.has_fixed_order &= not varies

    # Sources.

    def _source(self):
        self.facts.steps.append("source")
        kind = self._choose("range", "slices", "records", "files", "interleave", "generator")
        names = [str(self._folder / f"{shard}.records") for shard in range(SHARDS)]
        if kind == "range":
            return Data.range(EXAMPLES).map(example)
        if kind == "slices":
            return Data.from_tensor_slices(np.arange(EXAMPLES)).map(example, AUTOTUNE)
        if kind == "records":
            reads = self._choose(None, 2, AUTOTUNE)
            self.facts.needs_fit_to_agree |= reads == AUTOTUNE
            return tf.data.TFRecordDataset(names, num_parallel_reads=reads).map(parse)
        if kind == "files":
            self._draws_order(is_seeded=False)
            files = Data.list_files(str(self._folder / "*.records"))
            return tf.data.TFRecordDataset(files).map(parse, 2)
        return self._interleaved() if kind == "interleave" else self._generated()

    def _interleaved(self):
        cycle, calls = self._choose(None, 3), self._choose(None, AUTOTUNE)
        shuffles = self._choose(False, True)
        self.facts.needs_fit_to_agree |= cycle is None or shuffles
        if shuffles:
            self._draws_order(is_seeded=False)

        @plain
        def shard(number):
            ids = Data.range(number * SHARD_SIZE, (number + 1) * SHARD_SIZE)
            return ids.shuffle(SHARD_SIZE) if shuffles else ids

        return Data.range(SHARDS).interleave(shard, cycle, num_parallel_calls=calls).map(example)

    def _generated(self):
        self.facts.has_sequential_python = True
        shuffles = self._choose(False, True)
        if shuffles:
            self.facts.has_reproducible_order = self.facts.has_fixed_order = False
            self.facts.has_python_order = True

        def ids():
            yield from np.random.permutation(EXAMPLES) if shuffles else range(EXAMPLES)

        return Data.from_generator(ids, output_signature=tf.TensorSpec((), tf.int64)).map(example)

    # Transformations of examples.

    def _map(self, data):
        return data.map(with_field(1, lambda fields: fields[1] * 1.0), self._choose(None, 2))

    def _random_map(self, data):
        if self._choose("tensorflow", "keras") == "tensorflow":
            calls = self._choose(None, 2)
            self.facts.has_racing_draws |= bool(calls) and self._has_global_seed
            return data.map(with_field(2, lambda _: tf.random.uniform(())), calls)
        generator = keras.random.SeedGenerator(5)
        return data.map(with_field(2, lambda _: keras.random.uniform((), seed=generator)))

    def _python_map(self, data):
        draw = {"numpy": np.random.rand, "random": random.random}[self._choose("numpy", "random")]
        # Threads would race with the generator for NumPy's numbers.
        calls = None if self.facts.has_python_order else self._choose(None, AUTOTUNE)
        self.facts.has_python_threads |= bool(calls)
        self.facts.has_sequential_python |= not calls

        def noise(_):
            value = tf.numpy_function(lambda: np.float32(draw()), [], tf.float32)
            return tf.ensure_shape(value, ())

        return data.map(with_field(2, noise), calls)

    def _shuffle(self, data):
        seed, reshuffles = self._choose(None, 3), self._choose(True, True, False)
        self._draws_order(seed is not None, reshuffles)
        return data.shuffle(self._choose(10, 100), seed, reshuffles)

    def _cache(self, data):
        data = data.cache()
        self.facts.has_cache = True
        if not self.facts.needs_fit_to_agree and self._choose("filled", "empty") == "filled":
            for _ in data:
                pass
            self.facts.has_fixed_order = True
            self.facts.has_racing_draws |= self.facts.has_python_threads
        else:
            self.facts.has_unfilled_cache = True
            is_local = self.facts.needs_fit_to_agree or self.facts.has_python_order
            self.facts.chief_may_read_all &= not is_local
        return data

    def _filter(self, data):
        if self._choose("by_id", "at_random") == "by_id":
            return data.filter(plain(lambda number, *_: number % 7 > 0))
        self._draws_order(is_seeded=False)
        self._selects_by_position()
        self.facts.needs_fit_to_agree = True
        return data.filter(plain(lambda *_: tf.random.uniform(()) < 0.8))

    def _take_or_skip(self, data):
        self._selects_by_position()
        return data.take(37) if self._choose("take", "skip") == "take" else data.skip(5)

    def _repeat(self, data):
        self.facts.copies *= 2
        return data.repeat(2)

    def _concatenate(self, data):
        first = 100 * len(self.facts.steps)
        return data.concatenate(Data.range(first, first + 7).map(example))

    def _window(self, data):
        return data.window(4).flat_map(plain(lambda *windows: Data.zip(windows)))

    def _prefetch(self, data):
        return data.prefetch(2)

    def _zip(self, data):
        """Separates inputs and labels, augments and shuffles both with one seed, and zips them."""
        if not self.facts.has_fixed_order or self.facts.has_unfilled_cache:
            return data
        is_keras, shuffles = self._choose(False, True), self._choose(False, True)
        # A partial read leaves two generators at different positions, in one process as well.
        is_keras &= self.history not in ("preview", "chief_previews", "chief_reads_in_callback")
        if is_keras and not self._paired_generators_at:
            self._paired_generators_at = len(self.facts.steps)
        barrier = self._choose("none", "python", "filter")
        branches = []
        for place in (3, 4):
            generator = keras.random.SeedGenerator(7)

            def draw(_, generator=generator):
                if is_keras:
                    return keras.random.uniform((), seed=generator)
                return tf.random.uniform((), seed=7)

            branch = data.map(with_field(place, draw))
            if place == 3 and barrier == "python":
                self.facts.has_sequential_python = True
                branch = branch.map(with_field(0, lambda fields: _through_python(fields[0])))
            elif place == 3 and barrier == "filter":
                branch = branch.filter(plain(lambda *_: True))
            branches.append(branch.shuffle(20, seed=1) if shuffles else branch)
        self._draws_order(is_seeded=True, varies=shuffles)
        join = plain(lambda x, y: (x[0], y[1], x[2], x[3], y[4], x[5]))
        return Data.zip(tuple(branches)).map(join)

    _EXAMPLE_STEPS = (
        *(_map, _random_map, _python_map, _shuffle, _shuffle, _cache, _filter),
        *(_take_or_skip, _repeat, _concatenate, _window, _prefetch, _zip),
    )

    def _split(self, data):
        """Takes the validation data from the same source, where that gives disjoint sets."""
        if not self.facts.has_fixed_order or self.facts.copies > 1:
            return data
        self.facts.steps.append("split")
        self._selects_by_position()
        self.validation = self._for_model(data.take(8).batch(4))
        data = data.skip(8)
        return self._step(Case._shuffle, data) if self._choose(False, True) else data

    # Transformations of batches.

    def _map_rows(self, data):
        noise = with_field(2, lambda fields: tf.random.uniform(tf.shape(fields[0])))
        return data.map(noise, self._choose(None, AUTOTUNE))

    def _mix_rows(self, data):
        if self._choose("mean", "position") == "mean":
            return data.map(with_field(5, lambda f: f[0] - tf.reduce_mean(f[0])))
        return data.map(with_field(5, lambda f: tf.cast(tf.range(tf.shape(f[0])[0]), tf.float32)))

    def _permute_rows(self, data):
        self._draws_order(is_seeded=False)
        self.facts.needs_fit_to_agree = True

        @plain
        def permute(*fields):
            order = tf.random.shuffle(tf.range(tf.shape(fields[0])[0]))
            return tuple(tf.gather(field, order) for field in fields)

        return data.map(permute, None if self._has_global_seed else self._choose(None, AUTOTUNE))

    def _drop_rows(self, data):
        """Drops rows by their values, but never all rows of a batch."""
        self._selects_by_position()

        @plain
        def drop(*fields):
            is_kept = (fields[0] % 5 > 0) | (fields[0] == tf.reduce_max(fields[0]))
            return tuple(tf.boolean_mask(field, is_kept) for field in fields)

        return data.map(drop)

    _BATCH_STEPS = (_map_rows, _mix_rows, _permute_rows, _drop_rows, _shuffle, _cache, _prefetch)


def _through_python(value):
    return tf.ensure_shape(tf.numpy_function(np.copy, [value], tf.float32), ())
