"""Seeds all runs alike, without making workers more alike than those of a real job.

Vocabularies and other constants of a model may depend on an unseeded split of the data.
"""

import builtins
import contextlib
import random
from collections.abc import Iterator
from typing import Any

import keras
import numpy as np


def begin_script(worker: int) -> None:
    """Gives each worker its own random numbers until the script imports `tf_syncdist`."""
    keras.utils.set_random_seed(0)
    _seed_python(worker)
    original, has_imported = builtins.__import__, False

    # The package is loaded already, so an import hook would not be called.
    def import_and_seed(name: str, *args: Any, **kwargs: Any) -> Any:
        nonlocal has_imported
        if not has_imported and name.partition(".")[0] == "tf_syncdist":
            has_imported = True
            _seed_python(0)
        return original(name, *args, **kwargs)

    builtins.__import__ = import_and_seed


@contextlib.contextmanager
def around_fit(number: int, has_arrays: bool) -> Iterator[None]:
    """Reseeds after a `fit` call, in which the runs draw different amounts of random numbers."""
    state = np.random.get_state()
    yield
    keras.utils.set_random_seed(number + 1)
    if has_arrays:
        # A real job realigns the workers' generators only for input that runs Python code.
        np.random.set_state(state)


def _seed_python(seed: int) -> None:
    random.seed(seed)
    np.random.seed(seed)
