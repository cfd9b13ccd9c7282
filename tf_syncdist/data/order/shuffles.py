"""Gives every pass over a `shuffle` an order that no other reader of the dataset can change.

Each new iterator over a `shuffle` advances its generator, so a preview or `evaluate` on one worker
would change that worker's order permanently. Training therefore reads through a private generator.
It starts where the reference worker's generator is, and the user's generator is advanced
afterwards. So both the training and later readers see the orders that they see in one process.
"""

import dataclasses
from collections.abc import Sequence
from typing import Any, NamedTuple

import tensorflow as tf

from tf_syncdist.data.order.python_code import derive_seed
from tf_syncdist.tf_internals.datasets import nodes, resources
from tf_syncdist.tf_internals.datasets.private_caches import (
    has_private_copy,
    is_read_from_memory,
)
from tf_syncdist.tf_internals.datasets.resources import Seeds, ShuffleGenerator

SHUFFLES = ("Shuffle", "Random")
# Limits the time to advance a new generator. Later passes start from derived seeds.
_MAX_ADVANCE = 2048


class ShuffleState(NamedTuple):
    """The seeds of a shuffle, and the position from which training reads; -1 if it is unknown."""

    seed: int
    seed2: int
    position: int


@dataclasses.dataclass
class Usage:
    """How a pass over a pipeline uses one of its nodes.

    Attributes:
        iterators: How many iterators over the node a pass reads; `None` for an endless `repeat`.
        unread: How many more it creates without reading them.
        starts_at_once: How many iterators are created before any element is read.
        readers: How many paths lead from the node to the end of the pipeline.
        is_predictable: Whether every pass that is read at all creates exactly that many.
        is_truncated: Whether the pass may stop before the node's last element.
        caches: The caches behind the node that a pass fills.
    """

    iterators: int | None = 1
    unread: int = 0
    starts_at_once: int = 1
    readers: int = 1
    is_predictable: bool = True
    is_truncated: bool = False
    caches: tuple[tf.data.Dataset, ...] = ()

    def merge(self, other: Usage) -> Usage:
        """Combines the iterator counts of two consumers that read the same dataset node."""
        is_endless = self.iterators is None or other.iterators is None
        return Usage(
            None if is_endless else (self.iterators or 0) + (other.iterators or 0),
            self.unread + other.unread,
            self.starts_at_once + other.starts_at_once,
            self.readers + other.readers,
            self.is_predictable and other.is_predictable,
            self.is_truncated and other.is_truncated,
            self.caches + other.caches,
        )


def usages(dataset: tf.data.Dataset) -> dict[int, Usage]:
    """Returns, by node id, how many iterators one pass creates over each dataset node."""
    found = {id(dataset): Usage()}
    for node in reversed(list(nodes.walk(dataset))):
        for place, source in enumerate(nodes.inputs(node)):
            usage = _usage_of_input(node, place, found[id(node)])
            found[id(source)] = usage.merge(found[id(source)]) if id(source) in found else usage
    return found


def _usage_of_input(node: tf.data.Dataset, place: int, usage: Usage) -> Usage:
    name, usage = nodes.kind(node), dataclasses.replace(usage)
    if name == "Repeat":
        count = nodes.argument(node, "count")
        # `repeat` ends by creating one more iterator, unless tf.data fuses it with a `shuffle`.
        if count > 1 and nodes.kind(nodes.inputs(node)[0]) != "Shuffle":
            usage.unread += usage.iterators or 0
        usage.iterators = None if count < 0 or usage.iterators is None else count * usage.iterators
        usage.is_truncated &= count == 1
    elif name in ("Take", "TakeWhile"):
        length = int(nodes.inputs(node)[0].cardinality())
        usage.is_truncated |= length < 0 or int(node.cardinality()) != length
    elif name in nodes.CACHES:
        usage.caches += () if usage.is_truncated else (node,)
        if not usage.is_truncated:
            usage.iterators, usage.unread = 1, 0
    if name == "Shuffle" or (name == "Concatenate" and place):
        usage.unread = usage.starts_at_once = 0
    if name in ("Concatenate", "DirectedInterleave", "Repeat", *nodes.CACHES):
        usage.is_predictable = False
    return usage


class SharedShuffle:
    """One of the program's shuffles, as the workers read it in one `fit` or custom loop.

    Args:
        node: A "Shuffle" or "Random" node.
        usage: How a training pass uses it.
        caches: All caches behind it.

    Attributes:
        state: Where training starts: this worker's proposal, until `adopt` replaces it.
        has_other_seed: Whether the script's `seed=` differs from that of the adopted state.
    """

    def __init__(
        self, node: tf.data.Dataset, usage: Usage, caches: Sequence[tf.data.Dataset]
    ) -> None:
        self.reshuffles = nodes.reshuffles(node)
        self.has_other_seed = False
        self._usage = usage
        self._is_explicit = nodes.has_explicit_seed(node)
        self._seeds, handle = nodes.seeds(node), resources.handle_of(node)
        self._of_user: ShuffleGenerator | None = None
        self._latest: ShuffleGenerator | None = None
        # The position of the user's generator, and the position that training has reached.
        self._user_position = self._end = position = 0
        last: SharedShuffle | None = vars(node).get("_tf_syncdist_last_use")
        if last is not None:
            last.advance_user_generator()
        if self.reshuffles and handle is not None and any(self._seeds):
            self._of_user = ShuffleGenerator(self._seeds, handle)
            found = self._of_user.take_position()
            position, self._user_position = (-1, 0) if found is None else (found, found + 1)
        self.state = ShuffleState(*self._seeds, position)
        if any(has_private_copy(cache) or is_read_from_memory(cache) for cache in caches):
            # A worker whose cache is still empty has to fill it in the same order.
            filled_at = max(position - (usage.iterators or 1) - usage.unread, 0)
            self.state = last.state if last else self.state._replace(position=filled_at)
        # A table with weak keys would never free the node, because `usage` refers to it.
        vars(node)["_tf_syncdist_last_use"] = self

    @property
    def has_racing_readers(self) -> bool:
        """Whether several dataset branches use this shuffle's generator in a racy order."""
        usage = self._usage
        is_ordered = usage.iterators == usage.starts_at_once and not usage.caches
        return self.reshuffles and usage.readers > 1 and not is_ordered

    @property
    def script_seeds(self) -> list[int]:
        """The seeds that the script has chosen for a shuffle that reshuffles; otherwise nothing."""
        return list(self._seeds) if self._is_explicit and self.reshuffles else []

    def adopt(self, state: ShuffleState, seed: int, script_seeds: Sequence[int] = ()) -> None:
        """Continues from the reference worker's state. An explicit `seed=` replaces a checkpoint's.

        Args:
            state: The reference worker's `state`.
            seed: A seed that all workers share, for a shuffle whose state is unknown.
            script_seeds: The reference worker's `script_seeds`, which replace this worker's.
        """
        seeds = self._seeds if self._is_explicit else (state.seed, state.seed2)
        if script_seeds and self.reshuffles:
            seeds = (script_seeds[0], script_seeds[1])
        self.has_other_seed = seeds != (state.seed, state.seed2)
        # A fixed order may be a split that other readers rely on, so it never gets new seeds.
        if self.reshuffles and (state.position < 0 or not any(seeds)):
            self.state = ShuffleState(seed, derive_seed(seeds), 0)
        else:
            self.state = ShuffleState(*seeds, state.position)
        # Parts of the pipeline that cannot be copied read through the user's generator.
        self._end = self.state.position + 1
        self.advance_user_generator()

    def arguments(
        self,
        number: int,
        spare_iterators: int,
        previous: dict[str, Any],
        was_read: bool,
        reader: int,
    ) -> dict[str, Any]:
        """Returns the shuffle arguments that give all workers the same order in pass `number`.

        They equal `previous` where possible, because tf.data has to optimize a changed dataset
        again, which takes a tenth of a second.

        Args:
            number: The number of the pass.
            spare_iterators: How many iterators Keras creates in each pass without reading them.
            previous: The last result for the same reader.
            was_read: Whether exactly one iterator has read that result, in the pass before.
            reader: Which of several racing readers this is; each gets a generator of its own.
        """
        seeds: Seeds = (self.state.seed, self.state.seed2)
        usage = self._usage
        if not self.reshuffles:
            return {} if seeds == self._seeds else {"seed": seeds[0], "seed2": seeds[1]}
        if reader and not usage.caches:
            seeds = (seeds[0], derive_seed(self.state, number, reader))
            return {"seed": seeds[0], "seed2": seeds[1], "generator": ShuffleGenerator(seeds)}
        if usage.caches:
            if previous and usage.iterators == 1 and all(map(is_read_from_memory, usage.caches)):
                return previous
            # Whichever pass fills the cache, also on a restarted worker, uses the same order.
            number = spare_iterators = 0
        stride = (usage.iterators or 1) + usage.unread + spare_iterators * usage.starts_at_once
        self._end = max(self._end, self.state.position + min((number + 1) * stride, _MAX_ADVANCE))
        block, offset = divmod(number, max(_MAX_ADVANCE // stride, 1) if usage.iterators else 1)
        if previous and was_read and offset and usage.iterators and self._is_reusable:
            previous["generator"].advance(stride - usage.iterators)
            return previous
        generator = ShuffleGenerator((seeds[0], derive_seed(self.state, block)) if block else seeds)
        generator.advance((0 if block else self.state.position) + offset * stride)
        self._latest = None if block else generator
        return {"seed": generator.seeds[0], "seed2": generator.seeds[1], "generator": generator}

    def own_arguments(self, number: int, worker: int, reader: int) -> dict[str, Any]:
        """Like `arguments`, for a copy that shuffles only one worker's part of the source."""
        varies = self.reshuffles and not self._usage.caches
        seeds = (self.state.seed, derive_seed(self.state, varies and number, worker, reader))
        generator = ShuffleGenerator(seeds) if self.reshuffles else None
        return {"seed": seeds[0], "seed2": seeds[1], "generator": generator}

    @property
    def _is_reusable(self) -> bool:
        return self._usage.is_predictable and not self.has_racing_readers

    def finish(self) -> None:
        """Advances the user's generator past all orders that a finished `fit` has used."""
        if self._latest is not None and not self._usage.is_predictable:
            self._end = max(self._end, self._latest.take_position() or 0)
        self.advance_user_generator()

    @property
    def progress(self) -> int:
        """How many orders training has used."""
        return self._end - self.state.position

    def skip(self, progress: int) -> None:
        """Advances the user's generator as a `fit` with this `progress` has done."""
        self._end = max(self._end, self.state.position + progress)
        self.advance_user_generator()

    def advance_user_generator(self) -> None:
        """Moves the user's generator to the position that training has reached."""
        if self._of_user is not None and self._end > self._user_position:
            self._of_user.advance(self._end - self._user_position)
            self._user_position = self._end


def has_lasting_order(node: tf.data.Dataset) -> bool:
    """Returns false for a shuffle whose order differs between passes or between jobs."""
    if nodes.kind(node) not in SHUFFLES:
        return True
    return nodes.has_explicit_seed(node) and not nodes.reshuffles(node)
