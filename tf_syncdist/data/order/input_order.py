"""The order in which all workers read the inputs of one `fit` or custom loop.

The order of a pass is a function of three things: the state of the pipeline on a reference worker
when the `fit` began, the job's common seed, and the number of the pass. It depends neither on what
a worker has read before or meanwhile, nor on its number of cores.

Workers can still disagree, with a warning, if a `cache` was filled before training from unseeded
random numbers, from a default `interleave` on hosts with different core counts, or by one worker
alone. So they can if one worker alone advances a random `filter` or an in-place shuffle, or if
several input threads draw from one global Python generator.
"""

import dataclasses
import functools
import secrets
from collections.abc import Sequence

import numpy as np
import tensorflow as tf

from tf_syncdist.cluster.common_seed import PythonGenerator, common_seed
from tf_syncdist.data.batches.sections import Section as Section
from tf_syncdist.data.order import own_data, python_code
from tf_syncdist.data.order.input_marks import InputMarks as InputMarks
from tf_syncdist.data.order.input_marks import InputParts as InputParts
from tf_syncdist.data.order.input_marks import InputPosition as InputPosition
from tf_syncdist.data.order.input_marks import PassEnd as PassEnd
from tf_syncdist.data.order.input_marks import pinned_indices as pinned_indices
from tf_syncdist.data.order.lookahead import Lookahead
from tf_syncdist.data.order.outline import Outline
from tf_syncdist.data.order.python_code import GlobalGenerators, SkippedBatches, derive_seed
from tf_syncdist.data.order.randomness import Randomness
from tf_syncdist.data.order.shuffles import (
    SHUFFLES,
    SharedShuffle,
    ShuffleState,
    Usage,
    usages,
)
from tf_syncdist.data.order.state_journal import SELECTION as SELECTION
from tf_syncdist.data.order.state_journal import Boundary, States
from tf_syncdist.data.order.state_journal import StateJournal as StateJournal
from tf_syncdist.proto import tf_syncdist_pb2 as pb
from tf_syncdist.tf_internals import subgraphs
from tf_syncdist.tf_internals.datasets import eager_seeds, nodes, private_caches
from tf_syncdist.tf_internals.grain_datasets import GrainShuffles

# The state that determines an order, as lists of integers under keys that all workers share.
OrderState = dict[int, list[int]]
_SEED, _START, _MARKS = derive_seed("seed"), derive_seed("start"), derive_seed("marks")
_PARTS, _PASS_END = derive_seed("parts"), derive_seed("pass end")
# The key of `InputOrder.proposal` for the seeds in the script, which a checkpoint does not replace.
_SCRIPT_SEEDS = "script seeds"
# The key of each node's position in the pipeline of the job's first start. Seeds derive from it.
_FIRST_PLACES = derive_seed("first places")
# A user may add or remove these between two starts, so the other keys do not count them.
_TUNING = ("Prefetch", *nodes.CACHES)


def key_of_fit(fit: int) -> int:
    """Returns the key of a `fit`'s input. The keys of custom loops are odd."""
    return 2 * fit


@dataclasses.dataclass(frozen=True)
class Inputs:
    """What a `fit` or a custom loop reads.

    Attributes:
        datasets: The tf.data pipelines: the training input first, then the validation input.
        has_python_source: Whether a generator, a `PyDataset` or a torch `DataLoader` is read.
        has_python_threads: Whether several threads read a `PyDataset`.
        is_per_worker: Whether each worker reads its own training data.
        may_divide_caches: Whether the workers must agree on `InputOrder.is_filled`.
        outline: The size and identity of the training input.
        sketch: Its examples or file names, if they are in memory.
        own_generators: The random generators that belong to it.
        grain_shuffles: Its shuffles, if it is of Grain.
        is_shuffled: Whether it is not of tf.data, and is known to draw an order for each pass.
    """

    datasets: Sequence[tf.data.Dataset] = ()
    has_python_source: bool = False
    has_python_threads: bool = False
    is_per_worker: bool = False
    may_divide_caches: bool = False
    outline: Outline | None = None
    sketch: pb.ExampleSketch | None = None
    own_generators: Sequence[PythonGenerator] = ()
    grain_shuffles: GrainShuffles | None = None
    is_shuffled: bool = False


@dataclasses.dataclass(frozen=True)
class StoredOrder:
    """What a checkpoint knows of an input: its `InputOrder.state`, and where to continue."""

    state: OrderState
    epoch: int
    step: int

    def for_resized_input(self) -> StoredOrder:
        """Drops the position within the epoch and the measured lengths, which no longer hold."""
        state = {key: value for key, value in self.state.items() if key not in (_MARKS, _PASS_END)}
        return StoredOrder(state, self.epoch, 0)


class InputOrder:
    """The state that determines the order; `OrderedPipeline` applies it.

    Args:
        inputs: What is read.
        key: Identifies this `fit` or custom loop in the job; the same on all workers.
        worker: The index of this worker.
        slices_batches: Whether workers take different rows of a batch, rather than whole batches.
        marks: Where the job records what it learns about the inputs; by default, in this process.

    Attributes:
        generator_states: The states of the random generators that the common pipeline uses.
        reads_own_data: Whether each worker reads its own training data.
        seed: A seed of these inputs that all workers share.
        state: This worker's state. The caller must `adopt` the reference worker's.
        parts: How the workers divide the current pass. The caller must keep it up to date.
        lookahead: What a look at the first batch has taken from Python generators.
        journal: The states of the seeded random generators between passes.
        open_pass: The number of the pass that is being read, if any.
        opens_passes_early: Whether Keras opens a pass before the previous epoch's `on_epoch_end`
            of a `PyDataset`, when a late worker has not made up for its skipped batches yet.
        is_finished: Whether training on the inputs has ended.
        has_python_code: Whether reading the inputs executes Python code.
        has_threads: Whether several threads execute it.
        may_divide_python: Whether a worker may run Python code on its own elements only.
    """

    def __init__(
        self,
        inputs: Inputs,
        key: int,
        worker: int,
        slices_batches: bool,
        marks: InputMarks | None = None,
    ) -> None:
        self.marks, self.reads_own_data = marks or InputMarks(), inputs.is_per_worker
        global_seed = eager_seeds.global_seed()
        seed = common_seed.seed if global_seed is None else global_seed
        self.seed = derive_seed(secrets.randbits(64) if seed is None else seed, key)
        self.key, self.worker = key, worker
        self.slices_batches = slices_batches
        self.state: OrderState = {}
        self.parts = InputParts()
        self._inputs = inputs
        self._nodes = list(nodes.walk(*inputs.datasets))
        self._places = {id(node): place for place, node in enumerate(self._nodes)}
        numbered = (node for node in self._nodes if nodes.kind(node) not in _TUNING)
        self._numbers = {id(node): number for number, node in enumerate(numbered)}
        self._shuffles: dict[int, SharedShuffle] = {}
        self._generators: GlobalGenerators | None = None
        self.journal, self.lookahead = StateJournal(), Lookahead()
        self.open_pass: int | None = None
        self.is_finished = self.opens_passes_early = False
        self._own_nodes = self._find_own_nodes()

        analyses = [Randomness(dataset, slices_batches) for dataset in inputs.datasets]
        relevant = {id(n) for n in self._nodes if any(a.is_order_relevant(n) for a in analyses)}
        common = [node for node in self._nodes if not self.is_per_worker(node)]
        self.generator_states = [
            v for n in common for f in nodes.functions(n) for v in f.generator_states
        ]
        in_python = [n for n in self._nodes if any(f.python_calls for f in nodes.functions(n))]
        in_threads = [node for node in in_python if nodes.parallel_calls(node) not in (None, 1)]
        self.has_python_code = inputs.has_python_source or bool(in_python)
        self.has_threads = inputs.has_python_threads or bool(in_threads)
        # All Python code shares the global generators, so either all of it needs one sequence on
        # all workers, or none of it does.
        self.may_divide_python = not inputs.has_python_source and not any(
            nodes.parallel_calls(node) in (None, 1) or id(node) in relevant for node in in_python
        )
        self.has_own_python = inputs.is_per_worker and all(map(self.is_per_worker, in_python))
        self._collect_state()

    def _find_own_nodes(self) -> set[int]:
        if not self._inputs.is_per_worker:
            return set()
        training, *others = self._inputs.datasets
        common = own_data.nodes_before_partition(training) | set(map(id, nodes.walk(*others)))
        return set(map(id, nodes.walk(training))) - common

    def is_per_worker(self, node: tf.data.Dataset) -> bool:
        """Returns whether a dataset node reads worker-specific data rather than common data."""
        return id(nodes.origin(node)) in self._own_nodes

    def _collect_state(self) -> None:
        by_dataset = [usages(dataset) for dataset in self._inputs.datasets]
        caches = [node for node in self._nodes if nodes.kind(node) in nodes.CACHES]
        self.state[_FIRST_PLACES] = [self._places[key] for key in self._numbers]
        for place, node in enumerate(self._nodes):
            if self.is_per_worker(node):
                continue
            if nodes.kind(node) in SHUFFLES:
                found = [each[id(node)] for each in by_dataset if id(node) in each]
                usage: Usage = dataclasses.replace(
                    found[0], caches=tuple(cache for each in found for cache in each.caches)
                )
                behind = [cache for cache in caches if any(n is node for n in nodes.walk(cache))]
                self._shuffles[id(node)] = shuffle = SharedShuffle(node, usage, behind)
                self.state[self._key("shuffle", node)] = list(shuffle.state)
            elif nodes.has_default_cycle(node) or any(f.interleaves for f in nodes.functions(node)):
                calls = nodes.parallel_calls(node) if nodes.has_default_cycle(node) else None
                self.state[derive_seed("cycle", calls)] = [nodes.default_cycle_length(calls)]
            if nodes.kind(node) in nodes.CACHES and self._inputs.may_divide_caches:
                is_divided = private_caches.has_private_copy(node)
                is_filled = not is_divided and private_caches.is_filled(node)
                self.state[derive_seed("cache", place)] = [int(is_filled)]
            if shards := nodes.shards_at_once(node):
                self.state[self._key("shards", node)] = [shards]
        for place, variable in enumerate(self.generator_states):
            self.state[derive_seed("variable", place)] = variable.numpy().tolist()
        for place, generator in enumerate(common_seed.generators if self.has_python_code else ()):
            self.state[derive_seed("python", place)] = python_code.seeded_state(generator)
        for place, generator in enumerate(self._inputs.own_generators):
            self.state[derive_seed("own", place)] = [derive_seed(generator.get_state())]

    def _key(self, name: str, node: tf.data.Dataset) -> int:
        return derive_seed(name, self._numbers.get(id(node)))

    def shift_of(self, node: tf.data.Dataset) -> int:
        """Returns what to add to a node's position to get that of the job's first start."""
        number, first = self._numbers.get(id(node)), self.state[_FIRST_PLACES]
        if number is None or len(first) != len(self._numbers):
            return 0
        return first[number] - self._places[id(node)]

    def proposal(self) -> OrderState:
        """Returns what the other workers `adopt` if this worker is the reference."""
        return self.state | {
            self._key(_SCRIPT_SEEDS, node): self._shuffles[id(node)].script_seeds
            for node in (() if self.reads_own_data else self._nodes)
            if id(node) in self._shuffles
        }

    def make_resumable(self, stored: StoredOrder) -> None:
        """Restores the data order from a checkpoint, and records it for later checkpoints."""
        own = self.state | {_SEED: [self.seed]} | self._progress_state()
        # Up to format 6, the keys have counted all nodes.
        old_keys = {
            derive_seed(name, number): derive_seed(name, self._places[key])
            for key, number in ({} if _FIRST_PLACES in stored.state else self._numbers).items()
            for name in ("shuffle", "shards")
        }
        self.state = {key: stored.state.get(old_keys.get(key, key), own[key]) for key in own}
        self.state[_START] = [stored.epoch, stored.step]

    def saved_state(self) -> OrderState:
        """Returns the state for a checkpoint."""
        self.marks.refresh()
        return self.state | self._progress_state()

    def _progress_state(self) -> OrderState:
        return {
            _MARKS: self.marks.to_numbers(),
            _PARTS: self.parts.to_numbers(),
            _PASS_END: list(self.marks.pass_end),
        }

    @property
    def stored_parts(self) -> InputParts:
        """The parts at the checkpoint from which the job has resumed."""
        return InputParts.from_numbers(self.state.get(_PARTS, []))

    @property
    def start(self) -> tuple[int, int] | None:
        """The epoch and the step at which the job resumed; `None` if it has no checkpoints."""
        start = self.state.get(_START)
        return None if start is None else (start[0], start[1])

    @property
    def is_reproducible(self) -> bool:
        """Whether `state` determines every shuffle. TensorFlow seeds some of them by itself."""
        return all(each.reshuffles or any(each.state[:2]) for each in self._shuffles.values())

    @property
    def selecting_variables(self) -> list[tf.Variable]:
        """The variables, which a callback may change, that decide which examples are read."""
        training = nodes.walk(*self._inputs.datasets[:1])
        selecting = (node for node in training if nodes.kind(node) not in nodes.MAPS)
        functions = [function for node in selecting for function in nodes.functions(node)]
        states = {id(state) for one in functions for state in one.generator_states}
        return [v for one in functions for v in one.variables if id(v) not in states]

    @property
    def has_other_seeds(self) -> bool:
        """Whether a shuffle was given another `seed=` than in the checkpoint."""
        return any(each.has_other_seed for each in self._shuffles.values())

    @property
    def reshuffles(self) -> bool:
        """Whether a new pass over the training input is known to have another order."""
        inputs = self._inputs
        training = nodes.walk(*inputs.datasets[:1])
        shuffles = (self._shuffles.get(id(node)) for node in training)
        return inputs.is_shuffled or any(each and each.reshuffles for each in shuffles)

    @property
    def restores_own_generators(self) -> bool:
        return self._generators is not None and self._generators.restores_own

    def python_states(self) -> dict[Boundary, States]:
        """Returns the recorded states of the seeded random generators, for a checkpoint."""
        return dict(self.journal.entries)

    def replay_python_states(self, entries: dict[Boundary, States]) -> None:
        self.journal.restore(entries)

    def adopt(self, reference: OrderState) -> None:
        """Copies the reference worker's shuffle state, so that both read in the same order."""
        self.state = state = {key: reference.get(key, own) for key, own in self.state.items()}
        (self.seed,) = state.get(_SEED, [self.seed])
        self.marks.restore(state.get(_MARKS, []))
        self.marks.pass_end = PassEnd(*state.get(_PASS_END, []))
        self.parts = self.stored_parts
        for place, node in enumerate(self._nodes):
            if id(node) in self._shuffles:
                agreed = ShuffleState(*state[self._key("shuffle", node)])
                seeds = reference.get(self._key(_SCRIPT_SEEDS, node), ())
                seed = derive_seed(self.seed, place + self.shift_of(node))
                self._shuffles[id(node)].adopt(agreed, seed, seeds)
        for place, variable in enumerate(self.generator_states):
            values = np.array(state[derive_seed("variable", place)])
            if values.shape == variable.shape and np.any(values != variable.numpy()):
                variable.assign(values.astype(variable.dtype.as_numpy_dtype))
        if self.has_python_code:
            generators = common_seed.generators
            states = [state[derive_seed("python", place)] for place in range(len(generators))]
            if self.has_own_python:
                states = [python_code.seeded_state(generator) for generator in generators]
            own = [
                (generator, state[derive_seed("own", place)][0])
                for place, generator in enumerate(self._inputs.own_generators)
            ]
            # A script that seeds the input's own generators by worker has chosen their sequences.
            is_common = all(derive_seed(each.get_state()) == first for each, first in own)
            self._generators = GlobalGenerators(
                generators,
                states,
                self.seed,
                self.worker,
                self.has_threads,
                self.journal,
                own,
                is_common=is_common and not self.reads_own_data,
            )
            self._generators.adopt()

    def is_filled(self, cache: tf.data.Dataset) -> bool:
        """Returns whether the reference worker has filled the script's cache before this `fit`."""
        place = next((place for place, node in enumerate(self._nodes) if node is cache), None)
        return bool(self.state.get(derive_seed("cache", place), [True])[0])

    def cycle_length(self, calls: int | None) -> int:
        """Returns the reference worker's default `cycle_length` of an `interleave`."""
        agreed = self.state.get(derive_seed("cycle", calls))
        return agreed[0] if agreed else nodes.default_cycle_length(calls)

    def inner_cycle_lengths(self, node: tf.data.Dataset) -> dict[int, int]:
        """Maps the `cycle_length`s in a node's function to those of the reference worker."""
        lengths = {int(tf.data.AUTOTUNE): self.cycle_length(None)}
        if own := nodes.shards_at_once(node):
            (lengths[own],) = self.state.get(self._key("shards", nodes.origin(node)), [own])
        return lengths

    def shuffle(self, node: tf.data.Dataset) -> SharedShuffle | None:
        """Returns the workers' common shuffle state for a dataset node; `None` if it has none.

        A copy of a node has the state of its original.
        """
        return self._shuffles.get(id(nodes.origin(node)))

    def begin_python_pass(self, number: int, creates_own: bool) -> None:
        """Seeds the global random generators for the input's Python code in data pass `number`.

        Args:
            number: The number of the pass.
            creates_own: Whether the Python code runs only on this worker's part.
        """
        self.open_pass = number
        if number:
            self.lookahead.discard()
        if creates_own:
            self._separate_python("pass", number)
        elif self._generators is not None:
            is_divided = self.may_divide_python
            # A program that seeds its workers' own data has chosen their sequences itself.
            is_per_worker = is_divided or self.has_own_python
            self._generators.begin_pass(
                number,
                is_per_worker,
                includes_seeded=is_divided,
                asks_peers=not self.opens_passes_early,
            )

    def needs_batch(self, index: int) -> bool:
        """Returns whether later passes may depend on reading this pass's batch with an index."""
        if self._generators is None or self.has_own_python:
            return False
        # A generator function may shuffle in place before its first batch.
        return index == 0 or self._generators.continues_draws or self._has_private_generator

    @functools.cached_property
    def _has_private_generator(self) -> bool:
        """Whether the common Python code can reach a seeded generator that no journal records."""
        training = nodes.walk(*self._inputs.datasets[:1])
        functions = (f for n in training if not self.is_per_worker(n) for f in nodes.functions(n))
        called = (subgraphs.python_function(call) for f in functions for call in f.python_calls)
        return any(map(python_code.reaches_seeded_generator, called))

    def begin_own_python_epoch(self, epoch: int) -> None:
        """Gives a divided `PyDataset` other random numbers than on the other workers."""
        # Ending the previous pass later would make the generators common again.
        self.end_python_pass()
        self._separate_python("epoch", epoch)

    def _separate_python(self, *key: object) -> None:
        if self._generators is not None:
            self._generators.separate(*key)

    def reseed_python(self, number: int) -> None:
        """Gives all workers the same random generators, whatever each has drawn so far.

        Args:
            number: The number of a pass that replaces an iterator; 0 for a regular pass.
        """
        if self._inputs.grain_shuffles is not None:
            self._inputs.grain_shuffles.shift_seeds(number)
        if number and self._generators is not None:
            self._generators.restart(number)

    def end_python_pass(self) -> None:
        """Resynchronizes the global random generators across workers after a data pass."""
        number, self.open_pass = self.open_pass, None
        if number is not None:
            self.share_python_state(number)

    def share_python_state(self, key: int | str) -> None:
        """Puts the global random generators into the same state on all workers."""
        if self._generators is not None:
            self._generators.end_pass(key)

    def begin_python_epoch(self, epoch: int) -> None:
        """Gives all workers the same generators, before a `PyDataset`'s `on_epoch_begin`."""
        if self._generators is not None:
            self._generators.begin_epoch(epoch)

    def end_python_epoch(self, epoch: int, skipped: SkippedBatches | None) -> None:
        """Like `share_python_state`, before a `PyDataset` shuffles itself."""
        if self._generators is not None:
            self._generators.end_epoch(epoch, skipped)

    def progress(self) -> list[int]:
        """Returns how far training has advanced each shuffle."""
        return [shuffle.progress for shuffle in self._shuffles.values()]

    def skip(self, progress: Sequence[int]) -> None:
        """Advances the shuffles without reading, for a `fit` whose result is restored."""
        for shuffle, orders in zip(self._shuffles.values(), progress, strict=False):
            shuffle.skip(orders)

    def finish(self) -> None:
        """Advances the user's random generators to their single-process state after `fit`."""
        self.open_pass, self.is_finished = None, True
        self.lookahead.discard()
        self.reseed_python(0)
        self.share_python_state("finished")
        for shuffle in self._shuffles.values():
            shuffle.finish()
