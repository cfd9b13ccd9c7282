"""Gives the global random generators of all workers one seed, before the workers connect.

Programs shuffle and split their data before they create a strategy, and workers divide the data by
position. So importing this package seeds the generators of Python, NumPy, torch and TensorFlow's
eager operations, in whichever order the imports come. A seed that the program has set is kept.

A process without peers is seeded too, so that a backup can record how to repeat its random choices.
"""

import array
import importlib.util
import multiprocessing
import os
import random
import re
import secrets
import struct
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType
from typing import Any

from tf_syncdist.cluster.roles import JOIN_VARIABLE, is_child_of_worker, role_of
from tf_syncdist.cluster.twister_origin import has_short_key
from tf_syncdist.errors import ClusterConfigError
from tf_syncdist.hashing import stable_hash

SEED_VARIABLE = "TF_SYNCDIST_SEED"
"""Environment variable with the seed of one start of a job: any text, the same on all workers."""

RUN_ID_VARIABLE = "TF_SYNCDIST_RUN_ID"
"""Environment variable with any text that is the same in all starts of one run.

Without `SEED_VARIABLE`, it seeds the generators, so that a scheduler's restart repeats their draws.
"""

LIMIT = 2**31 - 1
"""Seeds are smaller than this, because TensorFlow reduces larger ones modulo this number."""

# The Mersenne Twister of Python and NumPy generates this many 32-bit words at a time.
_BLOCK = 624
# Limits the search in `follows`. A generator that has advanced further counts as the program's.
_MAX_BLOCKS = 1000
_REPLAY = re.compile(r"resume((?:-[0-9]{1,10})+)")


def _words_of(normal: float | None) -> tuple[int, ...]:
    """Normal numbers are drawn in pairs, and the second one decides when the next pair is drawn."""
    return () if normal is None else struct.unpack("<2I", struct.pack("<d", normal))


def _normal_in(state: Sequence[int]) -> float | None:
    words = state[_BLOCK + 1 :]
    return struct.unpack("<d", struct.pack("<2I", *words))[0] if words else None


def _reaches(twister: random.Random, state: Sequence[int]) -> bool:
    words = tuple(state[:_BLOCK])
    for _ in range(_MAX_BLOCKS):
        if twister.getstate()[1][:_BLOCK] == words:
            return True
        twister.getrandbits(32 * _BLOCK)
    return False


def are_apart(one: Sequence[int], other: Sequence[int]) -> bool:
    """Returns whether two states of a Mersenne Twister are different places in one sequence."""
    first, second = (tuple(map(int, state[: _BLOCK + 1])) for state in (one, other))

    def precedes(earlier: tuple[int, ...], later: tuple[int, ...]) -> bool:
        twister = random.Random()
        twister.setstate((random.Random.VERSION, earlier, None))
        return _reaches(twister, later)

    return first != second and (precedes(first, second) or precedes(second, first))


class PythonGenerator:
    """The generator of `random`, from which Keras takes the seeds of layers and initializers.

    Args:
        instance: A generator of the script to use in place of the module's global one.
    """

    _last_seed: int | None = None

    def __init__(self, instance: Any = None) -> None:
        self._instance = instance

    @property
    def _random(self) -> Any:
        return self._instance or random

    @property
    def is_seeded(self) -> bool:
        """Whether the user's script is known to have seeded this random generator.

        Python's generator does not reveal this.
        """
        return False

    @property
    def stems_from_seed(self) -> bool:
        """Like `is_seeded`, but also after some draws. It is slower."""
        return has_short_key(self.get_state())

    def seed(self, seed: int) -> None:
        """Seeds the generator on behalf of a program that has set no seed."""
        self._last_seed = seed
        self._random.seed(seed)

    def continue_from(self, seed: int) -> None:
        """Reseeds a generator that the user has seeded; `seed` must derive from the user's seed."""
        self._random.seed(seed)

    def follows_last_seed(self) -> bool:
        """Returns whether the generator's state still derives from the last call of `seed`."""
        return self._last_seed is not None and self.follows(self._twin(self._last_seed))

    def follows(self, twin: random.Random) -> bool:
        """Returns whether `twin` reaches the generator's state by drawing numbers."""
        return _reaches(twin, self.get_state())

    def _twin(self, seed: int) -> random.Random:
        """Returns a separate generator in the state that `seed` leads to."""
        return random.Random(seed)

    def get_state(self) -> list[int]:
        """Returns the words of the Mersenne Twister, its position, and any cached normal number."""
        _, words, normal = self._random.getstate()
        return [*words, *_words_of(normal)]

    def get_sequence(self) -> list[int]:
        """Returns the part of the state by which checkpoints recognize a seed."""
        return self.get_state()[: _BLOCK + 1]

    def set_state(self, state: Sequence[int]) -> None:
        self._random.setstate(
            (random.Random.VERSION, tuple(state[: _BLOCK + 1]), _normal_in(state))
        )


class NumpyGenerator(PythonGenerator):
    """The generator of `numpy.random`, with which Keras shuffles the files of a directory."""

    @property
    def _random(self) -> Any:
        return self._instance or sys.modules["numpy"].random

    @property
    def is_seeded(self) -> bool:
        # Seeding moves the position to the end of the block, until a number is drawn. Without a
        # seed, the first word is 2**31.
        *words, position = self.get_sequence()
        return position == _BLOCK and words[0] != 2**31

    @property
    def stems_from_seed(self) -> bool:
        # Only the generator that NumPy creates at its import keeps a seed sequence.
        is_replaced = self._random.get_bit_generator().seed_seq is None
        return is_replaced and (self.get_state()[0] != 2**31 or super().stems_from_seed)

    def _twin(self, seed: int) -> random.Random:
        _, words, position, *_ = self._random.RandomState(seed).get_state()
        twin = random.Random()
        twin.setstate((random.Random.VERSION, (*words.tolist(), position), None))
        return twin

    def get_state(self) -> list[int]:
        _, words, position, has_normal, normal = self._random.get_state()
        return [*words.tolist(), position, *_words_of(normal if has_normal else None)]

    def set_state(self, state: Sequence[int]) -> None:
        normal = _normal_in(state)
        cached = (0, 0.0) if normal is None else (1, normal)
        self._random.set_state(("MT19937", state[:_BLOCK], state[_BLOCK], *cached))


class TorchGenerator(PythonGenerator):
    """The CPU generator of torch, with which a `DataLoader` shuffles and seeds its processes."""

    @property
    def _random(self) -> Any:
        return self._instance or sys.modules["torch"].default_generator

    @property
    def is_seeded(self) -> bool:
        # torch takes 64 bits from the operating system; a program's seed is smaller.
        return self._random.initial_seed() < 2**32

    @property
    def stems_from_seed(self) -> bool:
        return self.is_seeded

    def seed(self, seed: int) -> None:
        self._last_seed = seed
        self._random.manual_seed(seed)

    def continue_from(self, seed: int) -> None:
        self._random.manual_seed(seed)

    def follows_last_seed(self) -> bool:
        return self._random.initial_seed() == self._last_seed

    def get_state(self) -> list[int]:
        """Returns the generator's state as 32-bit words."""
        return self._random.get_state().numpy().view("uint32").tolist()

    def get_sequence(self) -> list[int]:
        return self.get_state()

    def set_state(self, state: Sequence[int]) -> None:
        torch, words = sys.modules["torch"], bytearray(array.array("I", state))
        self._random.set_state(torch.frombuffer(words, dtype=torch.uint8))


def seed_of(environment: Mapping[str, str]) -> int | None:
    """Returns the workers' common random seed; `None` unless this is a worker that may have peers.

    The environment sets the seed, or implies it through the addresses of the services.
    """
    try:
        role = role_of(environment)
    except ClusterConfigError, ValueError, TypeError, AttributeError:
        # Creating the strategy reports the error.
        return None
    # Workers may join a cluster of one, and a joining worker is in no cluster.
    may_meet = environment.get(SEED_VARIABLE) and (role.workers or environment.get(JOIN_VARIABLE))
    if role.is_aggregator or (role.num_workers < 2 and not may_meet):
        return None
    return _first_seed(environment, " ".join(role.service_addresses))


def text_of(history: Sequence[int]) -> str:
    """Returns the value of `SEED_VARIABLE` that repeats a `CommonSeed.history`."""
    return "-".join(["resume", *map(str, history)])


def replayed_seeds(environment: Mapping[str, str]) -> list[int]:
    """Returns the history that `SEED_VARIABLE` names; nothing if it is any other text."""
    match = _REPLAY.fullmatch(environment.get(SEED_VARIABLE, "").strip())
    return [int(number) % LIMIT for number in match[1].split("-")[1:]] if match else []


def _first_seed(environment: Mapping[str, str], default: str) -> int:
    if replayed := replayed_seeds(environment):
        return replayed[0]
    text = environment.get(SEED_VARIABLE) or environment.get(RUN_ID_VARIABLE) or default
    return stable_hash([text]) % LIMIT


class CommonSeed:
    """Seeds the generators of a process like those of the job's other workers.

    Attributes:
        seed: The common seed; `None` while this process is not known to be a worker.
        history: The seeds that the generators have had: that of the import, and any of `renew`.
        factories: By the name of a module, what creates its generator once it has been imported.
    """

    def __init__(self) -> None:
        self.seed: int | None = None
        self.history: list[int] = []
        self.factories: dict[str, Callable[[], PythonGenerator]] = {
            "random": PythonGenerator,
            "numpy": NumpyGenerator,
        }
        self._generators: dict[str, PythonGenerator] = {}
        # Modules whose generators are seeded when they are imported.
        self._awaited: set[str] = set()
        # The process that has imported this package, and the state of `random` at that time.
        self._at_import: tuple[int, Any] = (0, None)

    @property
    def generators(self) -> list[PythonGenerator]:
        """The generators of all modules that have been imported."""
        return [self._generator(name) for name in self.factories if sys.modules.get(name)]

    @property
    def twisters(self) -> list[PythonGenerator]:
        """The generators of Python and NumPy, whose states `are_apart` can compare."""
        return [self._generator(name) for name in ("random", "numpy")]

    def begin(self, environment: Mapping[str, str]) -> None:
        """Seeds the generators, each one as soon as its module is imported."""
        self.seed = seed_of(environment)
        first = _first_seed(environment, secrets.token_hex()) if self.seed is None else self.seed
        self.history = [first]
        self._at_import = (os.getpid(), random.getstate())
        # A program that has seeded NumPy has presumably seeded Python's generator as well.
        is_seeded = "numpy" in sys.modules and self._generator("numpy").is_seeded
        for name in self.factories:
            if not sys.modules.get(name):
                self._awaited.add(name)
            elif name != "random" or not is_seeded or self.seed is None:
                self._seed_generator(name)
        sys.meta_path.insert(0, self)

    def states_seeded_by_script(self) -> dict[str, list[int]]:
        """Returns, by module, the states of the generators that the script is known to seed."""
        imported = {name: self._generator(name) for name in self.factories if sys.modules.get(name)}
        seeded = {name: one for name, one in imported.items() if one.is_seeded}
        pid, state = self._at_import
        # Python reseeds its generator in a forked process.
        if pid == os.getpid():
            twin = random.Random()
            twin.setstate(state)
            seeded |= {} if imported["random"].follows(twin) else {"random": imported["random"]}
        return {name: g.get_sequence() for name, g in seeded.items() if not g.follows_last_seed()}

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Python's import hook: seeds the generator of an awaited module after its import."""
        if fullname not in self._awaited:
            return None
        # The search calls this hook again.
        self._awaited.remove(fullname)
        try:
            spec = importlib.util.find_spec(fullname)
        finally:
            # The caller may only ask whether the module is installed.
            self._awaited.add(fullname)
        if spec is None or spec.loader is None:
            return spec
        execute = spec.loader.exec_module

        def execute_and_seed(module: ModuleType) -> None:
            execute(module)
            # One loader may serve several modules.
            if module.__name__ in self._awaited:
                self._awaited.remove(module.__name__)
                self._seed_generator(module.__name__)

        spec.loader.exec_module = execute_and_seed  # type: ignore[method-assign]
        return spec

    def renew(self, seed: int) -> None:
        """Reseeds the global generators with the job's `seed`, unless the environment sets one.

        Otherwise, every job on a cluster would start from the same initial weights.
        """
        replayed = replayed_seeds(os.environ)[len(self.history) :]
        if self.seed is not None and os.environ.get(SEED_VARIABLE) and not replayed:
            return
        before, self.seed = self.seed, replayed[0] if replayed else seed % LIMIT
        run = "" if replayed else os.environ.get(RUN_ID_VARIABLE)
        self.history.append(stable_hash([run, len(self.history)]) % LIMIT if run else self.seed)
        if before is None:
            # The program has its own cluster resolver, and may have seeded the others by now.
            self._seed_generator("tensorflow")
        else:
            self._reseed()

    def replay_renewal(self) -> None:
        """Replaces `renew` in a process without peers, which may resume the backup of a job."""
        if replayed := replayed_seeds(os.environ)[len(self.history) :]:
            self.history.append(replayed[0])
            self._reseed()

    def _reseed(self) -> None:
        for generator in self.generators:
            if generator.follows_last_seed():
                generator.seed(self.history[-1])

    def _generator(self, name: str) -> PythonGenerator:
        if name not in self._generators:
            self._generators[name] = self.factories[name]()
        return self._generators[name]

    def _seed_generator(self, name: str) -> None:
        generator = self._generator(name)
        # Without peers, the script's own numbers matter more than a common seed.
        is_seeded = generator.stems_from_seed if self.seed is None else generator.is_seeded
        if not is_seeded:
            generator.seed(self.history[-1])


common_seed = CommonSeed()
"""The common seed of this process."""


def begin() -> None:
    """Seeds the generators of this process, unless it only serves a worker."""
    command = sys.orig_argv
    # The service and the other tools of this package are not workers, although worker 0 may start
    # them. Neither are processes that load data for a worker; they must draw different numbers.
    is_tool = "-m" in command[:-1] and command[command.index("-m") + 1].startswith("tf_syncdist.")
    is_child = multiprocessing.parent_process() is not None or is_child_of_worker()
    if not (is_tool or is_child):
        common_seed.begin(os.environ)
