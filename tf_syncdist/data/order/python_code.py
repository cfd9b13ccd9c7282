"""Keeps the global random generators of Python code in a pipeline consistent across workers.

Python code has no graph to analyse, and it draws from process-wide generators: those of `random`,
`numpy.random` and TensorFlow's eager operations. While a pass is read, they are in one of two
states. If workers run the code on the same elements, they share one sequence, so that a generator
function yields the same order on all workers. If each worker runs the code on its own elements,
each has a sequence of its own, and the generators return to a shared state when the pass ends.
"""

import hashlib
import random
from collections.abc import Callable, Iterator, Sequence
from typing import Any, NamedTuple

import numpy as np

from tf_syncdist.cluster.common_seed import LIMIT, PythonGenerator, common_seed
from tf_syncdist.data.order.state_journal import BEGIN, END, PASS, StateJournal
from tf_syncdist.tf_internals import input_adapter
from tf_syncdist.tf_internals.known_code.reachable import reachable

# NumPy takes 128 bits from the operating system; a program's seed is smaller.
_MIN_SYSTEM_ENTROPY = 2**96


def derive_seed(*values: object) -> int:
    """Hashes `values`, which are numbers and strings, into a reproducible positive seed."""
    digest = hashlib.blake2b(repr(values).encode(), digest_size=8).digest()
    return 1 + int.from_bytes(digest, "little") % (LIMIT - 1)


def seeded_state(generator: PythonGenerator) -> list[int]:
    """Returns a generator's state, or an empty list if it follows the workers' common seed."""
    is_common = common_seed.seed is not None and generator.follows_last_seed()
    return [] if is_common else generator.get_state()


class SkippedBatches(NamedTuple):
    """The batches of an epoch that a late worker has not created, and the time they would take."""

    create: Callable[[], None]
    seconds: float


class GlobalGenerators:
    """Reseeds the global generators at the boundaries of the passes over one input.

    Args:
        generators: The global generators.
        states: The result of `seeded_state` for each generator, on the reference worker.
        seed: A seed of this input that all workers share.
        worker: The index of this worker.
        has_threads: Whether the code runs in several threads, which draw in an arbitrary order.
        journal: Records the states of the generators that the program has seeded.
        own: The input's own generators, each with a common seed that derives from its first state.
            They keep their sequence, unless each worker runs the code on its part of the source.
        is_common: Whether this worker takes the chief's states at each boundary.
    """

    def __init__(
        self,
        generators: Sequence[PythonGenerator],
        states: Sequence[Sequence[int]],
        seed: int,
        worker: int,
        has_threads: bool,
        journal: StateJournal,
        own: Sequence[tuple[PythonGenerator, int]] = (),
        is_common: bool = True,
    ) -> None:
        self._is_common = is_common
        self._entries = list(zip(generators, states, strict=True))
        self._seed = seed
        self._worker = worker
        self._has_threads = has_threads
        self._journal, self._own = journal, own
        # A checkpoint may lack the own generators, so those come last.
        self._seeded = [one for one, state in self._entries if state] + [one for one, _ in own]
        self._has_diverged = self._has_own_diverged = False
        self._records_epochs = self._is_new_pass = False
        self._first_states: list[list[int]] = []

    @property
    def restores_own(self) -> bool:
        """Whether the checkpoint that was restored has the states of the own generators."""
        return any(len(each) == len(self._seeded) for each in self._journal.restored.values())

    @property
    def continues_draws(self) -> bool:
        """Whether the next pass continues a seeded sequence from which numbers have been drawn."""
        return not self._has_diverged and self._first_states != self._seeded_states()

    def _seeded_states(self) -> list[list[int]]:
        return [generator.get_state() for generator in self._seeded]

    def _at_boundary(
        self, kind: str, number: int | str, asks_peers: bool, skipped: SkippedBatches | None = None
    ) -> None:
        # Threads cause only the global generators to be reseeded, and they rest between epochs.
        continues_own = kind != PASS and self._own and not self._has_own_diverged
        if not self._seeded or (self._has_diverged and not continues_own):
            self._journal.pass_over(kind, number)
            return
        states = self._journal.restored.get((kind, number))
        if asks_peers and isinstance(number, int):
            own = self._seeded_arrays() if self._is_common else None
            states = self._journal.look_up(kind, number, own, skipped.seconds if skipped else None)
        if states is None and skipped is not None:
            # This leads to the state of a worker that has skipped nothing, as every peer's does.
            skipped.create()
        for generator, state in zip(self._seeded, states or (), strict=False):
            generator.set_state(state.tolist())
        self._journal.record(kind, number, self._seeded_arrays())

    def _seeded_arrays(self) -> list[np.ndarray]:
        return [np.array(state, np.uint32) for state in self._seeded_states()]

    def adopt(self) -> None:
        """Synchronizes the global random generators with those of the reference worker."""
        for generator, state in self._entries:
            if state:
                generator.set_state(state)
        self._reseed("start", includes_seeded=False)
        self._first_states = self._seeded_states()

    def begin_pass(
        self, number: int, is_per_worker: bool, includes_seeded: bool, asks_peers: bool
    ) -> None:
        """Seeds the global RNGs for data pass `number`, differently by worker if `is_per_worker`.

        Args:
            number: The number of the pass.
            is_per_worker: Whether each worker runs the code on its own elements.
            includes_seeded: Whether that also applies to generators that the program has seeded.
            asks_peers: Whether a late worker may copy a peer's states at this point.
        """
        self._has_diverged = (is_per_worker and includes_seeded) or self._has_threads
        self._at_boundary(PASS, number, asks_peers and not self._is_new_pass)
        self._is_new_pass = False
        if is_per_worker:
            self._reseed("pass", number, self._worker, includes_seeded=includes_seeded)
        else:
            self._reseed("pass", number, includes_seeded=self._has_threads and number > 0)

    def separate(self, *key: object) -> None:
        """Gives this worker sequences of its own, for code that runs on its part of the source."""
        self._has_diverged = self._has_own_diverged = True
        self._reseed(*key, self._worker, includes_seeded=True)
        self._reseed_own(*key, self._worker)

    def restart(self, number: int) -> None:
        """Reseeds even the generators that the program has seeded, for a new pass."""
        self._is_new_pass = True
        self._reseed("restart", number, includes_seeded=True)
        self._reseed_own("restart", number)

    def end_pass(self, key: int | str) -> None:
        """Returns the generators to a state that all workers share."""
        # With `initial_epoch` or `steps_per_epoch`, a pass has the number of another epoch.
        if not self._records_epochs:
            self._at_boundary(END, key, asks_peers=False)
        self._reseed("end", key, includes_seeded=self._has_diverged)
        if self._has_own_diverged:
            self._reseed_own("end", key)

    def begin_epoch(self, epoch: int) -> None:
        """Removes what callbacks have drawn on some workers only, before a `PyDataset` shuffles."""
        self._at_boundary(BEGIN, epoch, asks_peers=True)
        self._reseed("begin", epoch, includes_seeded=self._has_diverged)

    def end_epoch(self, epoch: int, skipped: SkippedBatches | None) -> None:
        """The same before a `PyDataset`'s `on_epoch_end`. The journal then counts in epochs."""
        self._records_epochs = True
        # A worker that repeats the hooks of missed epochs has begun none of their passes.
        self._has_diverged |= self._has_threads and epoch >= 0
        self._at_boundary(END, epoch, asks_peers=True, skipped=skipped)
        self.end_pass(epoch)

    def _reseed_own(self, *key: object) -> None:
        for generator, seed in self._own:
            generator.continue_from(derive_seed(seed, *key))

    def _reseed(self, *key: object, includes_seeded: bool) -> None:
        """Reseeds the generators, but preserves a user-seeded sequence where possible."""
        for place, (generator, state) in enumerate(self._entries):
            if not state:
                generator.seed(derive_seed(self._seed, place, *key))
            elif includes_seeded:
                generator.continue_from(derive_seed(list(state), *key))


def reaches_seeded_generator(function: Any) -> bool:
    """Returns whether a function can reach a random generator that the program has seeded.

    Such a generator, for example `numpy.random.default_rng(0)`, gives every worker the same
    numbers. The search follows closures, global names and attributes, and enters the function of
    `Dataset.from_generator`.
    """
    generator_functions = filter(None, map(input_adapter.generator_in, reachable(function)))
    return any(True for each in (function, *generator_functions) for _ in seeded_generators(each))


def seeded_generators(function: Any) -> Iterator[Any]:
    """Yields the user-seeded random generators in a function's closures, globals and attributes."""
    return filter(_is_seeded_generator, reachable(function))


def _is_seeded_generator(value: object) -> bool:
    if isinstance(value, np.random.Generator):
        entropy = getattr(value.bit_generator.seed_seq, "entropy", None)
        return not (isinstance(entropy, int) and entropy >= _MIN_SYSTEM_ENTROPY)
    # These two do not remember where their seed came from.
    is_global = any(value is getattr(f, "__self__", None) for f in (random.seed, np.random.rand))
    return isinstance(value, np.random.RandomState | random.Random) and not is_global
