"""A seed that the workers of a job have in common before they know of each other.

Programs shuffle and split their data before there is a strategy, and workers divide data by its
position. So a worker seeds its random generators where it imports this package, in whichever order
the imports come. What the program seeds by itself stays as it is.
"""

import hashlib
import importlib.util
import multiprocessing
import os
import random
import sys
from collections.abc import Callable, Mapping, Sequence
from importlib.machinery import ModuleSpec
from types import ModuleType

from tf_syncdist.cluster.roles import JOIN_VARIABLE, role_of
from tf_syncdist.errors import ClusterConfigError

SEED_VARIABLE = "TF_SYNCDIST_SEED"
"""Environment variable with the seed of one start of a job: any text, alike for all workers."""

LIMIT = 2**31 - 1
"""Seeds are smaller than this; TensorFlow takes the rest of larger ones."""

# What TensorFlow names in the place of a global seed if there is none.
_NO_SEED = 87654321
# Python's and NumPy's generators make as many numbers of 32 bits at a time.
_BLOCK = 624
# Beyond that nobody looks any more for the seed that a generator has begun with.
_MOST_BLOCKS = 1000


class PythonGenerator:
    """That of `random`, from which Keras takes the seeds of layers and initializers."""

    # It does not tell.
    is_seeded = False

    def seed(self, seed: int) -> None:
        random.seed(seed)

    def follows(self, seed: int) -> bool:
        """Returns whether it draws by a seed that it was given some time ago."""
        now, twin = random.getstate()[1][:_BLOCK], random.Random(seed)
        for _ in range(_MOST_BLOCKS):
            if twin.getstate()[1][:_BLOCK] == now:
                return True
            twin.getrandbits(32 * _BLOCK)
        return False


class NumpyGenerator:
    """That of `numpy.random`, by which Keras shuffles the files of a directory."""

    def __init__(self, numpy: ModuleType) -> None:
        self._random = numpy.random

    @property
    def is_seeded(self) -> bool:
        # Seeding puts it there, until a number is drawn. This is the first word without a seed.
        _, words, place, *_ = self._random.get_state()
        return bool(place == _BLOCK and words[0] != 2**31)

    def seed(self, seed: int) -> None:
        self._random.seed(seed)

    def follows(self, seed: int) -> bool:
        now, twin = self._random.get_state()[1], self._random.RandomState(seed)
        for _ in range(_MOST_BLOCKS):
            if (twin.get_state()[1] == now).all():
                return True
            twin.bytes(4 * _BLOCK)
        return False


class TensorFlowGenerator:
    """TensorFlow's global seed, by which tf.data shuffles."""

    def __init__(self, tensorflow: ModuleType) -> None:
        self._tf = tensorflow

    @property
    def is_seeded(self) -> bool:
        return not self.follows(_NO_SEED)

    def seed(self, seed: int) -> None:
        self._tf.random.set_seed(seed)

    def follows(self, seed: int) -> bool:
        # There is no getter, but an operation with a seed of its own is told both. To ask for one
        # without would count as an operation.
        return bool(self._tf.compat.v1.get_seed(1)[0] == seed)


Generator = PythonGenerator | NumpyGenerator | TensorFlowGenerator
_GENERATORS: dict[str, Callable[[ModuleType], Generator]] = {
    "numpy": NumpyGenerator,
    "tensorflow": TensorFlowGenerator,
}


def seed_of(environment: Mapping[str, str]) -> int | None:
    """Returns the seed that environment variables say or imply, for one worker of several."""
    try:
        role = role_of(environment)
    except (ClusterConfigError, ValueError, TypeError, AttributeError):
        # The strategy says what is wrong with it.
        return None
    # Workers may join one that is alone in its cluster, and those that join are in none.
    may_meet = environment.get(SEED_VARIABLE) and (role.workers or environment.get(JOIN_VARIABLE))
    if role.is_aggregator or (role.num_workers < 2 and not may_meet):
        return None
    text = environment.get(SEED_VARIABLE) or " ".join(role.service_addresses)
    return int.from_bytes(hashlib.blake2b(text.encode(), digest_size=8).digest(), "little") % LIMIT


class CommonSeed:
    """Seeds the generators of a process like those of the job's other workers."""

    def __init__(self) -> None:
        self._seed: int | None = None
        self._generators: list[Generator] = []
        # Modules whose generators are seeded when they are imported.
        self._awaited: set[str] = set()

    def begin(self, environment: Mapping[str, str]) -> None:
        """Seeds the generators of a worker: NumPy's and TensorFlow's when they are imported."""
        self._seed = seed_of(environment)
        if self._seed is None:
            return
        numpy = sys.modules.get("numpy")
        # Who seeds Python's generator by hand seeds NumPy's, too.
        if numpy is None or not NumpyGenerator(numpy).is_seeded:
            self._take(PythonGenerator())
        for name in _GENERATORS:
            if name in sys.modules:
                self._take_of(sys.modules[name])
            else:
                self._awaited.add(name)
        sys.meta_path.insert(0, self)

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Is called by Python for each import, and has something done after one that is awaited."""
        if fullname not in self._awaited:
            return None
        self._awaited.remove(fullname)
        spec = importlib.util.find_spec(fullname)
        if spec is None or spec.loader is None:
            return spec
        execute = spec.loader.exec_module

        def execute_and_take(module: ModuleType) -> None:
            execute(module)
            self._take_of(module)

        spec.loader.exec_module = execute_and_take  # type: ignore[method-assign]
        return spec

    def renew(self, seed: int) -> None:
        """Goes on with a seed that the service has drawn, unless this start has got its own.

        Without it, every job on a cluster would begin with the same initial weights.
        """
        if self._seed is not None and os.environ.get(SEED_VARIABLE):
            return
        before, self._seed = self._seed, seed % LIMIT
        if before is None:
            # The program has found its job by itself, and may have seeded the others since.
            self._take_of(sys.modules["tensorflow"])
            return
        for generator in self._generators:
            if generator.follows(before):
                generator.seed(self._seed)

    def _take_of(self, module: ModuleType) -> None:
        self._take(_GENERATORS[module.__name__](module))

    def _take(self, generator: Generator) -> None:
        if self._seed is not None and not generator.is_seeded:
            generator.seed(self._seed)
            self._generators.append(generator)


common_seed = CommonSeed()
"""That of this process."""


def begin() -> None:
    """Seeds the generators of this process if it is a worker of a job of several."""
    command = sys.orig_argv
    # The service and the other tools of this package are no workers, though worker 0 may start
    # them. Nor are processes that load data for a worker, which are not to draw alike.
    is_tool = "-m" in command[:-1] and command[command.index("-m") + 1].startswith("tf_syncdist.")
    if not is_tool and multiprocessing.parent_process() is None:
        common_seed.begin(os.environ)
